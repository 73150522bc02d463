"""Forwarding to the leader: each request gets exactly one response, whatever fails."""

import asyncio

import msgspec
import pytest

from dss.base import limits
from dss.base.errors import NoQuorum, RemoteError
from dss.server.consensus import forward_messages
from dss.server.consensus import forwarder as forwarder_module
from dss.server.consensus.forward_messages import Forward, ForwardResponse
from dss.server.consensus.forwarder import FORWARD_HOPS_MAX, Forwarder
from dss.server.core.machine import Wake, join_items
from dss.server.engine.group import NULL_SINK, Proposal
from dss.server.engine.waits import UNMATCHED_WAKES_MAX, Waits
from dss.server.transport.ports import Peer
from helpers.in_process.raft_nodes import Sink
from helpers.waiting import run, until
from simulation.tally import Add, Tally

GROUP = 1
HOLD_MS = 60
CODEC = Tally().codec
encode = msgspec.msgpack.encode


class FakeLinks:
    def __init__(self):
        self.peers = {}
        self.casts = []
        self.cast_handlers = {}
        self.listeners = []
        self.frames = {}
        self.unsent = 0
        self.echoes = []
        self.one_way = False

    def on_call(self, method, handler):
        assert method == "link.echo"

    def call(self, node_id, method, body, timeout_ms):
        assert method == "link.echo"
        self.echoes.append(asyncio.get_running_loop().create_future())
        if not self.one_way:
            self.echoes[-1].set_result(b"")
        return self.echoes[-1]

    def frames_from(self, node_id):
        # Traffic from the peer keeps arriving.
        self.frames[node_id] = self.frames.get(node_id, 0) + 1
        return self.frames[node_id]

    def stalled_s(self, node_id, stream):
        return float("inf")

    def unsent_bytes(self, node_id):
        return self.unsent

    def on_cast(self, method, handler):
        self.cast_handlers[method] = handler

    def on_link(self, listener):
        self.listeners.append(listener)

    def peer(self, node_id):
        return self.peers.get(node_id)

    def cast(self, node_id, method, body):
        self.casts.append((node_id, method, body))

    def up(self, node_id, boot="boot"):
        self.peers[node_id] = Peer(node_id, f"inc-{node_id}", boot)
        for listener in self.listeners:
            listener(node_id, True, "")

    def down(self, node_id):
        self.peers.pop(node_id)
        for listener in self.listeners:
            listener(node_id, False, "cut")

    def forwards(self):
        return [
            (node, msgspec.msgpack.decode(body, type=Forward))
            for node, method, body in self.casts
            if method == "raft.forward"
        ]

    def responses(self):
        return [
            (node, msgspec.msgpack.decode(body, type=ForwardResponse))
            for node, method, body in self.casts
            if method == "raft.answers"
        ]


class FakeHost:
    node_id = "me"

    def __init__(self):
        self.loop = asyncio.get_running_loop()
        self.leader = None
        self.transferring = False
        self.proposed = []
        self.engine = self
        self.waits = Waits()

    def is_leader(self, group):
        return self.leader == self.node_id

    def is_transferring(self, group):
        return self.transferring

    def leader_of(self, group):
        return self.leader

    def propose(self, group, rids, items, commands, sink):
        self.proposed.append((list(rids), items, list(commands), sink))

    def adopt_wait(self, group, place, sink, rid):
        self.waits.adopt(place, sink, rid)

    def remove_wait(self, group, place):
        return self.waits.remove(place)

    def machine(self, group):
        return {GROUP: Tally()}[group]

    def no_quorum(self, group):
        return NoQuorum("no leader")

    def now_ms(self):
        return int(self.loop.time() * 1000)


class World:
    def __init__(self):
        self.host, self.links, self.sink = FakeHost(), FakeLinks(), Sink()
        self.forwarder = Forwarder(self.host, self.links, hold_ms=HOLD_MS)

    def submit(self, *rids, hops=0, sink=None):
        commands = [Add(rid) for rid in rids]
        items = b"".join(map(CODEC.encode_item, rids, commands, strict=False))
        self.forwarder.submit(GROUP, rids, items, commands, sink or self.sink, hops)

    def forwarded(self, *rids):
        """Submit requests while `l` is the leader, and return the resulting Forward message."""
        self.links.up("l")
        self.leads("l")
        self.submit(*rids)
        [(_, forward)] = self.links.forwards()
        return forward

    async def forward_one_way(self, *rids):
        """Forward requests over a one-way link to the leader `l`, and wait until they fail."""
        self.links.one_way = True
        self.forwarded(*rids)
        await until(lambda: self.sink.responses)

    def leads(self, node_id):
        self.host.leader = node_id
        self.forwarder.role_changed(GROUP, node_id)

    def respond(self, node_id, forward_id, *responses, boot="boot", blocked=()):
        peer = Peer(node_id, f"inc-{node_id}", boot)
        body = ForwardResponse(forward_id, list(responses), list(blocked))
        self.links.cast_handlers["raft.answers"](peer, encode(body))

    def woken(self, index, position, status=200, body="woken"):
        """Simulate this node applying the entry that wakes a blocked request."""
        waiting = self.host.waits.resolve(Wake(index, position, status, body))
        if waiting is not None:
            sink, rid = waiting
            sink.respond(rid, status, body)
            sink.flush()

    def forwarded_here(self, *rids, hops=1, group=GROUP, forward_id=5, boot="boot"):
        payload = join_items(len(rids), [CODEC.encode_item(rid, Add(rid)) for rid in rids])
        peer = Peer("sender", "inc-sender", boot)
        self.links.cast_handlers["raft.forward"](
            peer, encode(Forward(forward_id, group, hops, payload))
        )


def run_with_world(scenario):
    async def within():
        await scenario(World())

    run(within())


def test_leader_is_here__proposed_at_once():
    async def scenario(world):
        world.host.leader = "me"
        world.submit(1, 2)
        assert world.host.proposed[0][0] == [1, 2]
        assert not world.forwarder.groups_in_flight()

    run_with_world(scenario)


def test_remote_leader__each_id_gets_one_response_and_nothing_is_kept():
    async def scenario(world):
        world.links.up("l")
        world.leads("l")
        world.submit(1, 2, 3)
        [(node, forward)] = world.links.forwards()
        assert (node, forward.hops) == ("l", 1)
        assert [rid for rid, _, _ in CODEC.split(forward.payload)] == [1, 2, 3]
        world.respond("l", forward.forward_id, (2, 200, "b"))
        world.respond("l", forward.forward_id, (2, 200, "again"), (1, 200, "a"), (9, 200, "?"))
        world.respond("other", forward.forward_id, (3, 200, "not from the leader"))
        world.respond("l", forward.forward_id, (3, 409, "c"))
        world.respond("l", forward.forward_id, (3, 200, "again"))
        assert world.sink.responses == [(2, 200, "b"), (1, 200, "a"), (3, 409, "c")]
        assert not world.forwarder.groups_in_flight()

    run_with_world(scenario)


@pytest.mark.parametrize("fault", ["link", "leader", "close"])
def test_leader_is_lost_after_forwarding__indeterminate_once(fault):
    async def scenario(world):
        forward = world.forwarded(1, 2)
        world.respond("l", forward.forward_id, (1, 200, "a"))
        if fault == "link":
            world.links.down("l")
        elif fault == "leader":
            world.leads(None)
            await asyncio.sleep(2.2 * HOLD_MS / 1000)
        else:
            world.forwarder.close()
        world.respond("l", forward.forward_id, (2, 200, "late"))
        assert world.sink.statuses == {1: 200, 2: 504}
        assert len(world.sink.responses) == world.sink.flushed == 2
        assert not world.forwarder.groups_in_flight()

    run_with_world(scenario)


def test_deposed_leader_responds_in_time__nothing_is_lost():
    """The requests are in the deposed leader's log, and its successor commits them."""

    async def scenario(world):
        world.links.up("l", "m")
        world.leads("l")
        world.submit(1, 2)
        [(_, forward)] = world.links.forwards()
        world.leads(None)
        world.leads("m")
        await asyncio.sleep(HOLD_MS / 1000)
        world.respond("l", forward.forward_id, (1, 200, "a"), (2, 200, "b"))
        assert world.sink.statuses == {1: 200, 2: 200}
        await asyncio.sleep(1.5 * HOLD_MS / 1000)
        assert len(world.sink.responses) == 2
        assert not world.forwarder.groups_in_flight()

    run_with_world(scenario)


def test_same_leader_is_elected_again__requests_are_not_failed():
    async def scenario(world):
        forward = world.forwarded(1)
        world.leads(None)
        world.leads("l")
        await asyncio.sleep(2.5 * HOLD_MS / 1000)
        assert not world.sink.responses
        world.respond("l", forward.forward_id, (1, 200, "a"))
        assert world.sink.statuses == {1: 200}

    run_with_world(scenario)


def test_leader_never_responds__indeterminate_at_the_deadline(monkeypatch):
    monkeypatch.setattr(forwarder_module, "OUTGOING_MS_MAX", 20)
    monkeypatch.setattr(forwarder_module, "SWEEP_EVERY_S", 0.01)

    async def scenario(world):
        world.links.up("l")
        world.leads("l")
        world.submit(1)
        await asyncio.sleep(0.08)
        assert world.sink.statuses == {1: 504}
        assert not world.forwarder._sweep_timer.is_running

    run_with_world(scenario)


def test_no_leader__held_then_503_after_one_election_timeout():
    async def scenario(world):
        started = world.host.loop.time()
        world.submit(1)
        assert not world.sink.responses
        await until(lambda: world.sink.responses)
        assert HOLD_MS <= (world.host.loop.time() - started) * 1000 + 1 < HOLD_MS + 300
        assert world.sink.statuses == {1: 503}
        assert not world.forwarder.groups_in_flight()
        assert world.forwarder._backlog.items == world.forwarder._backlog.bytes == 0

    run_with_world(scenario)


def test_hold_timer_fires_early__the_batch_is_not_forgotten():
    async def scenario(world):
        world.submit(1)
        world.host.loop.call_soon(world.forwarder._backlog.expire, GROUP)
        clock, world.host.now_ms = world.host.now_ms, lambda: clock() - 30
        await asyncio.sleep(HOLD_MS / 1000 + 0.08)
        assert world.sink.statuses == {1: 503}

    run_with_world(scenario)


def test_leader_found_while_held__forwarded_and_no_503_later():
    async def scenario(world):
        world.submit(1)
        world.links.up("l")
        world.leads("l")
        await asyncio.sleep(HOLD_MS / 1000 + 0.02)
        [(_, forward)] = world.links.forwards()
        assert not world.sink.responses
        world.respond("l", forward.forward_id, (1, 200, "a"))
        assert world.sink.statuses == {1: 200}

    run_with_world(scenario)


def test_leader_known_but_no_link__goes_when_the_link_is_up():
    async def scenario(world):
        world.leads("l")
        world.submit(1)
        assert not world.links.forwards()
        world.links.up("l")
        assert len(world.links.forwards()) == 1

    run_with_world(scenario)


def test_too_much_is_held__503_at_once(monkeypatch):
    monkeypatch.setattr(limits, "UNCOMMITTED_BYTES_MAX", 30)

    async def scenario(world):
        world.submit(1)
        world.submit(2, 3, 4, 5)
        assert world.sink.statuses == {2: 503, 3: 503, 4: 503, 5: 503}

    run_with_world(scenario)


def test_forwarding_loop__the_batch_is_held_briefly_at_the_hop_limit(monkeypatch):
    monkeypatch.setattr(forwarder_module, "HOP_BACKOFF_S", 0.02)

    async def scenario(world):
        world.links.up("sender")
        world.leads("sender")
        world.forwarded_here(1, 2, hops=FORWARD_HOPS_MAX)
        assert not world.links.casts
        await asyncio.sleep(0.005)
        assert not world.links.casts
        await asyncio.sleep(0.03)
        [(node, forward)] = world.links.forwards()
        assert (node, forward.hops) == ("sender", FORWARD_HOPS_MAX)
        assert not world.links.responses()
        assert not world.forwarder._backlog.groups()

    run_with_world(scenario)


def test_nodes_disagree_and_one_of_them_leads_soon__the_batch_is_served():
    async def scenario(world):
        world.links.up("sender")
        world.leads("sender")
        world.forwarded_here(1, hops=FORWARD_HOPS_MAX)
        world.leads("me")
        await asyncio.sleep(0.005)
        assert [rids for rids, *_ in world.host.proposed] == [[1]]
        assert not world.links.casts

    run_with_world(scenario)


def test_forwarded_twice__hops_are_counted_and_the_response_is_relayed():
    async def scenario(world):
        world.links.up("sender")
        world.links.up("l")
        world.leads("l")
        world.forwarded_here(1)
        [(node, forward)] = world.links.forwards()
        assert (node, forward.hops) == ("l", 2)
        world.respond("l", forward.forward_id, (1, 200, "a"))
        assert world.links.responses()[0][1].responses == [(1, 200, "a")]

    run_with_world(scenario)


def test_sender_restarted__its_new_process_gets_no_old_responses():
    async def scenario(world):
        world.links.up("sender", boot="first")
        world.host.leader = "me"
        world.forwarded_here(1, boot="first")
        sink = world.host.proposed[0][3]
        world.links.up("sender", boot="second")
        sink.respond(1, 200, "a")
        sink.flush()
        assert not world.links.responses()

    run_with_world(scenario)


def test_group_is_not_here__the_sender_gets_503():
    async def scenario(world):
        world.links.up("sender")
        world.forwarded_here(1, group=77)
        assert world.links.responses()[0][1].responses[0][:2] == (1, 503)

    run_with_world(scenario)


def test_huge_responses__split_into_several_casts(monkeypatch):
    monkeypatch.setattr(forward_messages, "RESPONSE_BYTES_MAX", 1_000)

    async def scenario(world):
        world.links.up("sender")
        world.host.leader = "me"
        world.forwarded_here(*range(1, 9))
        sink = world.host.proposed[0][3]
        for rid in range(1, 9):
            sink.respond(rid, 200, "x" * 400)
        sink.flush()
        assert len(world.links.responses()) == 4
        rids = [rid for _, message in world.links.responses() for rid, _, _ in message.responses]
        assert rids == list(range(1, 9))

    run_with_world(scenario)


def test_refused_by_the_engine__overloaded_or_held_or_forwarded():
    async def scenario(world):
        def proposal(*parts):
            rids = [rid for _, some in parts for rid in some]
            sinks = [(len(some), sink) for sink, some in parts]
            return Proposal(rids, sinks, [Add(rid) for rid in rids], [])

        own, other = Sink(), Sink()
        world.forwarder.refused(
            GROUP, proposal((own, [1, 2]), (NULL_SINK, [0]), (other, [1])), "overloaded", "me"
        )
        assert own.statuses == {1: 503, 2: 503}
        assert other.statuses == {1: 503}
        world.forwarder.refused(GROUP, proposal((own, [3]), (NULL_SINK, [0])), "transferring", "me")
        world.links.up("l")
        world.leads("l")
        await asyncio.sleep(0)
        world.forwarder.refused(GROUP, proposal((own, [4])), "not_leader", "l")
        sent = [[r for r, _, _ in CODEC.split(f.payload)] for _, f in world.links.forwards()]
        assert sent == [[3], [4]]

    run_with_world(scenario)


@pytest.mark.parametrize("later", [[], [[3]]])
def test_transfer_is_aborted__this_node_proposes_the_held_batches_first(later):
    async def scenario(world):
        forwarder = Forwarder(world.host, world.links, hold_ms=600_000)
        world.host.leader, world.host.transferring = "me", True
        for rid in (1, 2):
            proposal = Proposal([rid], [(1, world.sink)], [Add(rid)], [])
            forwarder.refused(GROUP, proposal, "transferring", "me")
        await asyncio.sleep(3 * forwarder_module.TRANSFER_POLL_S)
        assert world.host.proposed == []
        world.host.transferring = False
        for rids in later:
            forwarder.submit(GROUP, rids, b"", [Add(3)], world.sink)
        await until(lambda: world.host.proposed)
        assert [rids for rids, *_ in world.host.proposed] == [[1], [2], *later]

    run_with_world(scenario)


def test_node_stops__held_and_later_requests_get_503():
    async def scenario(world):
        world.submit(1)
        world.forwarder.close()
        world.submit(2)
        assert world.sink.statuses == {1: 503, 2: 503}
        await asyncio.sleep(HOLD_MS / 1000 + 0.02)
        assert len(world.sink.responses) == 2

    run_with_world(scenario)


# --- one-way links -------------------------------------------------------------------------


def test_one_way_link_to_the_leader__indeterminate_soon_and_then_503():
    async def scenario(world):
        started = world.host.loop.time()
        await world.forward_one_way(1)
        assert HOLD_MS <= (world.host.loop.time() - started) * 1000 + 1 < HOLD_MS + 300
        assert world.sink.statuses == {1: 504}
        world.submit(2)
        assert len(world.links.forwards()) == 1, "forwarded over a one-way link"
        await until(lambda: len(world.sink.responses) == 2)
        assert world.sink.statuses[2] == 503
        assert not world.forwarder.groups_in_flight()

    run_with_world(scenario)


def test_one_way_link_recovers__held_requests_are_forwarded():
    async def scenario(world):
        await world.forward_one_way(1)
        world.submit(2)
        world.links.echoes[-1].set_result(b"")
        await until(lambda: len(world.links.forwards()) == 2)
        world.respond("l", 2, (2, 200, "b"))
        assert world.sink.statuses == {1: 504, 2: 200}

    run_with_world(scenario)


@pytest.mark.parametrize("old", [False, True])
def test_slow_leader_responds_to_pings__the_request_keeps_waiting(old):
    """An older node rejects the ping as an unknown call, which still shows that it arrived."""

    async def scenario(world):
        world.links.one_way = True
        forward = world.forwarded(1)
        for _ in range(3):
            seen = len(world.links.echoes)
            await until(lambda seen=seen: len(world.links.echoes) > seen)
            if old:
                error = RemoteError(503, {"code": "unavailable", "message": "does not serve"})
                world.links.echoes[-1].set_exception(error)
            else:
                world.links.echoes[-1].set_result(b"")
        await asyncio.sleep(0.8 * HOLD_MS / 1000)
        assert not world.sink.responses
        world.respond("l", forward.forward_id, (1, 200, "a"))
        assert world.sink.statuses == {1: 200}

    run_with_world(scenario)


@pytest.mark.parametrize("fault", ["silent", "unsent"])
def test_leader_is_silent_or_slow_to_read__not_treated_as_a_one_way_link(fault):
    async def scenario(world):
        world.links.one_way = True
        if fault == "silent":
            world.links.frames_from = lambda node_id: 7
        else:
            world.links.unsent = 1
        world.forwarded(1)
        await asyncio.sleep(3 * HOLD_MS / 1000)
        assert world.links.echoes
        assert not world.sink.responses
        world.forwarder.close()

    run_with_world(scenario)


def test_link_becomes_one_way__a_blocked_request_keeps_waiting():
    async def scenario(world):
        world.links.one_way = True
        forward = world.forwarded(1, 2)
        world.respond("l", forward.forward_id, blocked=[(2, 40, 1)])
        await until(lambda: world.sink.responses)
        assert world.sink.statuses == {1: 504}
        world.woken(40, 1)
        assert world.sink.statuses == {1: 504, 2: 200}

    run_with_world(scenario)


def test_one_way_link_is_replaced__requests_are_forwarded_again():
    async def scenario(world):
        await world.forward_one_way(1)
        world.submit(2)
        world.links.down("l")
        world.links.up("l")
        assert len(world.links.forwards()) == 2
        world.forwarder.close()

    run_with_world(scenario)


def test_no_response_is_awaited__no_ping_is_sent():
    async def scenario(world):
        forward = world.forwarded(1)
        world.respond("l", forward.forward_id, (1, 200, "a"))
        await asyncio.sleep(2 * HOLD_MS / 1000)
        assert not world.links.echoes
        assert not world.forwarder._link_monitor._timer.is_running

    run_with_world(scenario)


# --- requests that are blocked in the state machine ----------------------------------------


@pytest.mark.parametrize("fault", ["link", "leader", "restart", "abandoned"])
def test_leader_is_lost_while_a_request_is_blocked__this_node_responds_from_the_log(fault):
    async def scenario(world):
        forward = world.forwarded(1, 2)
        world.respond("l", forward.forward_id, blocked=[(2, 40, 1)])
        if fault == "link":
            world.links.down("l")
        elif fault == "leader":
            world.leads(None)
            await asyncio.sleep(2.2 * HOLD_MS / 1000)
        elif fault == "restart":
            world.links.down("l")
            world.links.up("l", boot="second")
        else:
            world.respond("l", forward.forward_id, (1, 504, "stops"), (2, 504, "stops"))
        assert world.sink.statuses == {1: 504}
        assert not world.forwarder.groups_in_flight()
        world.woken(40, 1)
        assert world.sink.responses[1:] == [(2, 200, "woken")]
        world.respond("l", forward.forward_id, (2, 200, "late"))
        assert len(world.sink.responses) == world.sink.flushed == 2

    run_with_world(scenario)


@pytest.mark.parametrize("first", ["leader", "log"])
def test_wait_ends_while_the_leader_lives__one_response_from_leader_or_log(first):
    async def scenario(world):
        forward = world.forwarded(1)
        world.respond("l", forward.forward_id, blocked=[(1, 40, 0)])
        if first == "leader":
            world.respond("l", forward.forward_id, (1, 200, "woken"))
            world.woken(40, 0)
        else:
            world.woken(40, 0)
            world.respond("l", forward.forward_id, (1, 200, "woken"))
        assert world.sink.responses == [(1, 200, "woken")]
        assert not world.forwarder._outgoing
        assert not world.host.waits

    run_with_world(scenario)


def test_wake_precedes_the_leaders_report__responds_when_the_report_arrives():
    async def scenario(world):
        forward = world.forwarded(1)
        for index in range(UNMATCHED_WAKES_MAX):
            world.woken(40 + index, 0, 409)
        world.respond("l", forward.forward_id, blocked=[(1, 40, 0)])
        world.links.down("l")
        assert world.sink.statuses == {1: 409}
        world.woken(40, 0)
        assert len(world.sink.responses) == world.sink.flushed == 1

    run_with_world(scenario)


def test_blocked_request_forwarded_twice__its_position_is_relayed():
    async def scenario(world):
        world.links.up("sender")
        world.links.up("l")
        world.leads("l")
        world.forwarded_here(1)
        [(_, forward)] = world.links.forwards()
        world.respond("l", forward.forward_id, blocked=[(1, 40, 2)])
        [(node, message)] = world.links.responses()
        assert (node, message.forward_id, message.responses) == ("sender", 5, [])
        assert message.blocked == [(1, 40, 2)]
        assert world.host.waits.local() == [], "the wait belongs to the sender"

    run_with_world(scenario)


def test_wait_never_ends__indeterminate_at_the_deadline(monkeypatch):
    monkeypatch.setattr(forwarder_module, "OUTGOING_MS_MAX", 20)
    monkeypatch.setattr(forwarder_module, "SWEEP_EVERY_S", 0.01)

    async def scenario(world):
        forward = world.forwarded(1)
        world.respond("l", forward.forward_id, blocked=[(1, 40, 0)])
        assert world.host.waits.local() == [(40, 0)]
        await asyncio.sleep(0.08)
        assert world.sink.statuses == {1: 504}
        world.woken(40, 0)
        assert len(world.sink.responses) == world.sink.flushed == 1
        assert not world.forwarder._outgoing

    run_with_world(scenario)


def test_response_without_the_blocked_field__is_decoded():
    async def scenario(world):
        forward = world.forwarded(1)
        peer = Peer("l", "inc-l", "boot")
        old = encode([forward.forward_id, [[1, 200, "a"]]])
        world.links.cast_handlers["raft.answers"](peer, old)
        assert world.sink.statuses == {1: 200}

    run_with_world(scenario)
