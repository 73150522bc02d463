"""Sends one run of the schedules that a test names."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Any

from dss.base.errors import Invalid
from dss.client import Client
from dss.client.worker.base import WorkerBase
from dss.client.worker.stored_schedules import ScheduleRequests


async def send_runs(worker: WorkerBase[Any], names: bool | Sequence[str], client: Client) -> None:
    """Send each named schedule once. Raise Invalid first if the worker would not run one."""
    if isinstance(names, bool):
        return
    listed = [names] if isinstance(names, str) else names
    for send in [await _sender(worker, name, client) for name in listed]:
        await send()


async def _sender(
    worker: WorkerBase[Any], name: str, client: Client
) -> Callable[[], Awaitable[str]]:
    requests = ScheduleRequests(worker, client)
    is_name = isinstance(name, str) and name
    if is_name and (declared := worker._schedules.get(name)):
        queue, send = declared.task.queue, partial(declared.task._send, declared.body, client)
    elif is_name and (stored := await requests.get(name, None)):
        queue, send = stored.queue, partial(requests.run_now, name, stored.queue)
    else:
        known = ", ".join(worker._schedules) or "none"
        raise Invalid(
            f"this worker has no schedule {name!r:.100}; it has: {known}. Its queues store none of "
            "that name either"
        )
    if queue not in worker.queues:
        raise Invalid(
            f"schedule {name!r} sends to the queue {queue!r}, from which this worker does not "
            "receive: add it to `queues`"
        )
    return send
