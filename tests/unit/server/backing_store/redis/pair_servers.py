"""Two real Redis servers, with the stores of cache nodes and an in-memory record of their roles."""

import asyncio
import shutil
import subprocess
from contextlib import asynccontextmanager, suppress

import redis

from dss.base.errors import Unavailable
from dss.server.backing_store import open_store
from dss.server.backing_store.ports import Stored, StoreUnavailable, StoreUnknown
from dss.server.core.metadata.commands import SwapStoreRoles
from dss.server.core.metadata.machine import MetaMachine
from helpers.controlled_clock import external_server
from helpers.processes.backing_stores import server_program
from helpers.processes.free_ports import free_port
from helpers.waiting import until

SINGLE = ("--appendonly", "yes", "--appendfsync", "always", "--save", "", "--requirepass", "pw")
PAIRED = (*SINGLE, "--min-replicas-to-write", "1")


class Server:
    def __init__(self, folder):
        self.folder, self.port, self.process = folder, free_port(), None
        self.name = f"127.0.0.1:{self.port}"
        self.client = redis.Redis("127.0.0.1", self.port, password="pw", protocol=2)

    def start(self, settings=PAIRED):
        self.folder.mkdir(exist_ok=True)
        place = ("--port", str(self.port), "--bind", "127.0.0.1", "--dir", str(self.folder))
        self.process = subprocess.Popen([server_program(), *place, "--logfile", "log", *settings])

    def kill(self, *, lose_disk=False):
        self.client.connection_pool.disconnect()
        if self.process is not None:
            self.process.kill()
            self.process.wait()
        if lose_disk:
            shutil.rmtree(self.folder)


class Record:
    """One node's access to the metadata. Its successful swaps return only while `runs` is set."""

    problem = ""

    def __init__(self, lab):
        self.lab, self.known, self.runs = lab, None, asyncio.Event()
        self.runs.set()

    def refresh(self):
        self.known = self.lab.roles

    async def read(self):
        return self.lab.roles

    async def swap(self, roles):
        if not self.lab.has_quorum:
            raise Unavailable("no quorum")
        self.lab.meta.apply(1, 0, [SwapStoreRoles(roles)])
        self.refresh()
        won = self.known == roles
        await self.runs.wait()
        return won


class Lab:
    def __init__(self, folder):
        self.servers = [Server(folder / name) for name in "ab"]
        self.url = f"redis+pair://:pw@{','.join(server.name for server in self.servers)}/0"
        self.meta, self.has_quorum = MetaMachine(), True
        self.stores, self.records, self.version = [], [], 0

    @property
    def roles(self):
        return self.meta.store_roles

    async def add_node(self, url=None):
        self.records.append(Record(self))
        self.stores.append(open_store(url or self.url, "test", self.records[-1]))
        await self.stores[-1].start()
        return self.stores[-1]

    def status(self):
        return self.stores[0].pair.status()

    async def replicated(self):
        """Wait until both running processes have their roles. Return (primary, standby)."""

        def found():
            primary, standby = sorted(self.servers, key=lambda one: one.name != self.roles.primary)
            if sorted(one.role for one in self.status().servers) == ["primary", "standby"]:
                with suppress(redis.ConnectionError):
                    info = standby.client.info()
                    if info["run_id"] == self.roles.standby and info["master_link_status"] == "up":
                        return primary, standby
            return None

        return await until(found)

    async def write(self, key, value=b"v"):
        if not self.version:
            self.version = (await retry(lambda: self.stores[0].acquire_slots("me", 1, [0])))[0]
        await retry(lambda: self.write_once(key, value))

    def write_once(self, key, value=b"v"):
        self.version += 1
        if value is None:
            return self.stores[0].delete(0, key, self.version)
        return self.stores[0].write(0, key, Stored(value, self.version, "", 0))

    async def read(self, key):
        found = await retry(lambda: self.stores[0].read(0, key))
        return found and found.value


async def retry(operation):
    while True:
        with suppress(StoreUnavailable, StoreUnknown):
            return await operation()
        await asyncio.sleep(0.02)


@asynccontextmanager
async def pair_lab(folder, nodes=2, settings=(PAIRED, PAIRED)):
    lab = Lab(folder)
    with external_server():
        try:
            for server, own in zip(lab.servers, settings, strict=False):
                server.start(own)
            for _ in range(nodes):
                await lab.add_node()
            yield lab
        finally:
            for server in lab.servers:
                server.kill()
            for store in lab.stores:
                await store.stop()
