"""Cache nodes on one SQLite file, whose files a test can copy and put back."""

import shutil
import sqlite3
from contextlib import asynccontextmanager, closing

from dss.base.slots import SLOTS, slot_of
from dss.server.backing_store.ports import Stored
from dss.server.backing_store.sqlite.store import SqliteStore


class Node:
    def __init__(self, store):
        self.store, self.versions = store, {}

    async def acquire(self):
        self.versions = await self.store.acquire_slots(f"node-{id(self)}", 1, range(SLOTS))

    async def set(self, key, value):
        """Write a value, or delete the key if `value` is None."""
        slot = slot_of(key)
        self.versions[slot] += 1
        if value is None:
            await self.store.delete(slot, key, self.versions[slot])
        else:
            await self.store.write(slot, key, Stored(value, self.versions[slot], "", 0))

    async def get(self, key):
        stored = await self.store.read(slot_of(key), key)
        return stored and stored.value


class SqliteLab:
    def __init__(self, folder):
        self.folder, self.data = folder, folder / "data"
        self.file = self.data / "store/memory.db"

    @asynccontextmanager
    async def node(self, name="cache-1", *, acquires=True):
        """Run a node. Without a name, it keeps no record, as a node of 0.3.0 does."""
        directory = self.data / name if name else None
        if directory:
            directory.mkdir(parents=True, exist_ok=True)
        node = Node(SqliteStore(str(self.file), "test", 30_000, data_dir=directory))
        await node.store.start()
        try:
            if acquires:
                await node.acquire()
            yield node
        finally:
            await node.store.stop()

    async def write(self, value, name="cache-1"):
        async with self.node(name) as node:
            await node.set("key", value)

    async def read(self, name="cache-1"):
        async with self.node(name) as node:
            return await node.get("key")

    def save(self, label):
        """Copy all files. While an idle node runs, the copy is what a crash would leave."""
        shutil.copytree(self.data, self.folder / label)

    def put_back(self, label, part=""):
        source, target = self.folder / label / part, self.data / part
        if source.is_dir():
            shutil.rmtree(target)
            shutil.copytree(source, target)
        else:
            shutil.copy(source, target)

    def checkpoint(self, mode="TRUNCATE"):
        with closing(sqlite3.connect(self.file)) as database:
            assert database.execute(f"PRAGMA wal_checkpoint({mode})").fetchone()[0] == 0
