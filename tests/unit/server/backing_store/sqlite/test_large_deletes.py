"""Deleting from the SQLite store needs little time and disk space, whatever the values' size."""

import asyncio

from dss.base.limits import MIB
from dss.server.backing_store.ports import Stored
from dss.server.backing_store.sqlite.store import SqliteStore
from helpers.waiting import run


def test_deleting_large_values__does_not_rewrite_their_pages(tmp_path):
    keys = [str(number) for number in range(16)]

    async def main():
        store = SqliteStore(str(tmp_path / "memory.db"), "test")
        await store.start()
        try:
            version = (await store.acquire_slots("me", 1, [0]))[0]
            for number, key in enumerate(keys, 1):
                await store.write(0, key, Stored(b"x" * MIB, version + number, "", 0))
            log = tmp_path / "memory.db-wal"
            before = log.stat().st_size
            numbered = enumerate(keys, version + len(keys) + 1)
            await asyncio.gather(*(store.delete(0, key, newer) for newer, key in numbered))
            assert log.stat().st_size - before < MIB
            assert [await store.read(0, key) for key in keys] == [None] * len(keys)
        finally:
            await store.stop()

    run(main())
