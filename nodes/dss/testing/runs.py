"""Tells the runs of workflows that can continue from those that wait, and skips their timers.

A suspended run is a delayed message. It can continue only if one of its children is on its way.
"""

import mmap
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from typing import Any, Final, NamedTuple

from dss.base.errors import Invalid
from dss.base.journals import PARENT_HEADER
from dss.client import Client, TaskStatus
from dss.client.queues import task_lookups
from dss.client.queues.queue import requests_of
from dss.client.worker.base import WorkerBase
from dss.client.worker.workflows.waits import timer_skippers
from dss.testing.delays import peeked_items

TIMERS_MAX: Final = 100_000
"""How many timers one call of `run_until_empty` skips."""
_DIGEST_BYTES: Final = 16


class _Timer(NamedTuple):
    """A step's deadline. Its `left_s` is the time until then, less the time that was skipped."""

    left_s: float
    queue: str
    message_id: str
    run_id: str
    step: str


class RunMonitor:
    """Observes the runs of a worker's workflows during one call of `run_until_empty`."""

    def __init__(self, worker: WorkerBase[Any], timers: bool | Sequence[str]) -> None:
        self._skips_all = timers is True
        self._names = [] if isinstance(timers, bool) else timers
        if isinstance(self._names, str):
            self._names = [self._names]
        if not isinstance(self._names, Sequence) or not all(
            isinstance(name, str) for name in self._names
        ):
            raise Invalid(f"timers is True, or a list of the names of steps, not {timers!r:.60}")
        self.suspended: dict[tuple[str, str], TaskStatus] = {}
        """The waiting runs by queue and message id, as of the last `discount`."""
        self._worker = worker
        # The worker's child processes share this memory, which lists the skipped timers.
        self._skipped = mmap.mmap(-1, TIMERS_MAX * _DIGEST_BYTES if timers else 1)
        self._skipped_s = 0.0
        self._skipped_before_s: dict[tuple[str, str], float] = {}
        """Maps a run's id and a step's name to `_skipped_s` when that timer began."""

    @contextmanager
    def skipping_timers(self) -> Iterator[None]:
        """Let this process's workers, and their later forks, see which timers are skipped."""
        timer_skippers.append(self._is_skipped)
        try:
            yield
        finally:
            timer_skippers.remove(self._is_skipped)

    def _is_skipped(self, run_id: str, step: str) -> bool:
        return self._skipped.find(_digest(run_id, step), 0) >= 0

    async def discount(
        self, client: Client, stats: dict[str, dict[str, Any]], *, has_delays: bool
    ) -> list[str]:
        """Remove the suspended runs from the queues' counts, and describe their pending children.

        Args:
            has_delays: False if the counts already leave out the delays that tasks have chosen.
        """
        self.suspended = {}
        if not any(task.is_workflow for task in list(self._worker._tasks.values())) or any(
            counts["ready"] or counts["leased"] for counts in stats.values()
        ):
            return []
        held_back = 0
        for name, counts in stats.items():
            earlier = len(self.suspended)
            held_back += await self._find_suspended(client, name)
            if has_delays and (suspended := len(self.suspended) - earlier):
                # A difference shows that the queue has changed since its counts were read.
                counts["delayed"] = abs(counts["delayed"] - suspended)
                held_back += counts["behind"]
                counts["behind"] = 0  # The message before them is counted if it can run.
        steps = [step for status in self.suspended.values() for step in status.steps]
        pending = sum(step.children.unfinished for step in steps if step.children) - held_back
        return [f"{pending} unfinished children of workflows"] if pending > 0 else []

    async def _find_suspended(self, client: Client, name: str) -> int:
        """Add a queue's runs to `suspended`. Return how many children are delayed or paused."""
        queue = client.queue(name)
        children = 0
        async for item in peeked_items(queue):
            if item.get("waiting", {}).get("reason") == "workflow":
                requests = requests_of(queue)
                status = await task_lookups.stored_status(requests, item["id"], by="message")
                if status.reason == "workflow":
                    self.suspended[name, item["id"]] = status
            children += PARENT_HEADER in (item.get("headers") or ())
        async for item in peeked_items(queue, "ready"):
            is_paused = item.get("waiting", {}).get("reason", "").endswith(("paused", "pause"))
            children += is_paused and PARENT_HEADER in (item.get("headers") or ())
        return children

    async def skip_next_timer(self, client: Client) -> str | None:
        """End the chosen timer that is due next, and describe it. Return None if there is none."""
        timer = min(self._timers(), default=None)
        if timer is None:
            return None
        if not self._is_skipped(timer.run_id, timer.step):
            self._skipped.write(_digest(timer.run_id, timer.step))
            self._skipped_s += max(0.0, timer.left_s)
        await requests_of(client.queue(timer.queue)).call("promote", {"ids": [timer.message_id]})
        return f"a run at its timer {timer.step!r}"

    def _timers(self) -> Iterator[_Timer]:
        for (queue, message_id), status in self.suspended.items():
            run_id = status.task_id or message_id
            for step in status.steps:
                is_chosen = self._skips_all or step.name in self._names
                if is_chosen and step.state == "waiting" and step.due_at is not None:
                    began_s = self._skipped_before_s.setdefault(
                        (run_id, step.name), self._skipped_s
                    )
                    left_s = step.due_at.timestamp() - time.time() - (self._skipped_s - began_s)
                    yield _Timer(left_s, queue, message_id, run_id, step.name)


def _digest(run_id: str, step: str) -> bytes:
    return blake2b(f"{run_id} {step}".encode(), digest_size=_DIGEST_BYTES).digest()
