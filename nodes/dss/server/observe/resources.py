"""The memory and disk that this process may use, and how much of them is left.

Every role divides its memory limit in the same way (docs/reference/memory.md). The idle process,
the requests and the Raft logs have fixed shares. A service compares an estimate of its state with
the rest, and `Resources.headroom` catches what no estimate covers.
"""

import asyncio
import contextlib
import ctypes
import mmap
import os
import shutil
from collections.abc import Iterator
from functools import cache
from pathlib import Path, PurePosixPath
from typing import Final

import msgspec

from dss.base.errors import Overloaded
from dss.base.limits import LOG_BUDGET_BYTES_MAX, MIB
from dss.base.tasks import BackgroundService, supervised
from dss.server.common.internal_limits import NODE_BASE_BYTES
from dss.server.common.periodic import aligned_delay_s

SAMPLE_EVERY_S: Final = 0.2
TRIM_EVERY_SAMPLES: Final = 5
"""Free heap pages are returned to the kernel only once per this many memory samples.

That is at most once per second, because `malloc_trim` walks the whole heap.
"""
DISK_PROBE_TIMEOUT_S: Final = 0.5
STATE_BYTES_MIN: Final = 8 * MIB
"""The memory for the state of a node whose limit does not even cover the fixed shares."""
_M_ARENA_MAX: Final = -8
_STATM_BYTES: Final = 256


class Usage(msgspec.Struct, frozen=True):
    """The usage and capacity of one resource (memory or disk) on one node, in bytes."""

    used: int
    capacity: int

    @property
    def free(self) -> int:
        return self.capacity - self.used

    def __str__(self) -> str:
        return f"{self.used // MIB} of {self.capacity // MIB} MiB"


def log_budget(memory_limit: int) -> int:
    """Return the bytes of memory that a node reserves for its Raft logs."""
    return min(memory_limit // 8, LOG_BUDGET_BYTES_MAX)


def request_budget(memory_limit: int) -> int:
    """Return the bytes of memory that a node reserves for requests and responses."""
    return memory_limit // 8


class Resources(msgspec.Struct):
    """The latest sample of this process's memory and disk usage, in bytes."""

    memory_limit: int
    resident: int = 0
    """The memory that the kernel cannot reclaim from this process. 0 where it is unknown."""
    disk_free: int = 2**62
    """The free space on the file system of the data directory. A cache node does not measure it."""
    disk_total: int = 2**62
    samples: int = 0
    """How many samples have been taken."""
    reserved: int = 0
    """The part of `memory_limit` that belongs to other nodes in this process."""
    snapshot_bytes: int = 0
    """The extra memory that saving or installing the largest snapshot would need."""
    cache_bytes: int = 0
    """The memory that a cache node's values may grow to, whatever else uses memory."""

    @property
    def state_budget(self) -> int:
        """The memory for the node's replicated state and its snapshots."""
        limit = self.memory_limit
        fixed = NODE_BASE_BYTES + self.reserved + log_budget(limit) + request_budget(limit)
        return max(STATE_BYTES_MIN, limit - fixed)

    @property
    def headroom(self) -> int:
        """How much the process may grow before requests or a snapshot would lack memory."""
        limit = self.memory_limit
        return limit - request_budget(limit) - self.snapshot_bytes - self.resident

    @property
    def connection_budget(self) -> int:
        """The memory for open connections. A full node keeps some, so that it can be drained."""
        limit = self.memory_limit
        taken = NODE_BASE_BYTES + request_budget(limit) + self.reserved + self.cache_bytes
        return max(limit // 16, min(limit // 2, limit - taken) if self.headroom > 0 else 0)

    def record_disk(self, total: int, free: int) -> None:
        self.disk_total = total
        self.disk_free = free

    def full(self, subject: str, advice: str) -> Overloaded:
        """Return the error for a request that would add to `subject`, such as "locks"."""
        remedy = (
            "dss serve a higher --memory-limit-mib" if self.reserved else "the nodes more memory"
        )
        message = f"the memory for {subject} is full; nothing was done. {advice}, or give {remedy}"
        return Overloaded(message, retry_after_ms=1_000, resource="memory")


def memory_limit(configured: int, root: Path = Path("/")) -> int:
    """Return the memory that this node may use.

    This is the smaller of `configured` (0: not set) and the limit of the process's cgroup. With
    neither, it is half of the machine's memory.
    """
    limits = [limit for limit in (configured, container_memory_limit(root)) if limit]
    return min(limits, default=_physical_bytes() // 2)


def container_memory_limit(root: Path = Path("/")) -> int | None:
    """Return the memory limit of the process's cgroup, or None if it has none."""
    physical = _physical_bytes()
    return min((limit for limit in _cgroup_limits(root) if limit < physical), default=None)


def _physical_bytes() -> int:
    return os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE


def _cgroup_limits(root: Path) -> Iterator[int]:
    """Yield the memory limits of the process's cgroup and its ancestors, for cgroup v1 and v2.

    In a container without a cgroup namespace, /proc/self/cgroup shows the host's path, but the
    container's own cgroup is mounted at the root of the hierarchy. Checking every ancestor up to
    the root covers that case too.
    """
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="replace").splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers:
            mount, name = root / "sys/fs/cgroup", "memory.max"
        elif "memory" in controllers.split(","):
            mount, name = root / "sys/fs/cgroup/memory", "memory.limit_in_bytes"
        else:
            continue
        own = PurePosixPath(path.lstrip("/"))
        for folder in (own, *own.parents):
            with contextlib.suppress(OSError, ValueError):  # no such cgroup, or "max"
                yield int((mount / folder / name).read_text())


@cache
def _open_statm(pid: int) -> int:
    """Open a process's memory statistics for good, because opening costs more than reading."""
    return os.open("/proc/self/statm", os.O_RDONLY)


def resident_bytes() -> int:
    """Return the process's resident memory without mapped files, or 0 on a system without /proc.

    The kernel only reads counters for this, so the call never blocks.
    """
    try:
        _, resident, shared, *_ = os.pread(_open_statm(os.getpid()), _STATM_BYTES, 0).split()
    except OSError:
        return 0
    return (int(resident) - int(shared)) * mmap.PAGESIZE


def use_one_heap() -> None:
    """Make glibc serve all threads from one heap. Call it before any thread starts.

    Otherwise each thread that encodes a snapshot keeps freed memory that no other thread can use.
    """
    if hasattr(libc := ctypes.CDLL(None), "mallopt"):
        libc.mallopt(_M_ARENA_MAX, 1)


def _trim_heap() -> None:
    """Make glibc return free pages to the kernel."""
    if hasattr(libc := ctypes.CDLL(None), "malloc_trim"):
        libc.malloc_trim(0)


class DiskProbe:
    """Measures the file system of a directory on demand. A disk that hangs blocks one thread."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._pending: asyncio.Future[tuple[int, int] | None] | None = None

    async def usage(self) -> tuple[int, int] | None:
        """Return the used and the free bytes, or None if the disk fails or is too slow."""
        if self._pending is None or self._pending.done():
            self._pending = asyncio.get_running_loop().run_in_executor(None, self._measure)
        done, _ = await asyncio.wait([self._pending], timeout=DISK_PROBE_TIMEOUT_S)
        return done.pop().result() if done else None

    def _measure(self) -> tuple[int, int] | None:
        try:
            _, used, free = shutil.disk_usage(self._path)
        except OSError:
            return None
        return used, free


class ResourceMonitor(BackgroundService):
    """Samples this process's memory usage periodically, into `resources`.

    When memory is scarce, it also calls `malloc_trim` to return freed memory to the kernel. Python
    allocates large objects on the C heap, and small objects elsewhere. Without the trim, the memory
    freed by a backlog of large messages could not be reused for small messages.
    """

    def __init__(self, limit: int, reserved: int = 0) -> None:
        super().__init__()
        self.resources = Resources(limit, reserved=reserved)

    async def start(self) -> None:
        self._sample()
        await super().start()

    @supervised
    async def _run(self) -> None:
        resources = self.resources
        while True:
            await asyncio.sleep(aligned_delay_s(SAMPLE_EVERY_S))
            is_scarce = resources.resident > resources.memory_limit // 2
            if is_scarce and resources.samples % TRIM_EVERY_SAMPLES == 0:
                await asyncio.to_thread(_trim_heap)
            self._sample()

    def _sample(self) -> None:
        self.resources.resident = resident_bytes()
        self.resources.samples += 1
