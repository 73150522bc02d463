"""Schedules that the cluster stores and runs, and that any process can change."""

import secrets
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from datetime import datetime, tzinfo
from typing import Any, Protocol

import msgspec

from dss.base.cron import zone_name
from dss.base.errors import Forbidden, Invalid, NotFound
from dss.base.task_ids import ID_HEADER
from dss.client.checks import Duration, check_seconds
from dss.client.client import Client
from dss.client.queues.queue import requests_of
from dss.client.queues.settings import create_queue
from dss.client.queues.task_status import datetime_of
from dss.client.worker.prepared_calls import PreparedCall, task_message
from dss.client.worker.schedules import Schedule, check_schedule
from dss.client.worker.thread_sends import BlockingInThreads, WorkerLoop


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredSchedule:
    """A schedule that the cluster stores. Its task, arguments and key need `queue.peek`.

    Example:
        def summary(schedule: StoredSchedule) -> str:
            return "paused" if schedule.paused else f"next at {schedule.next_run_at}"
    """

    name: str
    """The schedule's name."""
    queue: str
    """The queue that has the schedule, and gets its runs."""
    cron: str
    """The cron expression."""
    timezone: str
    """The name of its time zone."""
    catch_up: float | None
    """How many seconds late a missed run is still sent, or None for no limit."""
    paused: bool
    """True if the schedule sends no runs."""
    next_run_at: datetime | None
    """The time of the next run in UTC, or None if the schedule is paused."""
    last_run_at: datetime | None
    """The time of the last run that was sent."""
    last_task_id: str | None
    """The id of that run, for `status` and `result`."""
    task: str | None
    """The task's name."""
    args: list[Any] | None = field(repr=False)
    """The positional arguments, as JSON values."""
    kwargs: dict[str, Any] | None = field(repr=False)
    """The keyword arguments, as JSON values."""
    key: str | None
    """The key of each run's message."""


class ScheduleOwner(Protocol):
    """What this module needs from a worker."""

    _schedules: dict[str, Schedule]

    def _declared_queues(self) -> set[str]: ...


class ScheduleRequests:
    """Implements both clients' `Schedules` with one asyncio client."""

    def __init__(self, worker: ScheduleOwner, client: Client) -> None:
        self._worker = worker
        self._client = client

    async def set(
        self,
        name: str,
        call: PreparedCall,
        cron: str,
        timezone: str | tzinfo,
        catch_up: Duration | None,
        paused: bool | None,
    ) -> StoredSchedule:
        args = self._definition(name, call)
        args |= {"cron": cron, "timezone": zone_name(timezone), "paused": paused}
        if catch_up is not None:
            args["catch_up_ms"] = check_seconds("catch_up", catch_up)
        await self._check_other_queues(name, call)
        queue, owner = self._client.queue(call.task.queue), call.task._default
        try:
            return _parsed(await requests_of(queue).call("schedule.set", args))
        except NotFound as error:
            if error.code != "unknown_queue":
                raise
        await create_queue(queue, owner._options.settings_of(queue.name))
        owner._on_queue_created(queue.name)
        return _parsed(await requests_of(queue).call("schedule.set", args))

    def _definition(self, name: str, call: PreparedCall) -> dict[str, Any]:
        if not isinstance(call, PreparedCall):
            raise Invalid(
                f"a stored schedule takes a call such as task.prepare(1), not {call!r:.60}"
            )
        task = call.task
        check_schedule(name, task._options)
        declared = self._worker._schedules.get(name)
        if declared is not None and declared.task.queue == task.queue:
            raise Invalid(
                f"worker.schedule has already declared {name!r}, so both would run: give the "
                "stored schedule another name"
            )
        args = task_message(call.body, "", task._kind, task._send_options)
        # The nodes give each run its own id.
        del args["body_json"], args["dedup_id"], args["headers"][ID_HEADER]
        return args | {"name": name, "body_text": call.body.decode()}

    async def _check_other_queues(self, name: str, call: PreparedCall) -> None:
        """Raise Invalid if the task has moved, and its former queue still has the schedule."""
        for queue in sorted(self._worker._declared_queues() - {call.task.queue}):
            found = None
            with suppress(Forbidden):  # A sender's token need not allow all of the worker's queues.
                found = await self.get(name, queue)
            # Without `queue.peek`, the task's name is hidden.
            if found is not None and found.task in (None, call.task.name):
                raise Invalid(
                    f"queue {queue!r} already has the schedule {name!r}, so both would run: "
                    f"delete that one with queue={queue!r}, or choose another name"
                )

    async def get(self, name: str, queue: str | None) -> StoredSchedule | None:
        found = []
        for candidate in self._queues(queue):
            with _if_present():
                found.append(_parsed(await self._call("schedule.get", candidate, name=name)))
        if len(found) > 1:
            raise Invalid(
                f"the queues {found[0].queue!r} and {found[1].queue!r} both have a schedule "
                f"{name!r}: choose one with `queue`"
            )
        return found[0] if found else None

    async def pages(self, prefix: str, queue: str | None) -> AsyncIterator[list[StoredSchedule]]:
        for candidate in self._queues(queue):
            cursor: str | None = ""
            while cursor is not None:
                page: Mapping[str, Any] = {"items": [], "next": None}
                with _if_present():
                    page = await self._call(
                        "schedule.list", candidate, prefix=prefix, cursor=cursor
                    )
                yield [_parsed(item) for item in page["items"]]
                cursor = page["next"]

    async def pause(self, name: str, queue: str | None) -> StoredSchedule:
        queue = await self._queue_of(name, queue)
        return _parsed(await self._call("schedule.pause", queue, name=name))

    async def resume(self, name: str, queue: str | None) -> StoredSchedule:
        queue = await self._queue_of(name, queue)
        return _parsed(await self._call("schedule.resume", queue, name=name))

    async def run_now(self, name: str, queue: str | None) -> str:
        queue = await self._queue_of(name, queue)
        sent = await self._call("schedule.run", queue, name=name, request_id=secrets.token_hex(16))
        return str(sent["id"])

    async def delete(self, name: str, queue: str | None) -> bool:
        with _if_present():
            await self._call("schedule.delete", await self._queue_of(name, queue), name=name)
            return True
        return False

    def _queues(self, queue: str | None) -> list[str]:
        return sorted(self._worker._declared_queues()) if queue is None else [queue]

    async def _queue_of(self, name: str, queue: str | None) -> str:
        queues = self._queues(queue)
        if len(queues) == 1:
            return queues[0]
        if (found := await self.get(name, queue)) is not None:
            return found.queue
        error = NotFound(f"none of the queues {', '.join(queues)} has a stored schedule {name!r}")
        error.code = "unknown_schedule"
        raise error

    async def _call(self, op: str, queue: str, **args: Any) -> Any:
        return await requests_of(self._client.queue(queue)).call(op, args)


class Schedules:
    """The schedules that the cluster stores, as `worker.schedules`. The worker need not run.

    A schedule belongs to the queue of its task. Without `queue`, a method searches the worker's
    queue and those of its tasks. In a `def` task, all methods but `list` block.

    Example:
        worker = Worker(client)

        @worker.task("report")
        async def report(tenant: str) -> None:
            print("reporting to", tenant)

        async def subscribe(tenant: str) -> None:
            await worker.schedules.set(f"report/{tenant}", report.prepare(tenant), "0 7 * * mon")
    """

    def __init__(
        self,
        worker: ScheduleOwner,
        client: Callable[[], Client],
        loop: Callable[[], WorkerLoop | None],
    ) -> None:
        self._worker = worker
        self._client = client
        for method in (self.set, self.get, self.pause, self.resume, self.run_now, self.delete):
            vars(self)[method.__name__] = BlockingInThreads.of(method, loop, client)

    def _requests(self) -> ScheduleRequests:
        return ScheduleRequests(self._worker, self._client())

    async def set(
        self,
        name: str,
        call: PreparedCall,
        cron: str,
        *,
        timezone: str | tzinfo = "UTC",
        catch_up: Duration | None = None,
        paused: bool | None = None,
    ) -> StoredSchedule:
        """Create a schedule, or replace its definition. Repeating the call changes nothing.

        Args:
            name: identifies the schedule in the task's queue.
            call: what each run sends, from `Task.prepare`, with the options of `with_options`.
            cron: a cron expression, as for `Worker.schedule`.
            timezone: the time zone of `cron`, such as "Europe/Berlin".
            catch_up: how many seconds late the last missed run is still sent. The default is no
                limit. A run that is less than a minute late is always sent.
            paused: by default, a new schedule runs, and a paused one stays paused.

        Raises:
            Invalid: the expression, the time zone or an option of the call is not valid, or the
                task has a schedule with this name in another of the worker's queues.
            TooLarge: the call's message has more than 16 KiB.
        """
        return await self._requests().set(name, call, cron, timezone, catch_up, paused)

    async def get(self, name: str, *, queue: str | None = None) -> StoredSchedule | None:
        """Return a schedule, or None if it does not exist."""
        return await self._requests().get(name, queue)

    async def list(
        self, prefix: str = "", *, queue: str | None = None
    ) -> AsyncIterator[StoredSchedule]:
        """Yield the schedules whose names start with `prefix`, ordered by queue and name."""
        async for page in self._requests().pages(prefix, queue):
            for schedule in page:
                yield schedule

    async def pause(self, name: str, *, queue: str | None = None) -> StoredSchedule:
        """Stop sending a schedule's runs. Raise NotFound if it does not exist."""
        return await self._requests().pause(name, queue)

    async def resume(self, name: str, *, queue: str | None = None) -> StoredSchedule:
        """Continue a paused schedule with its next run. Raise NotFound if it does not exist."""
        return await self._requests().resume(name, queue)

    async def run_now(self, name: str, *, queue: str | None = None) -> str:
        """Send an extra run, even of a paused schedule, and return the task's id."""
        return await self._requests().run_now(name, queue)

    async def delete(self, name: str, *, queue: str | None = None) -> bool:
        """Delete a schedule, and return False if it did not exist. Runs that it has sent remain."""
        return await self._requests().delete(name, queue)


@contextmanager
def _if_present() -> Iterator[None]:
    """End the block if the queue or the schedule does not exist."""
    try:
        yield
    except NotFound as error:
        if error.code not in ("unknown_queue", "unknown_schedule"):
            raise


def _parsed(view: Mapping[str, Any]) -> StoredSchedule:
    body = msgspec.json.decode(view["body_text"]) if view.get("task") else None
    return StoredSchedule(
        name=view["name"],
        queue=view["queue"],
        cron=view["cron"],
        timezone=view["timezone"],
        catch_up=None if view["catch_up_ms"] is None else view["catch_up_ms"] / 1_000,
        paused=view["paused"],
        next_run_at=datetime_of(view["next_run_ms"]),
        last_run_at=datetime_of(view["last_run_ms"]),
        last_task_id=view["last_task_id"],
        task=view.get("task"),
        args=body.get("args", []) if isinstance(body, dict) else None,
        kwargs=body.get("kwargs", {}) if isinstance(body, dict) else None,
        key=view.get("key"),
    )
