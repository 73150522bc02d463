"""With a SQLite that has the WAL-reset bug, no node writes while another one may checkpoint."""

import asyncio
import re
import sqlite3

import pytest
from sqlite_lab import Node, SqliteLab

from dss.base.slots import slot_of
from dss.server.backing_store.ports import Stored, StoreUnavailable
from dss.server.backing_store.sqlite.store import SqliteStore
from dss.server.backing_store.sqlite.write_lock import write_lock
from helpers.waiting import run, until

WRITING = re.compile(r"\s*(BEGIN IMMEDIATE|INSERT|UPDATE|DELETE|CREATE|PRAGMA wal_checkpoint)")


@pytest.fixture(autouse=True)
def affected_sqlite(monkeypatch):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 46, 1))


def is_locked(path):
    try:
        with write_lock(path, 0):
            return False
    except TimeoutError:
        return True


def test_each_write_and_its_commit__run_under_the_lock(tmp_path, monkeypatch):
    lab, connect = SqliteLab(tmp_path), sqlite3.connect
    locked = {}

    def traced_connect(*arguments, **options):
        is_writing = False

        def trace(statement):
            nonlocal is_writing
            is_writing = bool(WRITING.match(statement)) or (is_writing and statement == "COMMIT")
            if is_writing:
                locked[statement] = locked.get(statement, True) and is_locked(lab.file)

        database = connect(*arguments, **options)
        database.set_trace_callback(trace)
        return database

    monkeypatch.setattr(sqlite3, "connect", traced_connect)

    async def scenario():
        async with lab.node() as node:
            await node.set("key", b"value")
            await node.set("key", None)
            [holder] = node.store.mark_holders()
            marking = await holder.read()
            assert await holder.swap(marking, marking)
            slot = slot_of("expired")
            await node.store.write(slot, "expired", Stored(b"", node.versions[slot] + 1, "", 1))
            await until(lambda: any("WHERE key IN" in statement for statement in locked))

    run(scenario())
    assert "COMMIT" in locked
    assert [statement for statement, was_locked in locked.items() if not was_locked] == []


def test_lock_that_another_node_keeps__fails_a_write_without_effect(tmp_path):
    node = Node(SqliteStore(str(tmp_path / "memory.db"), "test", 1_000))

    async def scenario():
        await node.store.start()
        try:
            await node.acquire()
            await node.set("key", b"old")
            with write_lock(tmp_path / "memory.db", 30), pytest.raises(StoreUnavailable):
                await node.set("key", b"new")
            assert await node.get("key") == b"old"
        finally:
            await node.store.stop()

    run(scenario())


def test_two_nodes__take_turns_and_keep_all_writes(tmp_path):
    lab = SqliteLab(tmp_path)
    keys = [f"key-{number}" for number in range(100)]

    async def write(node, parity):
        own = [key for key in keys if slot_of(key) % 2 == parity]
        node.versions = await node.store.acquire_slots(f"n{parity}", 1, set(map(slot_of, own)))
        for key in own:
            await node.set(key, key.encode() * 10_000)  # These sizes cause checkpoints.

    async def scenario():
        async with lab.node("a", acquires=False) as first, lab.node("b", acquires=False) as second:
            await asyncio.gather(write(first, 0), write(second, 1))
            for key in keys:
                owner = second if slot_of(key) % 2 else first
                assert await owner.get(key) == key.encode() * 10_000

    run(scenario())
