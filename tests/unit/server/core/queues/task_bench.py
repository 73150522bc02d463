"""A `Bench` at the feature level of task records, with shortcuts for a task's life."""

from typing import Any

from machine_bench import Bench, deliveries_of, spill

from dss.base.levels import TASK_RECORDS_LEVEL
from dss.base.task_ids import ID_HEADER, KIND_HEADER, RETRY_HEADER, task_key
from dss.server.core.payloads import Payloads
from dss.server.core.queues import commands as c
from dss.server.core.queues.endings import SUCCEEDED, Ending
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receipts import SECRET_MIN
from dss.server.core.queues.task_lookup import Found, Unread, look_up

DAY_MS = 86_400_000
WORKER = f"worker {DAY_MS} resize"
DJANGO = f"django {DAY_MS} report"
CELERY = "celery 0 mail"


def task(task_id: str, kind: str = WORKER, *, retry: bool = False, **fields: Any) -> c.Message:
    headers = {ID_HEADER: task_id, KIND_HEADER: kind} | ({RETRY_HEADER: "1"} if retry else {})
    return c.Message(task_id.encode(), headers=headers, **fields)


def find(
    machine: QueueMachine, wanted: str | int, now_ms: int, files: Payloads, queue: str = "jobs"
) -> Found | None:
    """Look up a task id or a sequence number, and read the pages that the lookup needs."""
    pages: Payloads = {}
    name = task_key(wanted) if isinstance(wanted, str) else wanted
    while isinstance(found := look_up(machine, queue, name, now_ms, pages), Unread):
        pages |= {sequence: files[sequence] for sequence in found.sequences}
    return found


class TaskBench(Bench):
    """The queue `jobs`. Without a `SetClock`, its Unix time equals `now_ms`."""

    def __init__(self, **settings: Any) -> None:
        super().__init__(**settings)
        self.machine.set_level(0, 0, TASK_RECORDS_LEVEL)
        self.files: Payloads = {}
        self._secret = SECRET_MIN

    def put(self, *task_ids: str, kind: str = WORKER, retry: bool = False, **options: Any) -> int:
        """Send tasks, and return the first one's sequence number."""
        items = [c.MessageWithOptions(task(one, kind, retry=retry), **options) for one in task_ids]
        return self.do(c.SendWithOptions("jobs", 1, tuple(items)))[1].sequences[0]

    def lease(self, count: int = 1, queue: str = "jobs") -> tuple[tuple[int, int], ...]:
        self._secret += 1
        receive = c.Receive(queue, count, 1_000, secret=self._secret, provisional=True)
        return deliveries_of(*self.do(receive)[1])

    def start(self, deliveries: tuple[tuple[int, int], ...], **flags: bool) -> c.Started:
        return self.do(c.Start("jobs", deliveries, 1_000, **flags))[1]

    def ack(self, deliveries: Any, *values: bytes | None, outcome: int = SUCCEEDED) -> Any:
        """Acknowledge deliveries with results, and return the positions of the stale ones."""
        results = tuple(value and c.TaskResult(value, DAY_MS) for value in values)
        command = c.AckWithResults("jobs", deliveries, ending=Ending(outcome), results=results)
        return self.do(command)[1].stale

    def wait(self, duration_ms: int) -> None:
        """Let time pass, and do the leader's periodic work."""
        self.now_ms += duration_ms
        self.do(c.Expire())
        while (due_ms := self.machine.records_due_ms()) is not None and due_ms <= self.now_ms:
            self.do(c.TrimRecords())

    def spill(self) -> None:
        """Move the buffered payloads to `files`, and delete the files that are not needed."""
        self.files |= spill(self.machine)
        live = self.machine.live_payloads(self.machine.snapshot())
        sequences = live.sequences(0, live.through)
        assert sequences == self.machine.live_payloads().sequences(0, live.through)
        self.files = {sequence: self.files[sequence] for sequence in sequences}

    def find(self, wanted: str | int, queue: str = "jobs") -> Any:
        return find(self.machine, wanted, self.now_ms, self.files, queue)
