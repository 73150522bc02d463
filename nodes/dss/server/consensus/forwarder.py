"""Routes proposals to their Raft group's leader, whether it is local, remote or not yet known.

A batch of commands for a remote leader is sent as the client's original bytes in a one-way message
(a cast), and the responses come back in casts too. The exception is a request that blocks in the
state machine, such as an acquire of a held lock. The leader reports only that the request is
blocked. The forwarding node then builds the response from its own copy of the log, so the request
survives the failure of the leader (see engine/waits.py).

While no leader is known, or messages to the leader are being lost (see link_monitor.py), a batch is
held for one election timeout and then fails with 503 `no_quorum`. Nodes that disagree about the
leader could forward a batch in a loop. A batch that exceeds a hop limit therefore waits briefly,
while the nodes learn who leads, before it is routed again.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.base import limits
from dss.base.errors import Indeterminate, Invalid
from dss.base.tasks import PeriodicTimer
from dss.server.common.slow_links import extension_ms
from dss.server.consensus.backlog import Backlog, Batch
from dss.server.consensus.forward_messages import (
    FORWARD,
    FORWARD_RESPONSE,
    Forward,
    PeerSink,
    decode_forward,
    decode_response,
    encode,
)
from dss.server.consensus.link_monitor import LinkMonitor
from dss.server.core.machine import strip_array_header
from dss.server.engine.group import NULL_SINK, Proposal
from dss.server.engine.ports import Sink
from dss.server.engine.waits import CommandId
from dss.server.transport.links import Links
from dss.server.transport.ports import Peer
from dss.server.transport.wire import CALLS

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

FORWARD_HOPS_MAX: Final = 2
"""How often a request may be forwarded. This ends the loop when two nodes each believe that the
other is the leader.
"""
OUTGOING_MS_MAX: Final = limits.WAIT_MS_MAX + 5_000
"""The time limit for all responses to a batch that was forwarded to the leader.

It is the longest that a command may block, for example on a lock, plus a margin.
"""
SWEEP_EVERY_S: Final = 5.0
TRANSFER_POLL_S: Final = 0.02
HOP_BACKOFF_S: Final = 0.05
"""How long a batch that was forwarded too many times waits before it is routed again.

This is about one heartbeat interval, in which the nodes can learn who the leader is.
"""


class _Outgoing(msgspec.Struct):
    """A batch of Raft commands that was forwarded to `leader` and is not complete yet.

    `waiting` holds the ids of the requests for which the leader has sent nothing back. `blocked`
    holds the requests that the leader has reported as blocked in the state machine, such as
    acquires of a held lock.
    """

    leader: str
    group: int
    waiting: dict[int, None]
    sink: Sink
    deadline_ms: int
    deposed_ms: int = 0
    """When this node learned that `leader` no longer leads the group, or 0 if it still does."""
    blocked: dict[int, CommandId] = {}


class Forwarder:
    """Routes command batches to the Raft leader. With no leader, they wait up to `hold_ms`."""

    def __init__(self, host: Host, links: Links, *, hold_ms: int) -> None:
        self._host = host
        self._links = links
        # A transfer is aborted at the first heartbeat after `hold_ms`.
        self._transfer_hold_ms = 3 * hold_ms // 2
        self._grace_ms = 2 * hold_ms  # A deposed leader itself gives up sooner.
        self._transferring: set[int] = set()
        """The groups whose batches wait for the end of this node's leadership transfer."""
        self._outgoing: dict[int, _Outgoing] = {}
        self._next_id = 1
        self._backlog = Backlog(host, hold_ms)
        self._sweep_timer = PeriodicTimer(self._sweep, lambda: SWEEP_EVERY_S, host.loop)
        self._closed = False
        self.forwarded = 0
        self._link_monitor = LinkMonitor(
            links,
            host.loop,
            allowed_ms=hold_ms,
            awaits_response=self._awaits_response,
            on_change=self._on_reachability_change,
        )
        links.on_cast(FORWARD, self._on_forward)
        links.on_cast(FORWARD_RESPONSE, self._on_response)
        links.on_link(self._on_link)

    def submit(
        self,
        group: int,
        rids: Sequence[int],
        items: bytes,
        commands: Sequence[Any],
        sink: Sink,
        hops: int = 0,
    ) -> None:
        """Propose the commands if this node leads `group`, or else forward them to the leader.

        If no leader is reachable, the commands wait for one.
        """
        host = self._host
        if self._closed:
            self._refuse_all(Batch(group, list(rids), items, commands, sink, hops))
            return
        if host.is_leader(group):
            if group in self._transferring and not host.is_transferring(group):
                self._release(group)  # The batches that waited must not be overtaken.
            host.engine.propose(group, rids, items, commands, sink)
            return
        self._route(Batch(group, list(rids), items, commands, sink, hops))

    def _route(self, batch: Batch) -> None:
        leader = self._host.leader_of(batch.group)
        if leader == self._host.node_id and self._host.is_leader(batch.group):
            self._host.engine.propose(
                batch.group, batch.rids, batch.items, batch.commands, batch.sink
            )
        elif leader is not None and self._links.peer(leader) is not None:
            if batch.hops >= FORWARD_HOPS_MAX:
                # The nodes disagree about the leader, as they briefly do during a leader change.
                self._backlog.hold(batch)
                self._host.loop.call_later(HOP_BACKOFF_S, self._release, batch.group)
                return
            if self._link_monitor.is_reachable(leader):
                self._forward(batch, leader)
            else:
                self._backlog.hold(batch)
                self._link_monitor.watch(leader)
        else:
            self._backlog.hold(batch)

    def is_reachable(self, leader: str) -> bool:
        """Return False if this node's messages to `leader` are known to be getting lost."""
        return self._link_monitor.is_reachable(leader)

    def expect_leader(self, expected: bool) -> None:
        """Set whether Raft commands wait when no leader is reachable (True) or fail at once."""
        self._backlog.enabled = expected
        if not expected:
            for group in self._backlog.groups():
                self._release(group)

    def _awaits_response(self, leader: str) -> bool:
        """Return True if any request for `leader` is still unsent or has no response yet."""
        return any(
            out.waiting and out.leader == leader for out in reversed(self._outgoing.values())
        ) or any(self._host.leader_of(group) == leader for group in self._backlog.groups())

    def _on_reachability_change(self, node_id: str, is_reachable: bool) -> None:
        if is_reachable:
            self._release_for(node_id)
        else:
            self._fail_all(node_id, "it is no longer receiving this node's messages")

    def _release_for(self, leader: str) -> None:
        for group in [g for g in self._backlog.groups() if self._host.leader_of(g) == leader]:
            self._release(group)

    def _fail_all(self, leader: str, reason: str) -> None:
        for forward_id in [fid for fid, out in self._outgoing.items() if out.leader == leader]:
            self._fail_indeterminate(forward_id, reason)

    def _forward(self, batch: Batch, leader: str) -> None:
        forward_id = self._next_id
        self._next_id += 1
        self._outgoing[forward_id] = _Outgoing(
            leader,
            batch.group,
            dict.fromkeys(batch.rids),
            batch.sink,
            self._host.now_ms() + OUTGOING_MS_MAX,
        )
        self._sweep_timer.start()
        self._link_monitor.watch(leader)
        self.forwarded += 1
        header = b"\xdd" + len(batch.rids).to_bytes(4, "big")
        body = Forward(forward_id, batch.group, batch.hops + 1, header + batch.items)
        self._links.cast(leader, FORWARD, encode(body))

    def _sweep(self) -> None:
        """Fail forwarded Raft commands at their deadline, in case a response was lost."""
        now_ms = self._host.now_ms()
        late = [
            forward_id
            for forward_id, out in self._outgoing.items()
            if out.deadline_ms <= now_ms and not self._may_be_in_transit(out)
        ]
        for forward_id in late:
            self._fail_indeterminate(forward_id, "it did not respond in time")
            self._expire_blocked(forward_id)
        if not self._outgoing:
            self._sweep_timer.stop()

    def _may_be_in_transit(self, out: _Outgoing) -> bool:
        """Return True while a slow link may be carrying the batch, its entry or its responses."""
        stalled_s = min(self._links.stalled_s(out.leader, each) for each in (CALLS, out.group))
        overdue_ms = self._host.now_ms() - out.deadline_ms
        left_ms = extension_ms(overdue_ms, 1_000 * stalled_s, 1_000 * SWEEP_EVERY_S)
        return bool(out.waiting) and left_ms > 0

    def role_changed(self, group: int, leader: str | None) -> None:
        """Handle a leader change in `group`, and send waiting commands to the new leader, if any.

        Requests that were already forwarded to the old leader do not fail immediately. The old
        leader still responds to them once it learns what the new leader committed (see
        engine/applier.py). But the old leader may have stopped or be isolated, so the requests fail
        after a grace period.
        """
        now_ms = self._host.now_ms()
        deposed = False
        for out in self._outgoing.values():
            if out.group != group:
                continue
            if out.leader == leader:
                out.deposed_ms = 0
            elif not out.deposed_ms:
                out.deposed_ms = now_ms
                deposed = True
        if deposed:
            self._host.loop.call_later(self._grace_ms / 1000, self._fail_after_leader_change, group)
        if leader is not None and group in self._backlog.groups():
            # Defer the release, because this call may come from inside an engine step.
            self._host.loop.call_soon(self._release, group)

    def _fail_after_leader_change(self, group: int) -> None:
        oldest_ms = self._host.now_ms() - self._grace_ms
        late = [
            forward_id
            for forward_id, out in self._outgoing.items()
            if out.group == group and 0 < out.deposed_ms <= oldest_ms + 1
        ]
        for forward_id in late:
            self._fail_indeterminate(forward_id, "the leader changed")

    def _release(self, group: int) -> None:
        for batch in self._backlog.take(group):
            batch.hops = min(batch.hops, FORWARD_HOPS_MAX - 1)
            self._route(batch)

    def refused(self, group: int, proposal: Proposal, code: str, leader: str | None) -> None:
        """Handle a proposal that this node's Raft engine refused.

        If the engine is overloaded, the proposal fails. During a leadership transfer, it waits
        until the transfer succeeds or is aborted. Otherwise it is routed to the current leader.
        """
        position = 0
        for count, sink in proposal.sinks:
            rids = proposal.rids[position : position + count]
            commands = proposal.commands[position : position + count]
            position += count
            if sink is NULL_SINK:
                continue  # The leader will propose the timer commands again.
            hops = sink.hops if isinstance(sink, PeerSink) else 0
            codec = self._host.machine(group).codec
            items = b"".join(
                codec.encode_item(rid, command) for rid, command in zip(rids, commands, strict=True)
            )
            batch = Batch(group, rids, items, commands, sink, hops)
            if code == "overloaded":
                body = {
                    "code": "overloaded",
                    "message": "too many writes are waiting for a quorum; retry later",
                    "retry_after_ms": 100,
                }
                batch.respond(503, body)
            elif code == "transferring":
                batch.deadline_ms = self._host.now_ms() + self._transfer_hold_ms
                self._backlog.hold(batch)
                if group not in self._transferring:
                    self._transferring.add(group)
                    self._host.loop.call_later(TRANSFER_POLL_S, self._watch_transfer, group)
            else:
                self._route(batch)

    def _watch_transfer(self, group: int) -> None:
        """Release the waiting batches when the transfer ends. An aborted one changes no role."""
        if self._host.is_transferring(group) and group in self._backlog.groups():
            self._host.loop.call_later(TRANSFER_POLL_S, self._watch_transfer, group)
        else:
            self._transferring.discard(group)
            self._release(group)

    def _refuse_all(self, batch: Batch) -> None:
        message = f"{self._host.node_id} is stopping; nothing was done"
        batch.respond(503, {"code": "unavailable", "message": message})

    def groups_in_flight(self) -> list[int]:
        """Return the groups whose commands are waiting for a leader, or for its response."""
        return [
            *self._backlog.groups(),
            *(out.group for out in self._outgoing.values() if out.waiting),
        ]

    def close(self) -> None:
        """Fail the pending command batches and refuse new ones, because the node is stopping."""
        self._closed = True
        self._link_monitor.close()
        self._sweep_timer.stop()
        for forward_id in list(self._outgoing):
            self._fail_indeterminate(forward_id, f"{self._host.node_id} is stopping")
        self._outgoing.clear()  # The engine responds to the blocked requests.
        for group in self._backlog.groups():
            for batch in self._backlog.take(group):
                self._refuse_all(batch)

    def _fail_indeterminate(self, forward_id: int, reason: str) -> None:
        """Fail the outstanding requests of a forwarded batch with 504 `indeterminate`.

        A request that the leader has reported as blocked, such as a wait for a busy lock, does not
        fail. This node will learn its outcome from the Raft log.
        """
        out = self._outgoing[forward_id]
        waiting, out.waiting = out.waiting, {}
        for rid in waiting:
            out.sink.respond(rid, 504, _indeterminate_body(out.leader, reason))
        out.sink.flush()
        if not out.blocked:
            del self._outgoing[forward_id]

    def _expire_blocked(self, forward_id: int) -> None:
        """Respond with 504 to a forwarded batch's requests that are still blocked at its deadline.

        This is a safety net. Blocked requests, such as lock waits, normally time out earlier
        through a Raft log entry. A request is still blocked at the deadline only if this node has
        stopped applying entries.
        """
        out = self._outgoing.pop(forward_id, None)
        if out is None:
            return
        for rid, command_id in out.blocked.items():
            if self._host.remove_wait(out.group, command_id):
                out.sink.respond(
                    rid,
                    504,
                    _indeterminate_body(
                        out.leader, "the request was still blocked at its deadline"
                    ),
                )
        out.sink.flush()

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        self._link_monitor.link_changed(node_id)
        if up:
            self._release_for(node_id)
        else:
            self._fail_all(node_id, f"the link broke ({reason})")

    def _on_forward(self, peer: Peer, body: bytes) -> None:
        forward = decode_forward(body)
        sink = PeerSink(self._links, peer, forward.forward_id, forward.hops)
        codec = self._codec(forward.group)
        triples = codec.split(forward.payload) if codec else []
        if codec is None:
            # This node is not (yet) a member of the group, so the sender must find the leader
            # again.
            items = msgspec.msgpack.decode(
                forward.payload, type=list[tuple[int, msgspec.Raw, msgspec.Raw]]
            )
            problem = self._host.no_quorum(forward.group).body()
            for rid, _, _ in items:
                sink.respond(rid, 503, problem)
            sink.flush()
            return
        try:
            commands = [codec.decode_args(op, args) for _, op, args in triples]
        except Invalid as error:
            for rid, _, _ in triples:
                sink.respond(rid, error.status, error.body())
            sink.flush()
            return
        rids = [rid for rid, _, _ in triples]
        _, items_bytes = strip_array_header(forward.payload)
        self.submit(forward.group, rids, items_bytes, commands, sink, forward.hops)

    def _codec(self, group: int) -> Any:
        try:
            return self._host.machine(group).codec
        except KeyError:
            return None

    def _on_response(self, peer: Peer, body: bytes) -> None:
        message = decode_response(body)
        out = self._outgoing.get(message.forward_id)
        if out is None or out.leader != peer.node_id:
            return
        for rid, index, position in message.blocked:
            if rid in out.waiting:
                del out.waiting[rid]
                out.blocked[rid] = (index, position)
                self._host.adopt_wait(out.group, (index, position), out.sink, rid)
        for rid, status, response in message.responses:
            if rid in out.waiting:
                del out.waiting[rid]
                out.sink.respond(rid, status, response)
            elif (
                rid in out.blocked
                and status != Indeterminate.status  # The local log will give the real outcome.
                and self._host.remove_wait(out.group, out.blocked.pop(rid))
            ):
                out.sink.respond(rid, status, response)
        if not out.waiting and not out.blocked:
            del self._outgoing[message.forward_id]
        out.sink.flush()


def _indeterminate_body(leader: str, reason: str) -> dict[str, Any]:
    return {
        "code": Indeterminate.code,
        "message": f"forwarded to {leader}, but {reason}: the write may or may not take effect; "
        "read the state, or retry if the write is idempotent",
    }
