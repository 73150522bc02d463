"""Lists the processes of this machine: from `/proc` on Linux, and from `ps` on other systems.

A listing costs time in proportion to all processes, so the threads that need one share it.
"""

import os
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from dss.client_common.processes.linux import mark_of

_LISTINGS_MAX: Final = 20
"""How often `/proc` is listed for new processes. A busy machine never stops starting them."""
_PS: Final = ("/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state=", "-o", "lstart=")


class Process(NamedTuple):
    """A running process. Its start time distinguishes it from a later one with the same pid."""

    pid: int
    started: bytes
    """On Linux, in ticks of the clock in `dss.base.clock`."""


class Table:
    """The running processes, with indexes. It is empty on a system that does not list them."""

    def __init__(self) -> None:
        self.began_s = time.monotonic()
        self.by_pid: dict[int, Process] = {}
        self.parents: dict[Process, int] = {}
        self.marks: dict[Process, int | None] = {}
        self._children: dict[int, list[Process]] = defaultdict(list)
        self._marked: dict[int | None, list[Process]] = defaultdict(list)
        for process, parent in _read_proc() if sys.platform == "linux" else _run_ps():
            mark = mark_of(process.pid)
            self.by_pid[process.pid] = process
            self.parents[process] = parent
            self.marks[process] = mark
            self._children[parent].append(process)
            self._marked[mark].append(process)

    def children(self, *pids: int) -> list[Process]:
        return [child for pid in pids for child in self._children.get(pid, ())]

    def marked(self, *marks: int) -> list[Process]:
        return [process for mark in marks for process in self._marked.get(mark, ())]

    def lineage(self, process: Process) -> list[Process]:
        """Return a process and its ancestors. They end below this process, if that is one."""
        lineage = [process]
        while (parent := self.parents[lineage[-1]]) != os.getpid():
            ancestor = self.by_pid.get(parent)
            if ancestor is None or ancestor in lineage:  # A reused pid can close a cycle.
                break
            lineage.append(ancestor)
        return lineage


_latest: Table | None = None
_mutexes: Final[dict[int, threading.Lock]] = {}
"""By pid, the mutex of `_latest`. A forked child needs its own."""


def table_since(time_s: float) -> Table:
    """Return a table whose listing began after a time of `time.monotonic`."""
    global _latest
    with _mutexes.setdefault(os.getpid(), threading.Lock()):
        if _latest is None or _latest.began_s <= time_s:
            _latest = Table()
        return _latest


def children_of(pid: int, thread: int) -> set[int]:
    """Return the pids that a process's thread has started. Only Linux reports them."""
    return set(map(int, read_proc_file(f"{pid}/task/{thread}/children").split()))


def is_running(process: Process) -> bool:
    """Return True if Linux reports that a process has not ended."""
    entry = _read_stat(process.pid) if sys.platform == "linux" else None
    return entry is not None and entry[0] == process


def is_multiprocessing_helper(process: Process, module: str) -> bool:
    """Return True for a process that runs `forkserver` or `resource_tracker` as its program."""
    return f".{module} import main;".encode() in read_proc_file(f"{process.pid}/cmdline")


def read_proc_file(path: str) -> bytes:
    """Return the content of a file below `/proc`, or nothing if its process has ended."""
    content = b""
    with suppress(OSError):
        descriptor = os.open(f"/proc/{path}", os.O_RDONLY)  # `open` needs twice the system calls.
        try:
            while chunk := os.read(descriptor, 4_096):
                content += chunk
        finally:
            os.close(descriptor)
    return content


def is_in_mask(process: Process, field: bytes, number: int) -> bool:
    """Return True if a signal mask of proc_pid_status(5) includes a signal."""
    words = read_proc_file(f"{process.pid}/status").partition(b"\n" + field + b":")[2].split()
    return bool(words and int(words[0], 16) >> (number - 1) & 1)


def pipes_of(process: Process, *descriptors: int) -> set[str]:
    """Return the names of the pipes that a process has open as these file descriptors."""
    targets = set()
    for descriptor in descriptors:
        with suppress(OSError):
            targets.add(os.readlink(f"/proc/{process.pid}/fd/{descriptor}"))
    return {target for target in targets if target.startswith("pipe:")}


def _is_proc_usable() -> bool:
    """Return False if `/proc` is missing, or shows the pids of another namespace."""
    return read_proc_file("self/stat").startswith(b"%d " % os.getpid())


def _read_stat(pid: int) -> tuple[Process, int] | None:
    """Return a running process and its parent's pid."""
    # These are the fields of proc_pid_stat(5), from the third one.
    if fields := read_proc_file(f"{pid}/stat").rpartition(b")")[2].split():
        state, parent, threads, started = fields[0], fields[1], fields[17], fields[19]
        # A process whose main thread has exited looks like a zombie, but still runs.
        if state not in b"ZX" or int(threads) > 1:
            return Process(pid, started), int(parent)
    return None


def _read_proc() -> Iterator[tuple[Process, int]]:
    seen: set[str] = set()
    if not _is_proc_usable():
        return
    # A process may fork and exit while the others are read. Its child is in the next listing.
    for _ in range(_LISTINGS_MAX):
        names = {name for name in os.listdir("/proc") if name.isdigit()} - seen
        if not names:
            break
        seen |= names
        yield from filter(None, map(_read_stat, sorted(map(int, names))))


def _run_ps() -> list[tuple[Process, int]]:
    if not hasattr(os, "fork"):
        return []
    import posix  # gevent's replacements need its event loop, which must not run in a reaper

    reader, writer = os.pipe()
    with open(reader, "rb") as output:
        try:
            actions = [(os.POSIX_SPAWN_DUP2, writer, 1)]
            ps = posix.posix_spawn(_PS[0], _PS, {}, file_actions=actions)
        except OSError:  # A sandbox forbids it.
            return []
        finally:
            os.close(writer)
        rows = [line.split(maxsplit=3) for line in output]
    with suppress(ChildProcessError):
        posix.waitpid(ps, 0)
    return [
        (Process(int(pid), started), int(parent))
        for pid, parent, state, started in rows
        if int(pid) != ps and not state.startswith(b"Z")
    ]
