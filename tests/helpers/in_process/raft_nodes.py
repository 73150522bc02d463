"""Runs several real Raft nodes in one process, with real TCP links and simulated disks."""

import asyncio
import random
from contextlib import asynccontextmanager
from itertools import count

from dss.base.levels import FEATURE_LEVEL
from dss.server.config.nodes import NodeSpec
from dss.server.consensus.host import Host
from dss.server.core.raft.messages import Configuration, Member
from dss.server.core.raft.settings import RaftSettings
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal
from dss.server.transport.handshake import Identity
from helpers.in_process.links import OpenLinks
from helpers.processes.free_ports import free_port
from helpers.waiting import run, until
from simulation.disk import SimFiles
from simulation.tally import Add, Tally

GROUP = 1
SETTINGS = RaftSettings(heartbeat_ms=20, election_min_ms=100, election_max_ms=300, lazy_ms=5)
_boots = count(1)


def specs(*names):
    return [NodeSpec(name, "127.0.0.1", free_port(), free_port()) for name in names]


def identity(
    name, *, cluster="test", incarnation="", secret=b"s" * 32, level=FEATURE_LEVEL, role=""
):
    incarnation, boot = incarnation or f"inc-{name}", f"boot-{next(_boots)}"
    return Identity(cluster, name, incarnation, boot, secret, feature_level=level, role=role)


def make_links(name, nodes, **options):
    me = next(node for node in nodes if node.id == name)
    return OpenLinks(identity(name, **options), me, "127.0.0.1", nodes)


class Sink:
    """Records every response to a proposal, so that tests can detect duplicates."""

    def __init__(self):
        self.responses = []
        self.flushed = 0

    def respond(self, request_id, status, body):
        self.responses.append((request_id, status, body))

    def flush(self):
        self.flushed = len(self.responses)

    @property
    def statuses(self):
        return {rid: status for rid, status, _ in self.responses}


class Process:
    """One test node: its peer links, Raft runtime, simulated disk and a minimal state machine."""

    def __init__(self, name, nodes, *, disk=None, level=FEATURE_LEVEL, role=""):
        self.name = name
        self.reasons = []
        self.machine = Tally()
        self.disk = disk or SimFiles(random.Random(1))
        self.links = make_links(name, nodes, level=level, role=role)
        wal, recovered = Wal.open(self.disk, segment_bytes=65_536)
        self.host = Host(
            node_id=name,
            incarnation=f"inc-{name}",
            wal=wal,
            recovered=recovered,
            snapshots=SnapshotStore(SimFiles(random.Random(2))),
            settings=SETTINGS,
            links=self.links,
            stop_node=self.reasons.append,
            feature_level=level,
        )

    async def start(self, configuration):
        await self.links.start()
        self.host.start()
        self.host.create_group(GROUP, configuration, self.machine)

    async def stop(self):
        await self.host.stop()
        await self.links.stop()

    def submit(self, sink, *idents):
        codec = self.machine.codec
        commands = [Add(ident) for ident in idents]
        items = b"".join(map(codec.encode_item, idents, commands, strict=False))
        self.host.submit(GROUP, idents, items, commands, sink)


class Trio:
    """Three in-process nodes that form one Raft group."""

    def __init__(self, members):
        self.members = members

    @property
    def leader(self):
        return next((m for m in self.members.values() if m.host.is_leader(GROUP)), None)

    @property
    def followers(self):
        return [m for m in self.members.values() if not m.host.is_leader(GROUP)]

    async def settled(self):
        """Wait until there is a leader that every member knows and is connected to."""
        await until(
            lambda: (
                self.leader is not None
                and all(
                    m.host.leader_of(GROUP) == self.leader.name
                    and (m is self.leader or m.links.peer(self.leader.name))
                    for m in self.members.values()
                )
            )
        )

    async def drop(self, member):
        """Stop a member without a leader transfer, as a crash would."""
        del self.members[member.name]
        member.host._stopped = True
        member.host._abandon()
        await member.stop()


@asynccontextmanager
async def trio(*, start=("n1", "n2", "n3")):
    nodes = specs("n1", "n2", "n3")
    configuration = Configuration(tuple(Member(n.id, f"inc-{n.id}") for n in nodes))
    members = {name: Process(name, nodes) for name in start}
    world = Trio(dict(members))
    try:
        for member in members.values():
            await member.start(configuration)
        yield world
    finally:
        await asyncio.gather(*(member.stop() for member in world.members.values()))


def run_with_hosts(scenario):
    """Run `scenario` against three in-process Raft nodes that have elected a leader."""

    async def within():
        async with trio() as world:
            await world.settled()
            await scenario(world)

    run(within())
