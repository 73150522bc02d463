"""Lists the processes of this machine: from `/proc` on Linux, and from `ps` on other systems."""

import os
import sys
from contextlib import suppress
from typing import Final, NamedTuple

_LISTINGS_MAX: Final = 20
"""How often `/proc` is listed for new processes. A busy machine never stops starting them."""
_PS: Final = ("/bin/ps", "-A", "-o", "pid=", "-o", "ppid=", "-o", "state=", "-o", "lstart=")


class Process(NamedTuple):
    """A running process. Its start time distinguishes it from a later one with the same pid."""

    pid: int
    started: bytes
    """On Linux, in ticks of the clock in `dss.base.clock`."""


def running_processes() -> dict[Process, int]:
    """Return the pid of each running process's parent. Return nothing if there is no list."""
    if sys.platform == "linux":
        return _read_proc()
    return _run_ps() if hasattr(os, "fork") else {}


def read_proc_file(path: str) -> bytes:
    """Return the content of a file below `/proc`, or nothing if its process has ended."""
    with suppress(OSError), open(f"/proc/{path}", "rb", buffering=0) as file:
        return file.read()
    return b""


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


def _read_proc() -> dict[Process, int]:
    parents: dict[Process, int] = {}
    seen: set[str] = set()
    if not _is_proc_usable():
        return parents
    # A process may fork and exit while the others are read. Its child is in the next listing.
    for _ in range(_LISTINGS_MAX):
        names = {name for name in os.listdir("/proc") if name.isdigit()} - seen
        if not names:
            break
        seen |= names
        for pid in sorted(map(int, names)):
            # These are the fields of proc_pid_stat(5), from the third one.
            if fields := read_proc_file(f"{pid}/stat").rpartition(b")")[2].split():
                state, parent, threads, started = fields[0], fields[1], fields[17], fields[19]
                # A process whose main thread has exited looks like a zombie, but still runs.
                if state not in b"ZX" or int(threads) > 1:
                    parents[Process(pid, started)] = int(parent)
    return parents


def _run_ps() -> dict[Process, int]:
    import posix  # gevent's replacements need its event loop, which must not run in a reaper

    reader, writer = os.pipe()
    with open(reader, "rb") as output:
        try:
            actions = [(os.POSIX_SPAWN_DUP2, writer, 1)]
            ps = posix.posix_spawn(_PS[0], _PS, {}, file_actions=actions)
        except OSError:  # A sandbox forbids it.
            return {}
        finally:
            os.close(writer)
        rows = [line.split(maxsplit=3) for line in output]
    with suppress(ChildProcessError):
        posix.waitpid(ps, 0)
    return {
        Process(int(pid), started): int(parent)
        for pid, parent, state, started in rows
        if int(pid) != ps and not state.startswith(b"Z")
    }
