"""Crashes the WAL at every point, and checks that recovery keeps exactly the valid synced data."""

from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from wal_model import SEGMENT_BYTES, Writer, plain, simulate

from dss.base.errors import CorruptData, StorageFailed
from dss.server.core.raft.messages import Entry
from dss.server.storage.files import File
from dss.server.storage.recovery import _Replay
from dss.server.storage.segments import SparePool, segment_name
from dss.server.storage.wal import Wal
from simulation.disk import SimCrash, SimFiles
from simulation.zoo.consensus import restart_trusts_the_page_cache

SEEDS = 80
IMAGES_MIN = 2_000


@pytest.mark.slow
@pytest.mark.smoke
def test_random_crashes__recover_a_prefix_that_holds_all_that_was_synced() -> None:
    images = [0]
    for seed in range(SEEDS):
        simulate(seed, 60, images)
    assert images[0] >= IMAGES_MIN


@pytest.mark.sim
def test_random_crashes__in_large_numbers() -> None:
    images = [0]
    for seed in range(1_000, 3_500):
        simulate(seed, 60, images)
    assert images[0] >= 100_000


def run_fixed_sequence(files: SimFiles) -> Writer:
    """Run a fixed sequence of calls that rolls, reclaims, recycles and preallocates segments."""
    rng = Random(11)
    writer = Writer(files, rng)
    writer_steps(writer)
    return writer


def writer_steps(writer: Writer) -> None:
    for step in range(1, 151):
        writer.step()
        if step % 40 == 0:
            writer.tidy()


@pytest.mark.slow
@pytest.mark.smoke
def test_crash_in_every_operation__recovers() -> None:
    files = SimFiles(Random(0))
    writer = run_fixed_sequence(files)
    assert writer.wal._number >= 5
    assert writer.freed >= 3
    for operation in range(1, files.ops + 1):
        files = SimFiles(Random(operation))
        rng = Random(11)
        files.crash_at = operation
        try:
            writer = Writer(files, rng)
        except SimCrash:
            again = Writer(files.crash(Random(operation)), Random(1))
            writer_steps(again)
            continue
        with pytest.raises(SimCrash):
            writer_steps(writer)
        for seed in range(4):
            survivor = files.crash(Random(seed)) if seed else files.kill()
            reborn = Writer.__new__(Writer)
            reborn.__dict__ = {**writer.__dict__, "rng": Random(seed)}
            reborn.attach(survivor)
            for late in range(8):  # recovered data must survive every later crash
                _, found = Wal.open(survivor.crash(Random(late)), segment_bytes=SEGMENT_BYTES)
                assert plain(found) == reborn.history[0]
            for _ in range(10):
                reborn.step()
            reborn.attach(survivor.crash(Random(seed)))


def disk_error_in_every_operation() -> None:
    """Fail each disk operation in turn, and check that the recovered state is itself durable."""
    files = SimFiles(Random(0))
    run_fixed_sequence(files)
    for operation in range(20, files.ops + 1):
        files = SimFiles(Random(operation))
        writer = Writer(files, Random(11))
        files.fail_at = operation
        try:
            writer_steps(writer)
        except StorageFailed:
            with pytest.raises(StorageFailed):
                writer.wal.write()
        else:
            assert writer.wal.prepare_error or files.ops >= operation, "only prepare may go on"
        for seed in range(4):
            survivor = files.crash(Random(seed)) if seed % 2 else files.kill()
            reborn = Writer.__new__(Writer)
            reborn.__dict__ = dict(writer.__dict__)
            reborn.attach(survivor)
            for late in range(2):
                _, found = Wal.open(survivor.crash(Random(late)), segment_bytes=SEGMENT_BYTES)
                assert plain(found) == reborn.history[0]


@pytest.mark.slow
@pytest.mark.smoke
def test_disk_error_in_every_operation__stops_the_node_and_loses_nothing_synced() -> None:
    disk_error_in_every_operation()


def test_restart_that_trusts_the_page_cache__is_found() -> None:
    with restart_trusts_the_page_cache(), pytest.raises((AssertionError, CorruptData)):
        disk_error_in_every_operation()


def run_seeds(seeds: int) -> None:
    for seed in range(seeds):
        simulate(seed, 60, [0])


def lying_sync(wal: Wal) -> None:
    wal._unsynced = False


def keep_overwritten_entries(
    replay: _Replay, group: int, entries: list[Entry], number: int
) -> None:
    replay.logs[group].append(entries, number)
    replay.entries[group].extend(entries)


def roll_without_directory_sync(spares: SparePool, name: str, number: int, content: bytes) -> File:
    file = spares._files.open(name, create=False)
    file.pwrite(content, 0)
    file.datasync()
    spares._files.rename(name, segment_name(number))
    return file


@pytest.mark.parametrize(
    ("owner", "method", "bug"),
    [
        (Wal, "sync", lying_sync),
        (_Replay, "_append", keep_overwritten_entries),
        (SparePool, "activate", roll_without_directory_sync),
    ],
)
def test_planted_bug__is_found(
    monkeypatch: pytest.MonkeyPatch, owner: type, method: str, bug: Callable[..., Any]
) -> None:
    monkeypatch.setattr(owner, method, bug)
    with pytest.raises((AssertionError, CorruptData)):
        run_seeds(20)
