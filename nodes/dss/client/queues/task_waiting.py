"""Waits for the end of a task. `Worker`, Django, Celery and Dramatiq all use this waiter.

A wait is one long poll, which the partition's leader answers when the task ends. It creates no
asyncio task and no timer.
"""

import asyncio
from collections.abc import Mapping
from typing import Any, Final, Literal, NamedTuple
from weakref import WeakKeyDictionary

from dss.base.backoff import Backoff
from dss.base.errors import Indeterminate, NotFound
from dss.base.limits import STREAM_IN_FLIGHT_MAX, WAIT_MS_MAX
from dss.base.task_states import UNFINISHED, TaskState
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.requests import QueueRequests
from dss.client.transport.channel import Channel

LONG_POLLS_MAX: Final = STREAM_IN_FLIGHT_MAX // 2
"""How many long polls a client has at once. More could fill its connection, and block the sends
and receives that would end them. Further callers look up their tasks at intervals.
"""
BACKOFF: Final = Backoff(0.02, 2.0, factor=2.0, jitter=True)
"""The intervals without a long poll, and those during an outage or a node's shutdown."""
MOVES_MAX: Final = 8
"""Through how many queues a wait follows a redriven task."""
UNDECIDED: Final = UNFINISHED | {TaskState.RETRIED}
"""The states that do not end a wait."""

_long_polls: Final = WeakKeyDictionary[Channel, list[None]]()
"""Has one item for each long poll that a client has in flight."""


class Found(NamedTuple):
    """The last response about a task."""

    queue: str
    """The queue that has the task now. A redrive may have moved it."""
    body: dict[str, Any]
    """The response, which `status_of` converts."""


async def request(channel: Channel, op: str, args: dict[str, Any]) -> dict[str, Any]:
    """Send a request that returns a task's state. A queue that does not exist knows no task."""
    try:
        return (await channel.call(op, args))[1]  # type: ignore[no-any-return]
    except NotFound as error:
        if error.code != "unknown_queue":
            raise
        return {"state": TaskState.UNKNOWN}


async def wait_for_end(
    queue: QueueRequests,
    task: Mapping[str, Any],
    wait_s: float,
    op: Literal["task.status", "task.result"] = "task.status",
) -> Found:
    """Return a task's state once it has ended or is unknown, and at the latest after `wait_s`.

    The wait follows a redrive to another queue, and outlasts an outage of the nodes. It raises
    their error if they are still unavailable at its end.

    Args:
        task: the arguments that name the task: `id`, and possibly `by` and `name`.
    """
    channel, name = queue.channel, queue.name
    if (long_polls := _long_polls.get(channel)) is None:
        long_polls = _long_polls[channel] = []
    left_s = wait_s
    deadline_s = clock_s() + wait_s
    moves = backoffs = 0
    while True:
        args = {"queue": name, **task}
        is_long_poll = left_s > 0 and len(long_polls) < LONG_POLLS_MAX
        if is_long_poll:
            args["wait_ms"] = int(min(1_000 * left_s + 1, WAIT_MS_MAX))
            long_polls.append(None)
        try:
            body = await request(channel, op, args)
        except (Indeterminate, *RETRYABLE):
            if clock_s() >= deadline_s:
                raise
        except asyncio.CancelledError:
            if is_long_poll:  # The request stays in flight until the node responds.
                asyncio.get_running_loop().call_later(args["wait_ms"] / 1_000, long_polls.pop)
                is_long_poll = False
            raise
        else:
            state = body["state"]
            if state == TaskState.MOVED and body.get("location") and moves < MOVES_MAX:
                name = body["location"]
                moves += 1
                left_s = deadline_s - clock_s()
                continue
            if state not in UNDECIDED or clock_s() >= deadline_s:
                return Found(name, body)
            if is_long_poll:
                backoffs = 0
        finally:
            if is_long_poll:
                long_polls.pop()
        backoffs += 1
        await asyncio.sleep(min(BACKOFF.delay_s(backoffs), deadline_s - clock_s()))
        left_s = deadline_s - clock_s()
