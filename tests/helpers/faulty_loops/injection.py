"""Makes every supervised loop and periodic timer of a process fail once.

`python -m helpers.faulty_loops.injection JOURNAL ARGUMENTS…` runs a `dss` command in that way.
"""

import asyncio
import sys
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any

from dss.base import tasks

FAIL_AFTER_S = 0.2
TIMER_DELAY_S_MAX = 0.5
"""A timer's first two calls come this soon, so that a test need not wait for a long period."""


class Injected(Exception):
    pass


class Journal:
    """Records, in a file that processes share, which loops have failed and which ran again."""

    def __init__(self, path: Path) -> None:
        self.path = path
        path.touch()

    def record(self, event: str, name: str) -> None:
        with self.path.open("a") as file:
            file.write(f"{event} {name}\n")

    def count(self, event: str) -> Counter[str]:
        lines = (line.partition(" ") for line in self.path.read_text().splitlines())
        return Counter(name for kind, _, name in lines if kind == event)

    def recovered(self) -> set[str]:
        return set(self.count("resumed"))


def inject(journal: Journal, patch: Callable[[Any, str, Any], None] = setattr) -> None:
    """Inject an error into each loop that starts from now on."""
    supervise_task, supervise_thread = tasks._supervise_task, tasks._supervise_thread
    create_timer = tasks.PeriodicTimer.__init__

    def faulty_task(name, run):
        has_failed = False

        async def attempt():
            nonlocal has_failed
            if has_failed:
                journal.record("resumed", name)
                return await run()
            # The loop is interrupted wherever it waits, and its cleanup code runs.
            try:
                async with asyncio.timeout(FAIL_AFTER_S):
                    return await run()
            except TimeoutError:
                has_failed = True
                journal.record("failed", name)
                raise Injected(name) from None

        return supervise_task(name, attempt)

    def failing_once(name, work):
        calls = []

        def attempt():
            if len(calls) < 2:
                journal.record("resumed" if calls else "failed", name)
                calls.append(name)
                if len(calls) == 1:
                    raise Injected(name)
            return work()

        attempt.__qualname__ = name
        return attempt, calls

    def faulty_thread(name, run):
        return supervise_thread(name, failing_once(name, run)[0])

    def faulty_timer(timer, work, delay_s, loop=None):
        attempt, calls = failing_once(work.__qualname__, work)

        def shortened_s():
            return min(delay_s(), TIMER_DELAY_S_MAX) if len(calls) < 2 else delay_s()

        create_timer(timer, attempt, shortened_s, loop)

    patch(tasks, "_supervise_task", faulty_task)
    patch(tasks, "_supervise_thread", faulty_thread)
    patch(tasks.PeriodicTimer, "__init__", faulty_timer)


if __name__ == "__main__":
    from dss.cli.main import main

    inject(Journal(Path(sys.argv[1])))
    sys.exit(main(sys.argv[2:]))
