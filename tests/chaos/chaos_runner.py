"""Run cells of the failure matrix, one after another, on the same cluster and application."""

import contextlib
import shutil
import tempfile
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from chaos_judge import Observation, Verdict, judge, names_fault, rates, unfinished
from chaos_lab import Lab
from chaos_matrix import Cell
from chaos_pair import PairLab
from chaos_workloads import ACTORS

POLL_S = 0.2
START_S = 180
RECOVERY_S = 60
BASELINE_S = 5
DRAIN_S = 6
"""The time in which an application without a backlog finishes its work, including delayed tasks."""
STATUS_INTERVAL_S = 2
HISTORY_S = 60
"""How long events are kept for later cells, which must recognize a redelivery of earlier work."""


class Runner:
    """Owns the lab, and replaces it after a cell from which it has not recovered."""

    def __init__(self) -> None:
        self._stack = contextlib.ExitStack()
        self._lab: Lab | None = None
        self._usual_rates: dict[str, float] = {}
        self._judged_until_s = 0.0

    def close(self) -> None:
        self._lab = None
        self._stack.close()

    def run_cell(self, cell: Cell, logs: Path) -> Verdict:
        """Run and judge a cell. If it fails, keep all logs in the folder `logs`."""
        shutil.rmtree(logs, ignore_errors=True)
        try:
            kind = PairLab if cell.service == "pair" else Lab
            if type(self._lab) is not kind:
                self.close()
                self._build(kind)
            with cell.fault.setting(self._lab, []), self._lab.check_data() as harm:
                seen = self._observe(cell)
        except BaseException:
            if self._lab is not None:
                self._lab.save_logs(logs)
            self.close()
            raise
        verdict = judge(seen, cell.expectation(), ACTORS)
        verdict.failures += harm
        if verdict.failures:
            self._lab.save_logs(logs)
            (logs / "verdict.txt").write_text("\n".join([*_timeline(seen), *verdict.failures, ""]))
        if seen.unrecovered:
            self.close()
        return verdict

    def _build(self, kind: type[Lab]) -> None:
        folder = self._stack.enter_context(tempfile.TemporaryDirectory(prefix="dss-chaos-"))
        lab = self._lab = kind(Path(folder))
        lab.launch(self._stack)
        obstacles = self._recover(START_S)
        assert not obstacles, f"the application did not start: {obstacles}"

        def measure_baseline() -> list[str]:
            terms, start_s = lab.total_terms(), time.monotonic()
            self._sleep(BASELINE_S)
            self._judged_until_s = start_s
            self._usual_rates = rates(lab.events, start_s, start_s + BASELINE_S)
            return self._stalled(start_s) if lab.total_terms() == terms else ["leaders change"]

        obstacles = self._wait(measure_baseline, time.monotonic() + START_S)
        assert not obstacles, f"the cluster did not settle: {obstacles}"

    def _observe(self, cell: Cell) -> Observation:
        lab, since_s = self._lab, self._judged_until_s
        lab.events = [event for event in lab.events if event.at_s > since_s - HISTORY_S]
        lab.exited = []
        faulty, terms = lab.targets(cell.service, cell.position), lab.total_terms()
        began_s = time.monotonic()
        with cell.fault.injector(lab, faulty):
            reports = self._watch_status(cell, faulty, began_s + cell.fault.seconds)
        healed_s = time.monotonic()
        unrecovered = self._recover(RECOVERY_S)
        elections, ended_s = lab.total_terms() - terms, time.monotonic()
        lab.read_journal()
        return Observation(
            lab.events, self._usual_rates, (since_s, self._judged_until_s), began_s, healed_s,
            ended_s, faulty, reports, lab.exited, elections, unrecovered,
        )  # fmt: skip

    def _watch_status(
        self, cell: Cell, faulty: list[str], end_s: float
    ) -> list[tuple[float, list[str]]]:
        """Wait until `end_s`, and meanwhile repeat `dss status` until it names the fault.

        The last `dss status` may end later, which prolongs the fault.
        """
        reports, cause = [], cell.fault.cause
        with ThreadPoolExecutor(1) as pool:
            while time.monotonic() < end_s:
                self._sleep(min(STATUS_INTERVAL_S, end_s - time.monotonic()))
                status = pool.submit(self._lab.problems)
                while not status.done():
                    self._sleep(POLL_S)
                reports.append((time.monotonic(), status.result()))
                if cause is not None and names_fault(status.result(), faulty, cause):
                    self._sleep(end_s - time.monotonic())
        return reports

    def _recover(self, timeout_s: float) -> list[str]:
        """Wait until the cluster is healthy and the application has caught up, or say why not."""
        lab, deadline_s = self._lab, time.monotonic() + timeout_s
        self._wait(lambda: [] if lab.all_ready() else ["not ready"], deadline_s)
        since_s, ready_s = self._judged_until_s, time.monotonic()
        problems = self._wait(lab.problems, deadline_s, STATUS_INTERVAL_S)
        problems += self._wait(lambda: self._stalled(ready_s), max(deadline_s, ready_s + DRAIN_S))

        def behind() -> list[str]:
            waiting = {event.actor for event in unfinished(lab.events, since_s, cutoff_s)}
            return [f"{name} has unfinished work" for name in waiting]

        # Repeat until new work is on time, or the next cell would be blamed for this one's backlog.
        while True:
            cutoff_s = self._judged_until_s = time.monotonic()
            problems += self._wait(behind, max(deadline_s, cutoff_s + DRAIN_S))
            if problems or time.monotonic() < cutoff_s + DRAIN_S:
                return sorted(set(problems))

    def _stalled(self, since_s: float) -> list[str]:
        active = rates(self._lab.events, since_s, time.monotonic())
        return [f"{name} makes no progress" for name in ACTORS if name not in active]

    def _wait(
        self, obstacles: Callable[[], list[str]], deadline_s: float, every_s: float = POLL_S
    ) -> list[str]:
        """Wait until there are no obstacles. Return those that remain at the deadline."""
        while True:
            self._lab.read_journal()
            programs = self._lab.programs.items()
            if exited := [f"{name} exited" for name, each in programs if each.poll() is not None]:
                return exited
            if not (found := obstacles()) or time.monotonic() > deadline_s:
                return found
            self._sleep(every_s)

    def _sleep(self, seconds: float) -> None:
        end_s = time.monotonic() + seconds
        while (left_s := end_s - time.monotonic()) > 0:
            time.sleep(min(POLL_S, left_s))
            self._lab.supervise()
        self._lab.read_journal()


def _timeline(seen: Observation) -> list[str]:
    """Describe a cell in the times of both the logs and the journal."""
    moments = [
        (seen.began_s, f"the fault begins on {seen.faulty}"),
        *((at_s, f"dss status reports {problems}") for at_s, problems in seen.reports),
        (seen.healed_s, "the fault ends"),
        (seen.ended_s, f"the cell ends, after restarts of {seen.exited}"),
    ]
    offset_s = time.time() - time.monotonic()
    return [f"{time.ctime(at_s + offset_s)} ({at_s:.2f}): {text}" for at_s, text in moments]
