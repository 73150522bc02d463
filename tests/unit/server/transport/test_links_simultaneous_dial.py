"""When two nodes dial each other at once, exactly one link results in every interleaving."""

import asyncio
from itertools import combinations

import pytest

from dss.server.transport import link as link_module
from dss.server.transport.link import Link
from helpers.in_process.raft_nodes import make_links, specs
from helpers.waiting import until

STEPS = 4
"""The steps of one connection: connect, then the delivery of Hello, Welcome and Proof."""
ORDERS = [
    "".join("b" if step in places else "a" for step in range(2 * STEPS))
    for places in combinations(range(2 * STEPS), STEPS)
]
"""Every interleaving of the two connections' steps. A letter names the dialer that goes next."""


class Wire:
    """An in-memory connection that delivers one write each time the test calls `step`."""

    def __init__(self, dialer, acceptor):
        self.near, self.far = Link(dialer, acceptor.identity.node_id), acceptor._new_incoming_link()
        self.due = [self.connect]

    def connect(self):
        self.far.connection_made(End(self, self.far, self.near))
        self.near.connection_made(End(self, self.near, self.far))

    def step(self):
        if self.due:
            self.due.pop(0)()


class End:
    def __init__(self, wire, here, there):
        self.wire, self.here, self.there = wire, here, there

    def write(self, data):
        self.wire.due.append(lambda: self.there.data_received(data))

    def abort(self):
        asyncio.get_running_loop().call_soon(self.here.connection_lost, None)
        self.wire.due.append(lambda: self.there.connection_lost(None))

    close = abort

    def is_closing(self):
        return False

    def get_write_buffer_size(self):
        return 0

    def get_extra_info(self, name):
        return None

    def set_write_buffer_limits(self, high):
        pass


def two_nodes():
    nodes = specs("a", "b")
    return make_links("a", nodes), make_links("b", nodes)


async def deliver(wires, done):
    while any(wire.due for wire in wires) or not done():
        for wire in wires:
            wire.step()
        await asyncio.sleep(0)


@pytest.fixture(autouse=True)
def _poll_every_loop_iteration(monkeypatch):
    monkeypatch.setattr(link_module, "TIE_BREAK_POLL_S", 0)


@pytest.mark.parametrize("iterations", [0, 25], ids=["quick", "slow"])
@pytest.mark.parametrize("order", ORDERS)
def test_both_dial__one_connection_and_no_link_is_replaced(order, iterations):
    async def scenario():
        a, b = two_nodes()
        events = []
        for links in (a, b):
            links.on_link(lambda node_id, up, reason: events.append((node_id, up)))
        wires = {"a": Wire(a, b), "b": Wire(b, a)}
        for dialer in order:
            wires[dialer].step()
            for _ in range(iterations):
                await asyncio.sleep(0)
        await deliver(
            wires.values(), lambda: all(w.near.established.done() for w in wires.values())
        )
        assert sorted(events) == [("a", True), ("b", True)]
        assert {a.up["b"], b.up["a"]} in [{wire.near, wire.far} for wire in wires.values()]
        await asyncio.sleep(0)
        assert len(a.connections) == len(b.connections) == 1

    asyncio.run(asyncio.wait_for(scenario(), 60))


@pytest.mark.parametrize("lesser", [True, False])
def test_impostor_claims_the_peers_id_and_stalls__link_is_still_established(lesser):
    async def scenario():
        me, other = two_nodes() if lesser else reversed(two_nodes())
        name = other.identity.node_id
        impostor = Wire(make_links(name, specs("a", "b"), secret=b"x" * 32), me)
        impostor.step()
        impostor.step()
        assert me.awaits_proof(name)
        await deliver([Wire(me, other)], lambda: me.peer(name))
        await until(lambda: other.peer(me.identity.node_id))
        assert me.awaits_proof(name), "the link did not wait for the stranger's time-out"

    asyncio.run(asyncio.wait_for(scenario(), 60))


@pytest.mark.parametrize("restarted", [True, False])
def test_peer_dropped_the_link_unnoticed__its_new_connection_replaces_it(restarted):
    """If the peer restarted or has sent a frame on the old link, no Proof can be in flight."""

    async def scenario():
        a, b = two_nodes()
        old = Wire(a, b)
        await deliver([old], lambda: b.peer("a"))
        if restarted:
            b.reconnect_as("another boot")
        else:
            b.cast("a", "word", b"")
            await deliver([old], lambda: a.frames_from("b"))
            old.far.close("broken for a test")
        await until(lambda: not b.peer("a"))
        new = Wire(b, a)
        await deliver([new], new.near.established.done)
        assert (a.up["b"], b.up["a"]) == (new.far, new.near)

    asyncio.run(asyncio.wait_for(scenario(), 60))


@pytest.mark.parametrize("steps", range(STEPS))
@pytest.mark.parametrize("restarts", ["dialer", "acceptor"])
def test_boot_id_changes_during_a_handshake__no_link_keeps_the_old_one(restarts, steps):
    async def scenario():
        a, b = two_nodes()
        wire = Wire(a, b)
        for _ in range(steps):
            wire.step()
        node, other = (a, b) if restarts == "dialer" else (b, a)
        node.reconnect_as("new boot")
        await deliver([wire], wire.near.established.done)
        name = node.identity.node_id
        if other.peer(name) is None:
            await deliver([Wire(a, b)], lambda: other.peer(name))
        assert other.peer(name).boot_id == "new boot"

    asyncio.run(asyncio.wait_for(scenario(), 60))


@pytest.mark.parametrize("size", [1, 3, 7, 1_000])
def test_frames_arrive_in_pieces__handshake_and_messages_are_complete(size, monkeypatch):
    def write_in_pieces(end, data):
        for start in range(0, len(data), size):
            write(end, data[start : start + size])

    async def scenario():
        a, b = two_nodes()
        received, bodies, wire = [], [b"x" * 3_000, b"", b"y" * 100], Wire(a, b)
        b.on_cast("note", lambda peer, body: received.append(body))
        await deliver([wire], wire.near.established.done)
        for body in bodies:
            a.cast("b", "note", body)
            a.flush()
            await deliver([wire], lambda: True)
            assert received.pop() == body

    write = End.write
    monkeypatch.setattr(End, "write", write_in_pieces)
    asyncio.run(asyncio.wait_for(scenario(), 60))
