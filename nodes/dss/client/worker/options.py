"""The options of a worker, and their validation."""

import os
from collections.abc import Mapping, Sequence
from typing import Any, Final, NamedTuple

from dss.base.errors import Invalid
from dss.base.health_address import parse_health_address
from dss.base.limits import BATCH_ITEMS_MAX, WORKER_PROCESSES_MAX
from dss.client.checks import Duration, check_seconds, seconds_of
from dss.client.queues.deferrals import check_unknown_retries
from dss.client.queues.leases import lease_seconds
from dss.client.queues.settings import check_queue_settings

WORKER_QUEUES_MAX: Final = 64
"""The number of queues of one `Worker`. Each process keeps a receive open for each of them."""
CONCURRENCY: Final = 16


class WorkerOptions(NamedTuple):
    """The options that `dss.client.Worker` documents, as the user gave them."""

    queues: Sequence[str] | None
    concurrency: int | None
    grace: Duration
    lease: Duration | None
    unknown_retries: int
    processes: int | None
    max_tasks: int | None
    max_memory_mib: int | None
    queue_settings: Mapping[str, Mapping[str, Any]] | None = None
    requeue_on_shutdown: bool = False
    health: int | str | None = None

    def settings_of(self, queue: str) -> Mapping[str, Any] | None:
        """Return a queue's entry of `queue_settings`, if it has one."""
        return (self.queue_settings or {}).get(queue)

    @property
    def slots(self) -> int:
        """The most tasks that one process runs at once."""
        if self.concurrency is not None:
            return self.concurrency
        # With more, one process would take all tasks while the other cores have none.
        return 1 if self.processes else CONCURRENCY

    @property
    def grace_s(self) -> float:
        return seconds_of("grace", self.grace)

    @property
    def lease_s(self) -> float:
        return lease_seconds(self.lease)

    def checked(self) -> WorkerOptions:
        """Return the options, or raise Invalid if one of them is not valid."""
        self._check_processes()
        if not 1 <= self.slots <= BATCH_ITEMS_MAX:
            raise Invalid(f"concurrency is 1 to {BATCH_ITEMS_MAX}, not {self.concurrency}")
        check_seconds("grace", self.grace)
        check_unknown_retries(self.unknown_retries)
        lease_seconds(self.lease)
        if not isinstance(self.requeue_on_shutdown, bool):
            raise Invalid(
                f"requeue_on_shutdown is True or False, not {self.requeue_on_shutdown!r:.60}"
            )
        if self.health is not None:
            parse_health_address(self.health)
        queues = None if self.queues is None else check_queues(self.queues)
        settings = check_queue_settings(self.queue_settings)
        return self._replace(queues=queues, queue_settings=settings)

    def _check_processes(self) -> None:
        count = self.processes
        if count is not None and not (type(count) is int and 1 <= count <= WORKER_PROCESSES_MAX):
            raise Invalid(
                f"processes is 1 to {WORKER_PROCESSES_MAX}, not {count!r:.60}: take "
                "os.cpu_count(), or leave it out for threads in this process"
            )
        if count is not None and not hasattr(os, "fork"):
            raise Invalid(
                "processes needs os.fork, which this platform (Windows) does not have: leave it "
                "out, and start the worker's program once for each core"
            )
        for name, limit in (("max_tasks", self.max_tasks), ("max_memory_mib", self.max_memory_mib)):
            if limit is not None and not (type(limit) is int and limit >= 1):
                raise Invalid(f"{name} is a whole number, 1 or more, not {limit!r:.60}")
            if limit is not None and count is None:
                raise Invalid(f"{name} replaces a worker's child processes: also set `processes`")


def check_queues(queues: Sequence[str]) -> tuple[str, ...]:
    """Return the names of a worker's queues without duplicates, or raise Invalid."""
    if isinstance(queues, str) or not all(isinstance(name, str) and name for name in queues):
        raise Invalid(f'queues is a list of names, such as ["mail", "images"]; not {queues!r:.60}')
    names = tuple(dict.fromkeys(queues))
    if not 1 <= len(names) <= WORKER_QUEUES_MAX:
        raise Invalid(f"a worker has 1 to {WORKER_QUEUES_MAX} queues, not {len(names)}")
    return names
