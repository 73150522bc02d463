"""The blocking form of the stored schedules."""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from datetime import tzinfo
from typing import Any

from dss.client.checks import Duration
from dss.client.client import Client
from dss.client.worker.base import WorkerBase
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.stored_schedules import ScheduleRequests, StoredSchedule

type _Page = list[StoredSchedule]


class Schedules:
    """The schedules that the cluster stores: the blocking form of `dss.client.Schedules`.

    Example:
        worker = Worker(client)

        @worker.task("report")
        def report(tenant: str) -> None:
            print("reporting to", tenant)

        def subscribe(tenant: str) -> None:
            worker.schedules.set(f"report/{tenant}", report.prepare(tenant), "0 7 * * mon")
    """

    def __init__(self, worker: WorkerBase[Any]) -> None:
        self._worker = worker

    def set(
        self,
        name: str,
        call: PreparedCall,
        cron: str,
        *,
        timezone: str | tzinfo = "UTC",
        catch_up: Duration | None = None,
        paused: bool | None = None,
    ) -> StoredSchedule:
        """Create a schedule, or replace its definition. Repeating the call changes nothing."""
        return self._run(
            lambda requests: requests.set(name, call, cron, timezone, catch_up, paused)
        )

    def get(self, name: str, *, queue: str | None = None) -> StoredSchedule | None:
        """Return a schedule, or None if it does not exist."""
        return self._run(lambda requests: requests.get(name, queue))

    def list(self, prefix: str = "", *, queue: str | None = None) -> Iterator[StoredSchedule]:
        """Yield the schedules whose names start with `prefix`, ordered by queue and name."""

        async def start(requests: ScheduleRequests) -> AsyncIterator[_Page]:
            return requests.pages(prefix, queue)

        async def following(_: ScheduleRequests) -> _Page | None:
            return await anext(pages, None)

        pages = self._run(start)
        while (page := self._run(following)) is not None:
            yield from page

    def pause(self, name: str, *, queue: str | None = None) -> StoredSchedule:
        """Stop sending a schedule's runs. Raise NotFound if it does not exist."""
        return self._run(lambda requests: requests.pause(name, queue))

    def resume(self, name: str, *, queue: str | None = None) -> StoredSchedule:
        """Continue a paused schedule with its next run. Raise NotFound if it does not exist."""
        return self._run(lambda requests: requests.resume(name, queue))

    def run_now(self, name: str, *, queue: str | None = None) -> str:
        """Send an extra run, even of a paused schedule, and return the task's id."""
        return self._run(lambda requests: requests.run_now(name, queue))

    def delete(self, name: str, *, queue: str | None = None) -> bool:
        """Delete a schedule, and return False if it did not exist. Runs that it has sent remain."""
        return self._run(lambda requests: requests.delete(name, queue))

    def _run[T](self, work: Callable[[ScheduleRequests], Coroutine[Any, Any, T]]) -> T:
        def with_client(client: Client) -> Coroutine[Any, Any, T]:
            return work(ScheduleRequests(self._worker, client))

        result: T = self._worker.connected().run(with_client)
        return result
