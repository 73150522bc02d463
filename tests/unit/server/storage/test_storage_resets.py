"""Tests RESET records, which clear a group that the node has left but keep its term and vote."""

from random import Random

import pytest
from wal_model import ABC, SEGMENT_BYTES, entries, entry

from dss.base.errors import ConfigProblem, StorageFailed
from dss.server.core.raft.messages import Configuration
from dss.server.storage import segments
from dss.server.storage.wal import GroupState, Wal
from simulation.disk import SimFiles

LEFT_AT = 17
NO_MEMBERS = Configuration((), left_at=LEFT_AT)


def open_wal(files: SimFiles) -> tuple[Wal, dict[int, GroupState]]:
    return Wal.open(files, segment_bytes=SEGMENT_BYTES)


def commit(wal: Wal) -> None:
    wal.write()
    wal.sync()


def left(files: SimFiles) -> Wal:
    """Write two groups with a vote, a snapshot and several segments of entries, then reset one."""
    wal, _ = open_wal(files)
    for group in (1, 2):
        wal.create_group(group, ABC)
        wal.save_state(group, 3, "b")
        wal.append(group, entries(1, 30, term=3, size=300))
        wal.snapshot(group, 20, 3, 200, ABC)
        commit(wal)
    wal.reset_group(1, LEFT_AT)
    return wal


def formats(files: SimFiles) -> list[int]:
    """Return the format version of each segment: the byte after the magic in its header."""
    names = sorted(name for name in files.list() if name.endswith(".wal"))
    contents = [files.contents(name) for name in names]
    magic = segments.MAGIC.encode()
    return [content[content.index(magic) + len(magic)] for content in contents]


def test_reset_group__has_no_members_and_keeps_term_and_vote() -> None:
    files = SimFiles(Random(1))
    wal = left(files)
    commit(wal)
    wal.close()
    wal, groups = open_wal(files)
    assert groups[1] == GroupState(1, NO_MEMBERS, 3, "b", 0, 0, 0, [])
    assert groups[2] == GroupState(2, ABC, 3, "b", 20, 3, 200, entries(21, 30, term=3, size=300))
    wal.save_state(1, 3, "c")
    with pytest.raises(StorageFailed, match="vote in term 3 changes"):
        wal.write()


def test_reset_group_rejoins__only_its_new_entries_are_recovered() -> None:
    files = SimFiles(Random(1))
    wal = left(files)
    wal.append(1, entries(1, 5, term=4))  # same write, reusing the earlier indexes
    commit(wal)
    wal.append(1, entries(6, 40, term=4, size=300))
    wal.snapshot(1, 10, 4, 100, ABC)
    commit(wal)
    wal.reclaim()
    wal.close()
    _, groups = open_wal(files)
    assert groups[1] == GroupState(1, ABC, 3, "b", 10, 4, 100, entries(11, 40, term=4, size=300))


def test_crash_before_the_reset_is_durable__the_group_is_as_it_was() -> None:
    files = SimFiles(Random(1))
    wal = left(files)
    assert wal.durable_snapshot(1) == 20, "its snapshot is still needed"
    _, groups = open_wal(files.crash(Random(2)))
    assert groups[1].snapshot_index == 20
    assert groups[1].configuration == ABC
    commit(wal)
    assert wal.durable_snapshot(1) == 0
    _, groups = open_wal(files.crash(Random(2)))
    assert groups[1].configuration == NO_MEMBERS


def test_idle_group_is_reset__no_longer_pins_segments() -> None:
    files = SimFiles(Random(1))
    wal, _ = open_wal(files)
    wal.create_group(1, ABC)
    wal.append(1, [entry(1)])
    wal.create_group(2, ABC)
    wal.append(2, entries(1, 60, size=300))
    wal.snapshot(2, 60, 1, 1, ABC)
    commit(wal)
    assert wal.segments > 1
    assert wal.reclaim() == 0
    wal.reset_group(1, LEFT_AT)
    commit(wal)
    wal.reclaim()
    assert wal.segments == 1
    wal.close()
    _, groups = open_wal(files)
    assert (groups[1].configuration, groups[1].entries) == (NO_MEMBERS, [])
    assert groups[2].snapshot_index == 60


def test_format__stays_at_2_until_the_first_reset_and_at_3_from_then_on() -> None:
    files = SimFiles(Random(1))
    wal = left(files)
    before = formats(files)
    assert len(before) > 2
    assert set(before) == {2}
    commit(wal)
    assert formats(files) == [*before, 3]
    wal.close()
    wal, _ = open_wal(files)
    wal.append(2, entries(31, 60, term=3, size=300))
    commit(wal)
    after = formats(files)
    assert len(after) > len(before) + 1
    assert set(after[len(before) :]) == {3}


def test_release_without_resets__reports_a_newer_format(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files = SimFiles(Random(1))
    wal = left(files)
    monkeypatch.setattr(segments, "FORMATS_READ", (1, 2))
    _, groups = open_wal(files.crash(Random(2)))
    assert groups[1].term == 3, "up to here it may go back"
    commit(wal)
    wal.close()
    with pytest.raises(ConfigProblem, match="format 3, this version of DSS reads 2"):
        open_wal(files)
