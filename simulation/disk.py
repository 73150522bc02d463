"""A faulty in-memory disk for the real WAL and snapshot code.

The fault model:

* A sector is 512 bytes. After a power loss, each unsynced sector is independently kept, lost (it
  has the old bytes), torn (part new and part old) or zeroed. Only bytes that the write *changed*
  are torn or zeroed. Real disks preserve the other bytes of the sector, and no log that appends
  within a sector could be safe otherwise.
* A change of file size is durable after `datasync`. Before that, either size may survive a crash.
* Creating, renaming and removing files is durable after `sync_dir`. Before that, each change may or
  may not survive; the survivors apply in order.
* A failed `datasync` leaves the data readable but *not* durable, and a later successful one does
  not repair that, because Linux marks the pages clean ("fsyncgate"). Only rewriting the data does.
  After the process dies, the kernel may drop such pages, and reads then return the old bytes.
* Writes fail with ENOSPC when the capacity is used up. EIO and bit flips happen on request.
* The process can crash during any operation (`crash_at`), leaving a write partly applied.

The simulator and the tests decide when to inject each fault.

Sources: SQLite's and TigerBeetle's published storage fault models; Rebello et al., "Can
Applications Recover from fsync Failures?" (ATC 2020).
"""

import errno
import os
from collections.abc import Sequence
from random import Random

SECTOR_BYTES = 512


class SimCrash(Exception):
    """The simulated process died inside a disk operation."""


class _Inode:
    """A file's contents in the page cache (`data`) and on the disk (`durable`)."""

    __slots__ = ("data", "dirty", "durable", "lost")

    def __init__(self, data: bytes | bytearray = b"") -> None:
        self.data = bytearray(data)
        self.durable = bytearray(data)
        self.dirty: dict[int, None] = {}
        """Sectors written since the last datasync."""
        self.lost: dict[int, None] = {}
        """Sectors whose datasync failed. The kernel considers them clean, but they are not on disk.
        """

    def copy(self) -> _Inode:
        """Return an exact copy, including which sectors are unsynced or failed to sync."""
        twin = _Inode(self.data)
        twin.durable[:] = self.durable
        twin.dirty, twin.lost = dict(self.dirty), dict(self.lost)
        return twin

    def write(self, data: bytes, offset: int) -> None:
        end = offset + len(data)
        if end > len(self.data):
            self.data.extend(bytes(end - len(self.data)))
        self.data[offset:end] = data
        for sector in range(offset // SECTOR_BYTES, -(-end // SECTOR_BYTES)):
            self.dirty[sector] = None
            self.lost.pop(sector, None)

    def resize(self, size: int) -> None:
        if size < len(self.data):
            del self.data[size:]
        else:
            self.write(bytes(size - len(self.data)), len(self.data))

    def sync(self) -> None:
        durable_size, size = len(self.durable), len(self.data)
        if size < durable_size:
            del self.durable[size:]
        elif size > durable_size:
            self.durable.extend(bytes(size - durable_size))
        for sector in self.dirty:
            start, end = sector * SECTOR_BYTES, min((sector + 1) * SECTOR_BYTES, size)
            if start < end:
                self.durable[start:end] = self.data[start:end]
        self.dirty.clear()

    def sync_fails(self) -> None:
        self.lost.update(self.dirty)
        self.dirty.clear()

    def drop_lost(self, rng: Random) -> None:
        """Evict from the page cache a random subset of the sectors whose `datasync` failed.

        Reads of those sectors then return the old bytes from the disk.
        """
        share = rng.choice((0.0, 0.5, 1.0))
        for sector in [each for each in self.lost if rng.random() < share]:
            start, end = sector * SECTOR_BYTES, min((sector + 1) * SECTOR_BYTES, len(self.data))
            if start < end:
                self.data[start:end] = self.durable[start:end].ljust(end - start, b"\0")
            del self.lost[sector]

    def crashed(self, rng: Random, weights: tuple[int, int, int, int]) -> _Inode:
        """Return the file as it would be after a power loss.

        `weights` are the odds that an unsynced sector is kept, lost, torn or zeroed.
        """
        size = len(self.durable)
        if len(self.data) != size:
            size = rng.choice((size, len(self.data), rng.randint(*sorted((size, len(self.data))))))
        disk = bytearray(self.durable[:size])
        disk.extend(bytes(size - len(disk)))
        for sector in sorted(self.dirty):
            start, end = sector * SECTOR_BYTES, min((sector + 1) * SECTOR_BYTES, size)
            if start < end:
                new = bytes(self.data[start:end]).ljust(end - start, b"\0")
                old = bytes(disk[start:end])
                disk[start:end] = _sector_after_crash(old, new, rng, weights)
        return _Inode(disk)


def _sector_after_crash(
    old: bytes, new: bytes, rng: Random, weights: tuple[int, int, int, int]
) -> bytes:
    fate = rng.choices(("kept", "lost", "torn", "zeroed"), weights)[0]
    if fate == "kept":
        return new
    if fate == "lost":
        return old
    if fate == "torn":
        cut = rng.randrange(len(new) + 1)
        return new[:cut] + old[cut:] if rng.random() < 0.5 else old[:cut] + new[cut:]
    return bytes(n if n == o else 0 for n, o in zip(new, old, strict=True))


class SimFile:
    """An open file on the simulated disk. Implements `storage.files.File`."""

    def __init__(self, disk: SimFiles, inode: _Inode) -> None:
        self._disk = disk
        self._inode = inode

    def pwrite(self, data: bytes, offset: int) -> None:
        disk = self._disk
        if disk.step("pwrite"):
            part = disk.rng.randrange(len(data) + 1)
            self._inode.write(bytes(data[:part]), offset)
            disk.die()
        disk.check_space(offset + len(data) - len(self._inode.data))
        self._inode.write(bytes(data), offset)

    def pread(self, size: int, offset: int) -> bytes:
        self._disk.read_step()
        return bytes(self._inode.data[offset : offset + size])

    def view(self) -> memoryview:
        return memoryview(bytes(self._inode.data))

    def size(self) -> int:
        self._disk.read_step()
        return len(self._inode.data)

    def allocate(self, size: int) -> None:
        disk = self._disk
        if disk.step("allocate"):
            self._inode.resize(disk.rng.randrange(size + 1))
            disk.die()
        disk.check_space(size - len(self._inode.data))
        self._inode.data[:] = bytes(size)
        self._inode.durable[:] = bytes(size)
        self._inode.dirty.clear()
        self._inode.lost.clear()

    def datasync(self) -> None:
        disk = self._disk
        if 0 < disk.fail_sync_of <= len(self._inode.dirty):
            disk.fail_after(1)
            disk.fail_sync_of = 0
        try:
            dies = disk.step("datasync")
        except OSError:
            self._inode.sync_fails()
            raise
        if dies:
            if disk.rng.random() < 0.5:
                self._inode.sync()
            disk.die()
        self._inode.sync()

    def truncate(self, size: int) -> None:
        disk = self._disk
        dies = disk.step("truncate")
        if not dies or disk.rng.random() < 0.5:
            self._inode.resize(size)
        if dies:
            disk.die()

    def close(self) -> None:
        """Do nothing. As with a real file, closing does not make any data durable."""


class SimFiles:
    """One directory on the simulated disk. Implements `storage.files.Files`.

    Args:
        rng: decides how much of an operation takes effect when the process crashes in it.
        capacity_bytes: growing the files beyond this total raises ENOSPC; None for no limit.

    Attributes:
        ops: the number of mutating operations so far.
        crash_at: the operation (counted by `ops`, from 1) in which the process crashes. That
            operation and all later ones raise SimCrash.
        fail: for an operation name (`pwrite`, `datasync`, `rename`, …), the errnos of its next
            calls, with 0 for a call that succeeds.
        fail_at: the operation (counted like `crash_at`) that fails with EIO.
        fail_sync_of: the next `datasync` with at least this many dirty sectors fails with EIO.
            0 disables this.
    """

    def __init__(self, rng: Random, *, capacity_bytes: int | None = None) -> None:
        self.rng = rng
        self.capacity_bytes = capacity_bytes
        self.ops = 0
        self.crash_at: int | None = None
        self.fail: dict[str, list[int]] = {}
        self.fail_at: int | None = None
        self.fail_sync_of = 0
        self._dead = False
        self._names: dict[str, _Inode] = {}
        self._durable_names: dict[str, _Inode] = {}
        self._unsynced_changes: list[tuple[str, str, _Inode | None]] = []
        """Directory changes since the last sync_dir: (removed name or "", new name or "", inode).
        """

    @property
    def where(self) -> str:
        return "simulated"

    # --- Files ----------------------------------------------------------------------------

    def open(self, name: str, create: bool) -> SimFile:
        self.read_step()
        inode = self._names.get(name)
        if inode is None:
            if not create:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)
            inode = _Inode()
            self._change("create", "", name, inode)
        return SimFile(self, inode)

    def exists(self, name: str) -> bool:
        self.read_step()
        return name in self._names

    def list(self) -> list[str]:
        self.read_step()
        return sorted(self._names)

    def rename(self, old: str, new: str) -> None:
        self._must_exist(old)
        self._change("rename", old, new, self._names[old])

    def remove(self, name: str) -> None:
        self._must_exist(name)
        self._change("remove", name, "", None)

    def space(self) -> tuple[int, int]:
        total = 2**62 if self.capacity_bytes is None else self.capacity_bytes
        return total, total - self.used_bytes()

    def sync_dir(self) -> None:
        dies = self.step("sync_dir")
        if not dies or self.rng.random() < 0.5:
            self._durable_names = dict(self._names)
            self._unsynced_changes.clear()
        if dies:
            self.die()

    # --- faults ---------------------------------------------------------------------------

    def crash_after(self, operations: int) -> None:
        """Make the process crash in the n-th mutating operation from now (`operations` >= 1)."""
        self.crash_at = self.ops + operations

    def fail_after(self, operations: int) -> None:
        """Make the n-th mutating operation from now fail with EIO (`operations` >= 1)."""
        self.fail_at = self.ops + operations

    def heal(self) -> None:
        """Cancel all scheduled crashes and errors. Data that was already lost stays lost."""
        self.crash_at = self.fail_at = None
        self.fail_sync_of = 0
        self.fail.clear()

    def crash(self, rng: Random) -> SimFiles:
        """Return a copy of the disk as it would be after a power loss right now."""
        after = SimFiles(rng, capacity_bytes=self.capacity_bytes)
        names = dict(self._durable_names)
        keep = rng.choice((0.0, 0.5, 1.0))
        for removed, created, inode in self._unsynced_changes:
            if rng.random() < keep and (not removed or removed in names):
                moved = names.pop(removed) if removed else inode
                if created and moved is not None:
                    names[created] = moved
        weights = rng.choice(((1, 0, 0, 0), (0, 1, 0, 0), (4, 1, 1, 1), (1, 4, 1, 1), (1, 1, 1, 1)))
        after._names = {name: inode.crashed(rng, weights) for name, inode in names.items()}
        after._durable_names = dict(after._names)
        return after

    def kill(self) -> SimFiles:
        """Return a copy of the disk as it would be after killing the process.

        The page cache survives, except for some of the pages whose `datasync` failed.
        """
        after = SimFiles(self.rng, capacity_bytes=self.capacity_bytes)
        copies = {
            id(inode): inode.copy()
            for names in (self._names, self._durable_names)
            for inode in names.values()
        }
        for inode in copies.values():
            if inode.lost:
                inode.drop_lost(self.rng)
        after._names = {name: copies[id(inode)] for name, inode in self._names.items()}
        after._durable_names = {
            name: copies[id(inode)] for name, inode in self._durable_names.items()
        }
        after._unsynced_changes = [
            (removed, created, None if inode is None else copies.get(id(inode)))
            for removed, created, inode in self._unsynced_changes
        ]
        return after

    def copy(self) -> SimFiles:
        """Return an independent copy of the current contents, with everything durable."""
        after = SimFiles(self.rng, capacity_bytes=self.capacity_bytes)
        after._names = {name: _Inode(bytes(inode.data)) for name, inode in self._names.items()}
        after._durable_names = dict(after._names)
        return after

    def flip(self, name: str, offset: int, bit: int) -> None:
        """Simulate bit rot by flipping one bit of the byte at `offset`."""
        inode = self._names[name]
        for data in (inode.data, inode.durable):
            if offset < len(data):
                data[offset] ^= 1 << bit

    def cut(self, name: str, size: int) -> None:
        """Simulate a file system that has lost the end of a durable file."""
        inode = self._names[name]
        del inode.data[size:], inode.durable[size:]

    def lose(self, name: str) -> None:
        """Simulate a file system that has lost a durable file."""
        del self._names[name], self._durable_names[name]

    def names(self) -> Sequence[str]:
        """Return all file names. Unlike `list`, this works after the process has crashed."""
        return sorted(self._names)

    def written_bytes(self, name: str) -> int:
        """Return the length of a file's durable contents, excluding trailing zeros."""
        return len(self._names[name].durable.rstrip(b"\0"))

    def contents(self, name: str) -> bytes:
        """Return the bytes that reading the file `name` would return."""
        return bytes(self._names[name].data)

    def used_bytes(self) -> int:
        return sum(len(inode.data) for inode in self._names.values())

    # --- called by SimFile ----------------------------------------------------------------

    def read_step(self) -> None:
        if self._dead:
            raise SimCrash("the process is dead")

    def step(self, op: str) -> bool:
        """Count one operation that modifies the disk, and apply any fault scheduled for it.

        Raise OSError for a scheduled I/O error. Return True if the process must crash during the
        operation.
        """
        self.read_step()
        self.ops += 1
        planned = self.fail.get(op)
        number = planned.pop(0) if planned else 0
        if self.ops == self.fail_at:
            number = errno.EIO
        if number:
            raise OSError(number, os.strerror(number))
        return self.ops == self.crash_at

    def die(self) -> None:
        """Raise SimCrash, now and in every later operation."""
        self._dead = True
        raise SimCrash(f"died in operation {self.ops}")

    def check_space(self, growth: int) -> None:
        """Raise ENOSPC if `growth` more bytes would exceed the disk's capacity."""
        if self.capacity_bytes is None or growth <= 0:
            return
        if self.used_bytes() + growth > self.capacity_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _must_exist(self, name: str) -> None:
        self.read_step()
        if name not in self._names:
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)

    def _change(self, op: str, removed: str, created: str, inode: _Inode | None) -> None:
        dies = self.step(op)
        if not dies or self.rng.random() < 0.5:
            if removed:
                del self._names[removed]
            if created and inode is not None:
                self._names[created] = inode
            self._unsynced_changes.append((removed, created, inode))
        if dies:
            self.die()
