"""A SQLite file that lacks an acknowledged write is refused, and no other file is."""

import shutil

import pytest
from sqlite_lab import SqliteLab

from dss.server.backing_store.ports import StoreUnavailable
from dss.server.backing_store.sqlite import last_write
from dss.server.backing_store.sqlite.last_write import RECORD_NAME
from helpers.waiting import run, until


@pytest.fixture
def lab(tmp_path):
    return SqliteLab(tmp_path)


def refused():
    return pytest.raises(StoreUnavailable, match=r"latest file back.*dss store adopt older")


async def make_history(lab, older="stopped", latest="stopped", last_value=b"new"):
    """Save the copies `older` and `latest`, each of a running or a stopped node."""
    for label, state, value in (("older", older, b"old"), ("latest", latest, last_value)):
        async with lab.node() as node:
            await node.set("key", value)
            if state == "running":
                lab.save(label)
        if state == "stopped":
            lab.save(label)
    lab.put_back("latest")


async def accept(lab, name="cache-1"):
    async with lab.node(name, acquires=False) as node:
        node.store.tenancy.accepts_older = True
        await node.store.slot_owner(0)


@pytest.mark.parametrize("older", ["stopped", "running"])
@pytest.mark.parametrize("latest", ["stopped", "running"])
@pytest.mark.parametrize("value", [b"new", None])
def test_older_file__is_refused_until_the_latest_is_back(lab, older, latest, value):
    async def main():
        await make_history(lab, older, latest, value)
        lab.put_back("older", "store")
        for _ in range(2):
            with refused():
                await lab.read()
        lab.put_back("latest", "store")
        assert await lab.read() == value

    run(main())


def test_database_is_moved_without_its_wal_file_after_a_crash__is_refused_until_that_follows(lab):
    async def main():
        await make_history(lab, latest="running")
        lab.file.with_name("memory.db-wal").unlink()
        with refused():
            await lab.read()
        lab.put_back("latest", "store/memory.db-wal")
        assert await lab.read() == b"new"

    run(main())


@pytest.mark.parametrize("is_accepted", [False, True])
def test_older_database_beside_the_latest_wal_file__the_two_are_never_mixed(lab, is_accepted):
    async def main():
        await lab.write(b"old")
        lab.save("older")
        await lab.write(b"new")
        async with lab.node() as node:
            await node.set("other", b"in the -wal file")
            lab.save("latest")
        lab.put_back("latest")
        lab.put_back("older", "store/memory.db")
        with refused():
            await lab.read()
        if is_accepted:
            await accept(lab)
        else:
            lab.put_back("latest", "store/memory.db")
        async with lab.node() as node:
            found = await node.get("key"), await node.get("other")
        assert found == ((b"old", None) if is_accepted else (b"new", b"in the -wal file"))

    run(main())


def test_older_file_is_accepted_on_one_node__all_nodes_use_it_and_a_later_mistake_is_noticed(lab):
    async def main():
        await make_history(lab)
        await lab.write(b"newest", "cache-2")
        lab.put_back("older", "store")
        await accept(lab)
        assert [await lab.read(name) for name in ("cache-2", "cache-1")] == [b"old", b"old"]
        lab.save("accepted")
        await lab.write(b"afterwards")
        lab.put_back("accepted", "store")
        with refused():
            await lab.read()

    run(main())


def test_node_without_a_record_starts_first__it_stops_when_the_other_node_notices(lab):
    async def main():
        await make_history(lab)
        lab.put_back("older", "store")
        await lab.read("cache-2")
        async with lab.node("cache-2") as first:
            await first.set("key", b"written to the older file")
            with refused():
                await lab.read("cache-1")
            with refused():
                await first.acquire()
            assert first.store.tenancy.losses == 1
        lab.put_back("latest", "store")
        assert [await lab.read(name) for name in ("cache-2", "cache-1")] == [b"new", b"new"]

    run(main())


@pytest.mark.parametrize("state", ["stopped", "running"])
@pytest.mark.parametrize(
    ("label", "part", "value"),
    [("latest", "", b"new"), ("older", "", b"old"), ("older", "cache-1", b"new")],
    ids=["restart", "copy of everything", "record lost in a power loss"],
)
def test_file_is_not_behind_the_record__starts(lab, state, label, part, value):
    async def main():
        await make_history(lab, state, state)
        lab.put_back(label, part)
        assert await lab.read() == value

    run(main())


@pytest.mark.parametrize("content", [b"", b"\xff" * 20, b"\x7f" * 52])
def test_record_is_torn__starts(lab, content):
    run(lab.write(b"kept"))
    (lab.data / "cache-1" / RECORD_NAME).write_bytes(content)
    assert run(lab.read()) == b"kept"


@pytest.mark.parametrize("is_deleted", [False, True])
def test_node_without_records_runs_in_between__starts(lab, is_deleted):
    async def main():
        await lab.write(b"first")
        if is_deleted:
            shutil.rmtree(lab.file.parent)
        await lab.write(b"second", name="")
        assert await lab.read() == b"second"

    run(main())


def test_file_is_missing_for_a_while__both_the_empty_and_the_returned_file_start(lab):
    async def main():
        await make_history(lab)
        shutil.rmtree(lab.file.parent)
        assert await lab.read() is None
        await lab.write(b"meanwhile")
        lab.put_back("latest", "store")
        assert await lab.read() == b"new"

    run(main())


def test_node_only_reads__its_directory_stays_empty(lab):
    assert run(lab.read()) is None
    assert not list((lab.data / "cache-1").iterdir())


def test_latest_file_is_put_back_under_a_refusing_node__a_later_crash_raises_no_alarm(lab):
    async def main():
        await make_history(lab, latest="running")
        lab.put_back("older", "store")
        async with lab.node(acquires=False) as node:
            with refused():
                await node.acquire()
            lab.put_back("latest", "store")
            await node.acquire()
            lab.save("crash")
        lab.put_back("crash")
        assert await lab.read() == b"new"

    run(main())


@pytest.mark.parametrize("state", ["stopped", "idle"])
def test_last_write_of_a_busy_node__is_recorded_later(lab, state, monkeypatch):
    monkeypatch.setattr(last_write, "RECORD_INTERVAL_S", 3600)
    record = lab.data / "cache-1" / RECORD_NAME

    async def main():
        async with lab.node() as node:
            await node.set("key", b"old")
            lab.save("older")
            first = record.read_bytes()
            await node.set("key", b"new")
            if state == "idle":
                await until(lambda: record.read_bytes() != first)
        lab.put_back("older", "store")
        with refused():
            await lab.read()

    run(main())
