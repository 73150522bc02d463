"""A directory with every current file, and any files of earlier times, opens with the latest data.

That is what a second pass of `rsync` without `--delete` produces. The first pass may have read a
file while the node was writing it, or may have been interrupted.
"""

from collections import defaultdict
from random import Random

import pytest
from wal_model import ABC, SEGMENT_BYTES, Writer, entry, plain

from dss.base.errors import CorruptData
from dss.server.storage.payloads import PayloadFile, PayloadStore, file_name
from dss.server.storage.segments import segment_name, segment_number
from dss.server.storage.wal import Wal
from simulation.disk import SimFiles

GROUP = 16


class Versions:
    """Every content that each file of a directory has had."""

    def __init__(self, files: SimFiles) -> None:
        self.files = files
        self.contents: dict[str, list[bytes]] = defaultdict(list)

    def record(self) -> None:
        for name in self.files.list():
            if self.contents[name][-1:] != [self.files.contents(name)]:
                self.contents[name].append(self.files.contents(name))

    def copy_with_leftovers(self, rng: Random) -> SimFiles:
        copy, share = self.files.copy(), rng.choice((0.2, 0.6, 1))
        for name, versions in self.contents.items():
            if not copy.exists(name) and rng.random() < share:
                data = rng.choice(versions)
                if rng.random() < 0.2:  # The copy was interrupted, or the file changed meanwhile.
                    cut = rng.randrange(len(data) + 1)
                    data = data[:cut] + rng.choice((b"", versions[-1][cut:]))
                put(copy, name, data)
        return copy


def put(files: SimFiles, name: str, data: bytes) -> None:
    file = files.open(name, create=True)
    file.pwrite(data, 0)
    file.datasync()
    files.sync_dir()


def open_wal(files: SimFiles):
    return plain(Wal.open(files, segment_bytes=SEGMENT_BYTES)[1])


def random_log(rng: Random) -> tuple[Writer, Versions]:
    writer = Writer(SimFiles(rng), rng)
    versions = Versions(writer.files)
    while writer.freed < 6:
        writer.step()
        versions.record()
    writer.write()
    writer.sync()
    return writer, versions


@pytest.mark.parametrize("seed", range(12))
def test_log_with_leftovers__opens_with_the_latest_records_and_continues(seed):
    rng = Random(seed)
    writer, versions = random_log(rng)
    latest = writer.history[-1]
    for _ in range(8):
        writer.history, writer.synced = [latest], 0
        writer.attach(versions.copy_with_leftovers(rng))
        numbers = sorted(filter(None, map(segment_number, writer.files.list())))
        assert numbers == list(range(numbers[0], numbers[-1] + 1)), "0.3.0 refuses a gap"
        for _ in range(30):
            writer.step()
        writer.attach(writer.files.crash(rng))


@pytest.mark.parametrize("seed", range(12))
def test_needed_segment_is_missing_or_outdated__leftovers_do_not_hide_it(seed):
    rng = Random(seed)
    writer, versions = random_log(rng)
    writer.wal.reclaim()
    for name in filter(segment_number, writer.files.list()):
        for outdated in (None, versions.contents[name][0][:100]):
            copy = versions.copy_with_leftovers(rng)
            copy.remove(name)
            if outdated:
                put(copy, name, outdated)
            before = copy.list()
            with pytest.raises(CorruptData, match="copy it again"):
                open_wal(copy)
            assert copy.list() == before


@pytest.mark.parametrize("first", [2, 5])
def test_segments_of_a_former_log_have_higher_numbers__that_log_is_never_used(first):
    former, current = SimFiles(Random(1)), SimFiles(Random(2))
    wal, _ = Wal.open(former, segment_bytes=SEGMENT_BYTES)
    wal.create_group(1, ABC)
    for index in range(1, first + 1):
        wal.append(1, [entry(index, size=3000)])
        wal.snapshot(1, index, 1, 1, ABC)
    wal.write()
    open_wal(current)
    put(current, segment_name(first), former.contents(segment_name(first)))
    with pytest.raises(CorruptData, match="copy it again"):
        open_wal(current)


class Partition:
    """Writes, merges and deletes payload files as a queue node does, across restarts."""

    def __init__(self, rng: Random) -> None:
        self.rng, self.disk = rng, SimFiles(rng)
        self.store = PayloadStore(self.disk)
        self.files: list[PayloadFile] = []
        self.live: set[int] = set()
        self.newest = self.generation = 0

    def write(self, after: int, through: int) -> None:
        self.generation += 1
        file = PayloadFile(GROUP, after, through, self.generation)
        self.store.write(file, {n: b"%d" % n for n in sorted(self.live) if after < n <= through})
        self.remove([old for old in self.files if after < old.through <= through])
        self.files = sorted([*self.files, file], key=lambda file: file.through)

    def remove(self, files: list[PayloadFile]) -> None:
        self.store.remove(files)
        self.files = [file for file in self.files if file not in files]

    def spill(self) -> None:
        after, self.newest = self.newest, self.newest + self.rng.randrange(1, 8)
        self.live.update(range(after + 1, self.newest + 1))
        self.write(after, self.newest)

    def acknowledge(self) -> None:
        first = self.rng.randrange(self.newest + 1)
        self.live -= set(range(first, first + 8))
        self.remove([f for f in self.files if not any(f.after < n <= f.through for n in self.live)])

    def compact(self) -> None:
        if run := self.files[self.rng.randrange(len(self.files) + 1) :][:3]:
            self.write(run[0].after, run[-1].through)

    def restart(self) -> None:
        self.generation = max((file.generation for file in self.files), default=0)

    def rejoin(self) -> None:
        """Leave the group, and later fetch its payloads into files with other bounds."""
        self.remove(self.files)
        self.restart()
        after = 0
        while after < self.newest:
            through = min(self.newest, after + self.rng.randrange(1, 12))
            self.write(after, through)
            after = through


def readable_payloads(disk: SimFiles) -> dict[int, bytes]:
    store, found, covered = PayloadStore(disk), {}, 0
    for file in store.open_group(GROUP):
        assert file.after >= covered
        covered = file.through
        for page in () if file.damaged else store.read_pages(file, range(len(file.ends))):
            assert all(file.after < sequence <= file.through for sequence in page)
            found |= page
    return found


@pytest.mark.parametrize("can_rejoin", [False, True])
def test_payload_files_with_leftovers__every_waiting_message_is_readable(can_rejoin):
    for seed in range(60):
        rng = Random(seed)
        node = Partition(rng)
        contents = {}
        steps = (node.spill, node.acknowledge, node.compact, node.restart, node.rejoin)
        for step in rng.choices(steps, (5, 5, 2, 3, can_rejoin), k=30):
            step()
            contents |= {name: node.disk.contents(name) for name in node.disk.list()}
        copy = node.disk.copy()
        for name, data in contents.items():
            if not copy.exists(name) and rng.random() < 0.5:
                put(copy, name, data[:-5] if rng.random() < 0.1 else data)
        for _ in range(2):
            found = readable_payloads(copy)
            assert all(found.get(n) == b"%d" % n for n in node.live), seed


def test_deleted_payload_file_has_a_higher_generation__the_current_file_is_kept():
    node = Partition(Random(1))
    node.live = {5, 25}
    node.write(0, 30)
    node.store.write(PayloadFile(GROUP, 10, 20, generation=9), {15: b"acknowledged"})
    assert readable_payloads(node.disk) == {5: b"5", 25: b"25"}
    assert node.disk.list() == [file_name(GROUP, 0, 30, 1)]
