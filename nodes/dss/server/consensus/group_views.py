"""Queries and per-group operations on the Raft groups of one process.

`Host` extends this class with the code that drives the engine.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from dss.base.errors import NoQuorum, Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP
from dss.server.consensus.forwarder import Forwarder
from dss.server.core.payloads import Payloads
from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import Configuration, Member
from dss.server.core.raft.settings import RaftSettings
from dss.server.engine.engine import Engine
from dss.server.engine.ports import Sink
from dss.server.engine.waits import CommandId
from dss.server.storage.wal import GroupState
from dss.server.transport.links import Links

CHANGE_TIMEOUT_MS: Final = 5_000
"""How long to wait for a membership change, which takes only a single commit."""
LEVEL_WAIT_MS: Final = 15_000
"""How long a new group may take to reach its members' feature level. The level cannot rise while a
member is down, and that must not keep the other nodes from becoming ready.
"""
STOP_POLL_S: Final = 0.5


class GroupViews:
    """The base class of `Host`, with the simple per-group methods of `ports.Consensus`.

    Each method reads a Raft group's state, or passes a request on to the Raft engine.
    """

    engine: Engine
    forwarder: Forwarder
    links: Links
    loop: asyncio.AbstractEventLoop
    node_id: str
    settings: RaftSettings

    def now_ms(self) -> int:
        """Return the monotonic time in milliseconds."""
        raise NotImplementedError

    @property
    def stopped(self) -> bool:
        """True once this node's Raft groups have stopped writing, sending and responding."""
        raise NotImplementedError

    async def read(self, group: int) -> None:
        if self.stopped:
            raise Unavailable(
                f"{self.node_id} is stopping", retry_after_ms=self.settings.election_max_ms
            )
        if not self.is_leader(group):
            raise self.no_quorum(group)
        future: asyncio.Future[bool] = self.loop.create_future()

        def done(leader: str | None, ok: bool) -> None:
            if not future.done():
                future.set_result(ok)

        self.engine.read(group, done)
        try:
            async with asyncio.timeout(2 * self.settings.election_max_ms / 1000):
                ok = await future
        except TimeoutError:
            ok = False
        if not ok:
            raise self.no_quorum(group)

    async def read_payloads(self, group: int, sequences: Sequence[int]) -> Payloads:
        future: asyncio.Future[Payloads] = self.loop.create_future()
        self.engine.payloads.reader.read(group, sequences, future.set_result)
        return await self.unless_stopped(future)

    async def unless_stopped[Result](self, future: asyncio.Future[Result]) -> Result:
        """Await a result of the engine. Raise Unavailable if the engine stops without one."""
        while not future.done():
            if self.stopped:
                raise Unavailable(f"{self.node_id} is stopping", retry_after_ms=500)
            await asyncio.wait([future], timeout=STOP_POLL_S)
        return future.result()

    def no_quorum(self, group: int) -> NoQuorum:
        """Return a NoQuorum error that explains why no leader can serve a request for `group`."""
        leader = self.leader_of(group)
        name = f"group {group}"
        if group >= FIRST_PARTITION_GROUP:
            name += f" (queue partition {group - FIRST_PARTITION_GROUP})"
        if leader is None or leader == self.node_id:
            reason = f"no leader with a quorum is known for {name}"
        elif self.links.peer(leader) is None:
            reason = f"{leader}, the last known leader of {name}, cannot be reached"
        elif not self.forwarder.is_reachable(leader):
            reason = f"{leader} leads {name}, but is not receiving this node's messages"
        else:
            reason = f"{leader} is the leader of {name}, but is not accepting requests yet"
        return NoQuorum(
            f"{reason}; nothing was done",
            retry_after_ms=self.settings.election_max_ms,
            leader=leader,
        )

    def leader_of(self, group: int) -> str | None:
        local = self.engine.groups.get(group)
        return local.raft.leader if local is not None else None

    def is_leader(self, group: int) -> bool:
        local = self.engine.groups.get(group)
        return local is not None and local.raft.role == "leader"

    def is_transferring(self, group: int) -> bool:
        local = self.engine.groups.get(group)
        return local is not None and local.raft.is_transferring()

    def awaits_level(self, group: int) -> bool:
        local = self.engine.groups[group]
        if local.bootstrapped_ms is None or self.now_ms() - local.bootstrapped_ms > LEVEL_WAIT_MS:
            return False
        supported = [peer.feature_level for peer in map(self.links.peer, local.members) if peer]
        return local.machine.level < min([self.engine.feature_level, *supported])

    def machine(self, group: int) -> Any:
        return self.engine.groups[group].machine

    def log_ms(self, group: int) -> int:
        local = self.engine.groups[group]
        if local.raft.role == "leader":
            return local.raft.log_ms(self.now_ms())
        return local.applied_log_ms

    def joined_groups(self) -> list[int]:
        """Return the running groups of which this node is a member."""
        return [gid for gid, group in self.engine.groups.items() if group.raft.membership.is_member]

    def recovered_groups(self) -> dict[int, GroupState]:
        return self.engine.recovered

    def transfer(self, group: int, target: str | None) -> None:
        """Transfer leadership to `target`, or to the most up-to-date voter if it is None."""
        if not self.is_leader(group):
            raise self.no_quorum(group)
        self.engine.post_event(group, fx.Transfer(target))

    def members(self, group: int) -> Configuration:
        return self.engine.groups[group].raft.membership.configuration

    def others(self, group: int, listed: Iterable[str]) -> list[str]:
        """Return the node ids in `listed` and the members of `group`, without this node's id."""
        local = self.engine.groups.get(group)
        known = dict.fromkeys([*listed, *(local.members if local is not None else ())])
        return [node_id for node_id in known if node_id != self.node_id]

    def non_member_at(self, group: int, node_id: str) -> int:
        return self.engine.groups[group].raft.non_member_at(node_id)

    def between_cycles(self, action: Callable[[], None]) -> None:
        self.engine.between_cycles(action)

    def log_end(self, group: int) -> tuple[int, int]:
        log = self.engine.groups[group].raft.log
        return log.last_index, log.last_term

    async def change_member(
        self, group: int, member: Member, *, remove: bool, feature_level: int
    ) -> str:
        future: asyncio.Future[str] = self.loop.create_future()

        def done(code: str) -> None:
            if not future.done():
                future.set_result(code)

        self.engine.change_members(
            group, member, remove=remove, done=done, feature_level=feature_level
        )
        try:
            async with asyncio.timeout(CHANGE_TIMEOUT_MS / 1_000):
                return await future
        except TimeoutError:
            return "indeterminate"

    def backoff(self, group: int, wait_ms: int) -> bool:
        """Keep this node from campaigning in `group` for `wait_ms`.

        Return False if it would not campaign anyway, because it is the leader, follows a live
        leader, or is not a voter.
        """
        if not self.engine.groups[group].raft.may_campaign:
            return False
        self.engine.post_event(group, fx.Backoff(wait_ms))
        return True

    def adopt_wait(self, group: int, command_id: CommandId, sink: Sink, request_id: int) -> None:
        """Track a request that this node forwarded to the leader, and that now has to wait.

        An example is an acquire of a held lock. This node, not the leader, sends the final response
        when it applies the log entry that ends the wait.
        """
        self.engine.groups[group].waits.adopt(command_id, sink, request_id)

    def remove_wait(self, group: int, command_id: CommandId) -> bool:
        """Stop tracking a blocked request, such as an acquire that waits for a lock.

        Return False if the request has already received its response.
        """
        return self.engine.groups[group].waits.remove(command_id)

    def local_waits(self, group: int) -> list[CommandId]:
        local = self.engine.groups.get(group)
        return local.waits.local() if local is not None else []

    def copied_bytes(self, group: int) -> int:
        local, files = self.engine.groups.get(group), self.engine.payloads.groups.get(group)
        if local is None:
            return 0
        if local.receiver is not None:
            snapshot_bytes = local.receiver.received
        elif local.incoming is not None:
            snapshot_bytes = local.incoming.chunk.size
        else:
            snapshot_bytes = local.raft.log.snapshot.size if local.raft.log.snapshot else 0
        return snapshot_bytes + (files.size if files is not None else 0)

    def group_status(self) -> list[dict[str, Any]]:
        return [
            group.raft.status()
            | {"applied_log_ms": group.applied_log_ms, "feature_level": group.level}
            for _, group in sorted(self.engine.groups.items())
        ]

    def caught_up(self, group: int) -> bool:
        """Return True if this node has applied the entries committed before its process started.

        It counts as caught up once it has applied the first commit index that a leader of `group`
        sent to it.
        """
        local = self.engine.groups[group]
        return local.applied_index >= (local.first_leader_commit or 0)
