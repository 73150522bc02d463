"""Finds what `dss status` mentions without failing: overload, dead letters and unserved queues.

Scripts wait for `dss status` to succeed during maintenance, which none of these should hold up.
"""

import shlex
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final, TypedDict

from dss.base.names import is_internal_queue
from dss.cli.cluster.node_probes import Probe
from dss.cli.common.http import CliError, HttpClient, Problem, query
from dss.cli.common.output import duration

_OVERLOAD_SHOWN_MS: Final = 60_000
"""How long an overload is still mentioned. It often comes in waves, between which a check falls."""
_QUEUES_READ_MAX: Final = 200
"""How many queues are read in each order: those with the most dead letters, and the oldest."""
_QUEUES_SHOWN_MAX: Final = 5
_TIMEOUT_S: Final = 2.0

_Queue = dict[str, Any]


class Notice(TypedDict):
    """An entry of `notices` in `dss status --json`."""

    kind: str
    """`overload`, `dead_letters`, `no_worker` or `queues_unchecked`."""
    name: str | None
    """The node or the queue, or None if the notice is about several."""
    message: str


def overload_notices(probes: dict[str, Probe]) -> list[Notice]:
    """Return a notice for each node that sheds load, or has recently done so."""
    notices = []
    for name, probe in sorted(probes.items()):
        ago_ms = probe.get("overloaded_ago_ms")
        if ago_ms is None or ago_ms > _OVERLOAD_SHOWN_MS:
            continue
        state = "is overloaded, and refuses some requests"
        if ago_ms:
            state = f"was overloaded until {duration(ago_ms)} ago"
        message = f"{name} {state}. Add CPU or nodes, or send fewer requests"
        notices.append(Notice(kind="overload", name=name, message=message))
    return notices


def queue_notices(client: HttpClient, probes: dict[str, Probe]) -> list[Notice]:
    """Return the notices about the queues that the token may list, from two concurrent requests."""
    # An ingress passes the requests on to a queue node, whichever node its probe has reached.
    candidates = [
        probe
        for probe in probes.values()
        if probe.get("role") == "queue" or probe["url"] in client.endpoints
    ]
    if not candidates:
        return []
    best = min(candidates, key=lambda one: (one.get("role") != "queue", bool(one["problem"])))
    try:
        with ThreadPoolExecutor(2) as pool:
            dead, oldest = pool.map(lambda sort: _list(client, best["url"], sort), ("dead", "age"))
    except CliError as error:
        if isinstance(error, Problem) and error.status < 500 and error.status != 429:
            return []  # The token may not list queues, or the node is too old or has another role.
        message = f"the queues were not checked for dead letters and workers: {error}"
        return [Notice(kind="queues_unchecked", name=None, message=message)]
    queues = {queue["name"]: queue for queue in (*dead, *oldest)}
    return _dead_letter_notices(list(queues.values())) + _no_worker_notices(oldest)


def _list(client: HttpClient, url: str, sort: str) -> list[_Queue]:
    path = f"/v1/queues{query(sort=sort, limit=_QUEUES_READ_MAX)}"
    response = client.get_from(url, path, _TIMEOUT_S)
    if response is None:
        raise CliError(f"{url} did not list them within {_TIMEOUT_S:g} s")
    items = response.json().get("items", ())
    return [queue for queue in items if not is_internal_queue(queue["name"])]


def _dead_letter_notices(queues: Sequence[_Queue]) -> list[Notice]:
    notices = []
    for queue in sorted(filter(_dead_letters, queues), key=_dead_letters, reverse=True):
        name = queue["name"]
        option = " --dead" if queue["dead"] else ""
        message = (
            f'queue "{name}" has {_count(_dead_letters(queue), "dead letter")}. '
            f"See why: dss queue peek {shlex.quote(name)}{option}"
        )
        notices.append(Notice(kind="dead_letters", name=name, message=message))
    return _shortened(notices, "more queues have dead letters. List them: dss queue list")


def _dead_letters(queue: _Queue) -> int:
    """Count a queue's own dead letters, and those that other queues have moved to it."""
    moved = 0 if queue.get("consumers") else queue.get("dead_from_others", 0)
    return int(queue["dead"] + moved)


def _no_worker_notices(queues: Sequence[_Queue]) -> list[Notice]:
    notices = []
    for queue in filter(_lacks_worker, queues):
        name = queue["name"]
        message = (
            f'queue "{name}" has no worker, and {_count(queue["ready"], "message")} waiting for up '
            f"to {duration(queue.get('oldest_ready_age_ms'))}. Start one"
        )
        notices.append(Notice(kind="no_worker", name=name, message=message))
    return _shortened(notices, "more queues have no worker. List them: dss queue stats")


def _lacks_worker(queue: _Queue) -> bool:
    """Return True if messages wait for a consumer, and the queue is known to have none."""
    if queue.get("consumers") != 0 or queue.get("paused") or queue.get("leaderless_partitions"):
        return False
    # The messages of a dead-letter queue wait for an administrator.
    return bool(queue["ready"] > queue.get("dead_from_others", 0))


def _shortened(notices: list[Notice], more: str) -> list[Notice]:
    if len(notices) <= _QUEUES_SHOWN_MAX:
        return notices
    return [*notices[:_QUEUES_SHOWN_MAX], Notice(kind=notices[0]["kind"], name=None, message=more)]


def _count(number: int, noun: str) -> str:
    return f"{number:,} {noun}{'' if number == 1 else 's'}"
