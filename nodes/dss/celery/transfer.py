"""Moves waiting tasks between a Redis broker and a DSS broker, for `dss move-tasks`.

A task is read without being received, published to the new broker, and only then removed from the
old one. An interruption therefore loses nothing, and repeats at most one task. DSS drops that
duplicate within the queue's deduplication window.
"""

from __future__ import annotations

import base64
import hashlib
import logging
import re
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

import kombu
import redis
from celery import states
from celery.backends.base import DisabledBackend
from kombu.utils import json

from dss.base.errors import Conflict, Invalid, TooLarge
from dss.base.limits import MESSAGE_PRIORITY_MAX
from dss.celery.envelope import Envelope, decode, early_eta
from dss.celery.settings import DRIVER
from dss.client.cache import large_values
from dss.client.queues.messages import peeked_of
from dss.client.queues.queue import requests_of

MOVED: Final = "moved"
REVOKED: Final = "dropped, because they are revoked"
_IN_CHORD: Final = "left: their chord must finish on an old worker"
_LEASED: Final = "left: a worker still holds them. Try again in a minute"
_UNREADABLE: Final = "left: not tasks of Celery's protocol 2"
_TOO_LARGE: Final = "left: too large for DSS"
_PING_S: Final = 3.0
_INTERNAL_QUEUE: Final = re.compile(r"\.pidbox$|^celeryev\.|^dss\.bindings$")
_REDIS_SCHEMES: Final = ("redis", "rediss", "redis+socket", "sentinel")
_log = logging.getLogger("dss.celery")


class _Waiting(NamedTuple):
    queue: str
    envelope: Envelope | None
    remove: Callable[[], object]
    dedup_id: str = ""
    outcome: str = ""
    """Set if the old broker already rules out a move."""


def move(app: Any, url: str, queues: Collection[str] | None) -> Iterator[tuple[str, str]]:
    """Move the tasks of the app's broker to `url`. Yield the queue and the outcome of each."""

    def is_selected(queue: str) -> bool:
        return queue in queues if queues else not _INTERNAL_QUEUE.search(queue)

    with app.connection_for_read() as old, _connect(old, url) as new:
        old.ensure_connection(max_retries=1)
        new.ensure_connection(max_retries=1)
        _refuse_workers(app, old, is_selected)
        moved = set()
        read = _read_dss if old.transport.driver_type == DRIVER else _read_redis
        for task in read(old.default_channel, is_selected):
            outcome = task.outcome or _forward(app, new.default_channel, task)
            if outcome in (MOVED, REVOKED):
                task.remove()
            if outcome == MOVED:
                moved.add(task.queue)
            yield task.queue, outcome
        if moved and (unread := moved.difference(*(names for _, names in _workers(app, new)))):
            _log.warning(
                "No worker of the new broker reported the queues %s. Start one. If --to was wrong, "
                "or a queue belongs to another application, move its tasks back",
                sorted(unread),
            )


def _workers(app: Any, connection: Any) -> list[tuple[str, list[str]]]:
    """Return the name and the queues of each worker that responds on this broker."""
    mailbox = app.control.mailbox(connection)
    mailbox.producer_pool = None  # The pool belongs to the application's own broker.
    return [
        (worker, [queue["name"] for queue in queues])
        for reply in mailbox.multi_call("active_queues", timeout=_PING_S)
        for worker, queues in reply.items()
    ]


def _refuse_workers(app: Any, old: Any, is_selected: Callable[[str], bool]) -> None:
    """Raise Conflict if a worker of the old broker may still run the selected tasks."""
    workers = _workers(app, old)
    found = [f"the worker {name}" for name, queues in workers if any(map(is_selected, queues))]
    if old.transport.driver_type != DRIVER:
        # Redis has no leases, so the tasks of a busy or paused worker look abandoned. That worker
        # still subscribes to commands. PUBLISH counts subscribers, and kombu ignores empty data.
        channel = old.default_channel
        topic = channel.keyprefix_fanout + app.control.mailbox.exchange.name
        if _plain_client(channel).publish(channel.global_keyprefix + topic, "") > len(workers):
            found.append("an unresponsive worker (see Redis's CLIENT LIST TYPE pubsub)")
    if found:
        raise Conflict(
            "leased",
            f"{found[0]} still uses the old broker, so tasks could run twice. Stop it first",
        )


def _connect(old: Any, url: str) -> Any:
    schemes = {"redis": (DRIVER,), DRIVER: _REDIS_SCHEMES}.get(old.transport.driver_type, ())
    if url.partition("://")[0] not in schemes:
        raise Invalid(
            f"tasks move between Redis and DSS, and the application's broker is "
            f"{old.transport.driver_type}. Use the old settings, and give --to the new broker's URL"
        )
    # The application's password and TLS settings belong to the old broker.
    options = old.transport_options
    kept = {name: options[name] for name in options.keys() & {"global_keyprefix"}}
    with suppress(ValueError):  # The error would quote a part of the URL.
        return kombu.Connection(url, transport_options=kept if DRIVER in schemes else options)
    raise Invalid("--to is not a valid URL. Percent-encode special characters in its password")


def _forward(app: Any, channel: Any, task: _Waiting) -> str:
    envelope = task.envelope
    if envelope is None or envelope.task_id is None:
        return _UNREADABLE
    if _is_in_chord(app, envelope):
        return _IN_CHORD
    has_results = not isinstance(app.backend, DisabledBackend) and app.backend.persistent
    if has_results and app.backend.get_state(envelope.task_id) == states.REVOKED:
        return REVOKED
    properties = dict(envelope.properties)
    # The two brokers order priorities in opposite directions.
    priority = max(0, MESSAGE_PRIORITY_MAX - int(properties.pop("priority", 0) or 0))
    if task.dedup_id:
        properties["dedup_id"] = task.dedup_id
    message = channel.prepare_message(
        envelope.body, priority, envelope.content_type, envelope.content_encoding,
        envelope.headers, properties,
    )  # fmt: skip
    try:
        channel.basic_publish(message, exchange="", routing_key=task.queue)
    except TooLarge:
        return _TOO_LARGE
    return MOVED


def _is_in_chord(app: Any, envelope: Envelope) -> bool:
    """Return True if the task may be part of a chord, whose state is in the old result backend."""
    if envelope.headers["task"] == "celery.chord_unlock":
        return True
    try:
        accept = kombu.serialization.prepare_accept_content(app.conf.accept_content)
        workflow = kombu.Message(accept=accept, **envelope._asdict()).decode()[2]
        steps = [workflow, *(step["options"] for step in workflow.get("chain") or ())]
    except Exception:  # A serializer can raise anything.
        return bool(envelope.headers.get("group"))
    return any(step.get("chord") for step in steps)


# --- Redis ------------------------------------------------------------------------------------


def _plain_client(channel: Any) -> Any:
    """Return a client that adds no key prefix. kombu's own adds it to only some commands."""
    return redis.Redis(connection_pool=channel.client.connection_pool)


def _read_redis(channel: Any, is_selected: Callable[[str], bool]) -> Iterator[_Waiting]:
    client, prefix = _plain_client(channel), channel.global_keyprefix
    # A worker that was killed leaves its prefetched tasks, including all ETA tasks, in this hash.
    for tag, held in client.hscan_iter(prefix + channel.unacked_key):
        _, exchange, routing_key = json.loads(held)
        if any(map(is_selected, channel._lookup(exchange, routing_key))):
            channel.qos.restore_by_tag(tag)
    pattern = re.sub(r"(\W)", r"\\\1", prefix) + "*"
    for key in sorted(set(client.scan_iter(pattern, 1_000, "list"))):
        name = key.decode(errors="replace").removeprefix(prefix)
        queue = re.sub(rf"{re.escape(channel.sep)}\d$", "", name)
        if is_selected(queue):
            yield from _read_list(client, key, queue)


def _read_list(client: Any, key: bytes, queue: str) -> Iterator[_Waiting]:
    """Yield a list's messages, oldest first. Yield nothing if it holds other data."""
    if not any(_decode_redis(client.lindex(key, end)) for end in (0, -1)):
        return
    index = -1

    def remove(data: bytes) -> None:
        nonlocal index
        if not client.lrem(key, -1, data):
            raise Conflict(
                "leased",
                f"another process also reads the queue {queue!r} on the old broker, so one task "
                "may run twice. Stop that process, and run the command again",
            )
        index += 1

    while (data := client.lindex(key, index)) is not None:
        dedup_id = hashlib.sha256(data).hexdigest()  # The data has a unique delivery tag.
        yield _Waiting(queue, _decode_redis(data), partial(remove, data), dedup_id)
        index -= 1


def _decode_redis(data: bytes | None) -> Envelope | None:
    with suppress(AttributeError, KeyError, TypeError, ValueError):
        message = json.loads(data)
        body, properties = message["body"].encode(), message["properties"]
        del properties["delivery_tag"], properties["delivery_info"]
        if properties.pop("body_encoding", None) == "base64":
            body = base64.b64decode(body)
        kind, encoding = message["content-type"], message["content-encoding"]
        return Envelope(kind, encoding, dict(message["headers"]), properties, {}, body)
    return None


# --- DSS --------------------------------------------------------------------------------------


def _read_dss(channel: Any, is_selected: Callable[[str], bool]) -> Iterator[_Waiting]:
    connection, run = channel.connection, channel._run

    def remove(queue: str, message: Any) -> None:
        run(connection.queues[queue].withdraw, message.id)
        run(connection._large.discard, message.data)

    for queue in filter(is_selected, run(connection.bindings._queues)):
        # Without a cursor, a peek omits unavailable partitions, and the queue could look empty.
        request: dict[str, Any] = {"limit": 50, "cursor": "0-0"}
        while request["cursor"] is not None:
            page = run(requests_of(connection.queues[queue]).call, "peek", request)
            request["cursor"] = page.get("next")
            for message in map(peeked_of, page["items"]):
                envelope, outcome = _decode_dss(channel, message), ""
                task_id = envelope and envelope.task_id
                if message.state == "leased":
                    outcome = _LEASED
                elif task_id and run(connection.revocations._look_up, [task_id]):
                    outcome = REVOKED
                yield _Waiting(queue, envelope, partial(remove, queue, message), outcome=outcome)


def _decode_dss(channel: Any, message: Any) -> Envelope | None:
    data = message.data
    if large_values.is_reference(data):
        data = channel._run(channel.connection._large.load, message) or b""
    try:
        envelope = decode(data)
    except ValueError:
        return None
    if early_eta(envelope) and message.state == "ready":  # as after `dss queue run-now`
        envelope.headers["eta"] = None
    return envelope
