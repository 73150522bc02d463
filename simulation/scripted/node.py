"""A simulated node with the real links, heartbeats, forwarding and leadership transfers."""

import asyncio
from typing import TYPE_CHECKING, Final, cast

from dss.base.limits import MIB
from dss.base.tasks import TaskSet
from dss.server.common.internal_limits import DISK_CHECK_MS, PEER_SILENCE_MS
from dss.server.consensus.bridge import BridgeMonitor
from dss.server.consensus.disk_monitor import DiskMonitor
from dss.server.consensus.forward_messages import PeerSink
from dss.server.consensus.forwarder import Forwarder
from dss.server.consensus.graceful_shutdown import GracefulShutdown
from dss.server.consensus.group_views import GroupViews
from dss.server.consensus.handover import HandoverMonitor
from dss.server.consensus.host import Host
from dss.server.core.raft.messages import GroupMessage
from dss.server.engine.engine import Engine
from dss.server.engine.group import Proposal
from dss.server.storage.disk_meter import DiskMeter
from dss.server.transport.heartbeats import Heartbeats
from dss.server.transport.wire import PAYLOADS
from simulation.moving.loop import SimLoop, loop_of
from simulation.scripted.links import SimLinks
from simulation.scripted.probes import Probe
from simulation.simnode import SimNode

if TYPE_CHECKING:
    from simulation.scripted.faults import Faults


DISK_BYTES: Final = 4 * MIB


class SimMeter:
    """The `DiskMeter` of a disk that may be full, but is never slow."""

    def __init__(self, node: SimNode) -> None:
        self._node = node

    @property
    def space(self) -> tuple[int, int]:
        free = min(files.space()[1] for files in (self._node.wal_files, self._node.snapshot_files))
        return DISK_BYTES, min(DISK_BYTES, max(0, free))

    def sync_ms(self) -> tuple[int, int]:
        return 0, 0

    def running_ms(self) -> int:
        return 0

    age_ms = running_ms


class SimHost(GroupViews):
    """The part of `Host` that the forwarder, the monitors and the graceful shutdown use."""

    stopped = False

    def __init__(self, engine: Engine, links: SimLinks) -> None:
        self.engine, self.links, self.loop = engine, links, links.loop
        self.node_id, self.settings = engine.node_id, engine.settings
        host = cast(Host, self)
        self.forwarder = Forwarder(host, links, hold_ms=self.settings.election_max_ms)
        self.shutdown = GracefulShutdown(host, links)
        links.on_raft(lambda peer, batch: engine.receive(peer.node_id, peer.incarnation, batch))
        links.on_link(lambda node_id, up, _reason: engine.link_changed(node_id, up))
        self._node = links.node
        self._heartbeats = Heartbeats(links, PEER_SILENCE_MS, list, lambda: None, lambda: 0)

    def now_ms(self) -> int:
        return self._node.now_ms()

    async def run_monitors(self) -> None:
        host, node = cast(Host, self), self._node
        disk = DiskMonitor(
            host, cast(DiskMeter, SimMeter(node)), self._heartbeats, on_refusing=lambda _: None
        )
        if node.sim.plan.has_queues:
            disk.bypass = lambda _groups, _nodes: None
        handover = HandoverMonitor(host, disk, self._heartbeats)
        await self._heartbeats.start()
        await BridgeMonitor(host, handover.can_lead).start()
        while True:  # The monitors' own loops read real clocks.
            disk._check()
            handover._check()
            await asyncio.sleep(DISK_CHECK_MS / 1_000)


class LinkedNode(SimNode):
    loop: SimLoop
    links: SimLinks
    host: SimHost

    @property
    def faults(self) -> Faults:
        return cast("Faults", self.sim.chaos)

    def open_groups(self, engine: Engine) -> None:
        self.connect(engine)
        super().open_groups(engine)

    def connect(self, engine: Engine) -> None:
        """Create the event loop and the transport of a new process."""

        def assemble() -> None:
            self.links = SimLinks(self)
            self.host = SimHost(engine, self.links)
            TaskSet().spawn(self.host.run_monitors())

        self.loop = loop_of(self)
        self.loop.run(assemble)

    def crash(self, *, power: bool = True) -> None:
        if self.engine is not None:
            self.links.abort(notify=not power)
        super().crash(power=power)

    def transmit(self, peer: str, message: GroupMessage) -> None:
        self.links.buffer(peer, message)

    def flush(self) -> None:
        self.links.flush()

    def payloads_stalled_ms(self, peer: str) -> float:
        return 1_000 * self.links.stalled_s(peer, PAYLOADS)

    def refused(self, group: int, proposal: Proposal, code: str, leader: str | None) -> None:
        """Forward only the probes. The clients of the workloads find the leader themselves."""
        start = 0
        for count, sink in proposal.sinks:
            span, start = slice(start, start + count), start + count
            part = Proposal(proposal.rids[span], [(count, sink)], proposal.commands[span], [], 0)
            if isinstance(sink, Probe | PeerSink):
                self.host.forwarder.refused(group, part, code, leader)
            else:
                super().refused(group, part, code, leader)

    def role_changed(
        self, group: int, role: str, term: int, leader: str | None, reason: str
    ) -> None:
        super().role_changed(group, role, term, leader, reason)
        self.host.forwarder.role_changed(group, leader)

    def applied(self, group: int) -> None:
        super().applied(group)
        assert self.engine is not None
        self.faults.record_applied(self.engine.groups[group])
