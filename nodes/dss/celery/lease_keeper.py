"""The lease keeper: a process that extends leases while a task freezes its worker's process.

Outside the prefork pool, a task shares the GIL with the thread that extends its lease. If it held
the GIL for the length of that lease, a task that must not run twice would count as lost. The worker
therefore lists such tasks in shared memory, and the keeper also extends the leases of those that
stay there. A short task costs two writes to that memory.

The keeper runs this file as a script, so that it does not load Celery. It ends with its worker.
"""

import json
import logging
import mmap
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from contextlib import suppress
from typing import Any, Final
lazy import asyncio

lazy from dss.base.errors import DssError
lazy from dss.client.client import connect

TASKS_MAX: Final = 65_536
"""How many running tasks can be listed. The file is sparse, so only those in use need space."""
SLOT_BYTES: Final = 384
"""A slot has one line, with a receipt and a queue's name. The line of a free slot is empty."""
ROUNDS: Final = 4
"""How many times per lease the keeper reads the list. It skips the tasks that it first sees."""
POLL_S: Final = 1.0
"""How often the worker and the keeper each check that the other one is running."""
RETRY_S: Final = 60.0
"""The delay after the keeper could not be started."""

_log = logging.getLogger("dss.client")


class LeaseKeeper:
    """The worker's handle on its keeper. `add` and `remove` are for the client's I/O thread.

    Args:
        options: the arguments of `connect`.
    """

    def __init__(self, lease_s: float, **options: Any) -> None:
        self._lease_s = lease_s
        self._options = options
        self._process: subprocess.Popen[bytes] | None = None
        self._file: Any = None
        self._memory: mmap.mmap | None = None
        self._offsets: dict[object, int] = {}
        self._free: list[int] = []
        self._check_at_s = 0.0

    def start(self) -> None:
        """Start the keeper, unless it is running."""
        if (now_s := time.monotonic()) < self._check_at_s:
            return
        self._check_at_s = now_s + POLL_S
        # Windows does not report a parent's death, and a bundle cannot start Python.
        if not hasattr(os, "fork") or getattr(sys, "frozen", False):
            return
        if self._process is not None and self._process.poll() is None:
            return
        try:
            self._spawn()
        except OSError as error:
            self._check_at_s = now_s + RETRY_S
            _log.warning("a task that holds the GIL can lose its lease: %s", error)

    def _spawn(self) -> None:
        if self._memory is None:
            self._file = _anonymous_file()
            self._file.truncate(TASKS_MAX * SLOT_BYTES)
            self._memory = mmap.mmap(self._file.fileno(), 0)
        settings = {
            "file": self._file.fileno(), "worker": os.getpid(), "lease_s": self._lease_s,
            "options": self._options, "path": list(map(str, sys.path)),
        }  # fmt: skip
        self._process = subprocess.Popen(  # noqa: S603 - runs this file
            [sys.executable, "-P", __file__],
            stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, pass_fds=[self._file.fileno()],
        )  # fmt: skip
        assert self._process.stdin is not None
        with self._process.stdin as pipe:  # A command line would show the token.
            pipe.write(json.dumps(settings).encode() + b"\n")

    def add(self, task: object, queue: str, receipt: str) -> None:
        """Have the keeper extend a task's lease. This has no effect before `start`."""
        if self._memory is None or len(self._offsets) == TASKS_MAX:
            return
        offset = self._free.pop() if self._free else len(self._offsets) * SLOT_BYTES
        self._offsets[task] = offset
        line = f"{receipt} {queue}\n".encode()
        self._memory[offset : offset + len(line)] = line

    def remove(self, task: object) -> None:
        """Stop extending a task's lease."""
        if self._memory is not None and (offset := self._offsets.pop(task, None)) is not None:
            self._memory[offset] = ord("\n")
            self._free.append(offset)

    def close(self) -> None:
        """Stop the keeper."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
        if self._file is not None:
            self._file.close()


def _anonymous_file() -> Any:
    if hasattr(os, "memfd_create"):  # A container may have no writable directory.
        return open(os.memfd_create("dss-celery-leases"), "r+b")
    return tempfile.TemporaryFile(prefix="dss-celery-")


def _listed(memory: mmap.mmap) -> set[bytes]:
    """Return the lines of the slots that are in use."""
    lines = set()
    for offset in range(0, len(memory), SLOT_BYTES):
        if not memory[offset]:  # The worker has never used this slot, or any later one.
            break
        lines.add(memory[offset : offset + SLOT_BYTES].partition(b"\n")[0])
    return lines - {b""}


async def _keep(memory: mmap.mmap, worker: int, lease_s: float, options: dict[str, Any]) -> None:
    """Extend the listed leases until the worker has ended."""
    interval_s = lease_s / ROUNDS

    async def extend(queue: str, receipts: list[str]) -> None:
        with suppress(DssError, TimeoutError):  # The worker's own extensions report an outage.
            async with asyncio.timeout(lease_s / 2):
                await client.queue(queue).extend(*receipts, visibility=lease_s, check=False)

    async with connect(**options) as client:
        earlier = _listed(memory)
        due_s = time.monotonic()
        while os.getppid() == worker:
            if (left_s := due_s - time.monotonic()) > 0:
                await asyncio.sleep(min(left_s, POLL_S))
                continue
            due_s = time.monotonic() + interval_s
            # A line that the worker was just writing does not appear twice.
            current = _listed(memory)
            by_queue = defaultdict(list)
            for line in current & earlier:
                receipt, _, queue = line.decode().partition(" ")
                by_queue[queue].append(receipt)
            earlier = current
            await asyncio.gather(*[extend(*item) for item in by_queue.items()])


def main() -> None:
    """Run the keeper with the settings on standard input."""
    # A terminal or a supervisor signals the whole service, whose tasks may then run on for hours.
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(number, signal.SIG_IGN)
    settings = json.loads(sys.stdin.readline())
    sys.path[:] = settings["path"]
    memory = mmap.mmap(settings["file"], 0, access=mmap.ACCESS_READ)
    worker, lease_s = settings["worker"], settings["lease_s"]
    # The SDK needs far more memory than this script, so only a long task makes the keeper load it.
    earlier: set[bytes] = set()
    while not earlier & (current := _listed(memory)):
        if os.getppid() != worker:
            return
        earlier = current
        time.sleep(min(lease_s / (2 * ROUNDS), POLL_S))
    asyncio.run(_keep(memory, worker, lease_s, settings["options"]))


if __name__ == "__main__":
    main()
