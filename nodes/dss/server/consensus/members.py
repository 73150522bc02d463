"""Lists, adds and removes the members of the lock nodes' Raft groups. Runs on every lock node.

The node that receives a request coordinates the change, one Raft group after another. It asks each
group's leader to make the change, through the peer call `raft.members`.

A new member does not have to be in the other nodes' RAFT_PEERS setting, because it connects to them
itself. After it has joined the metadata Raft group, its address is recorded in the cluster metadata
(services/metadata/service.py).
"""

import asyncio
from collections.abc import Coroutine
from typing import Any, Final

import msgspec

from dss.base.errors import (
    Conflict,
    DssError,
    Indeterminate,
    Invalid,
    NotFound,
    Unavailable,
)
from dss.base.levels import SERVED_LEVEL_MIN
from dss.base.tasks import TaskSet
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.bootstrap import GROUPS, JOIN
from dss.server.consensus.group_views import CHANGE_TIMEOUT_MS
from dss.server.consensus.host import Host
from dss.server.core.raft.messages import Member
from dss.server.transport.ports import Peer, Transport
from dss.server.transport.rpc import Method

VIEW, ADD, REMOVE = "view", "add", "remove"

RETRY_INTERVAL_S: Final = 0.1
RETRY_TIMEOUT_S: Final = 5.0
"""How long a membership change is retried while an election or another change blocks it."""

_TRANSIENT_CODES: Final = frozenset(("not_leader", "transferring", "not_ready", "change_under_way"))
"""The Raft core's refusal codes for conditions that are temporary."""


class _Step(msgspec.Struct, frozen=True, array_like=True):
    """A request to one Raft group's leader to list the group's members, or add or remove one."""

    op: str
    group: int
    node_id: str = ""


STEP: Final = Method[_Step, dict[str, Any]]("raft.members", CHANGE_TIMEOUT_MS + JOIN.timeout_ms)
"""The timeout allows for an addition, which calls the new member first."""


class RaftMembers:
    """Serves the membership API for the lock nodes' Raft groups."""

    def __init__(self, config: NodeConfig, host: Host, links: Transport) -> None:
        self._config = config
        self._host = host
        self._links = links
        self._tasks = TaskSet()
        STEP.serve(links, self._on_step, self._tasks)

    async def start(self) -> None:
        """Do nothing, because this service has no background task."""

    async def stop(self) -> None:
        await self._tasks.stop()

    def readiness(self) -> str | None:
        return None

    # --- for the API --------------------------------------------------------------------

    async def view(self) -> dict[str, Any]:
        """Return the members of every group, as seen by the group's leader.

        Raises:
            NoQuorum: a group has no reachable leader.
        """
        return {"groups": [await self._run_at_leader(_Step(VIEW, group)) for group in GROUPS]}

    async def add(self, node_id: str) -> dict[str, Any]:
        """Add `node_id` to every group as a learner. It becomes a voter once it has caught up.

        Adding an existing member has no effect.

        Returns:
            The resulting membership, as from `view`.

        Raises:
            Invalid: the node is not a lock node.
            Unavailable: the node cannot be reached.
            Conflict: the change is refused. The error code is `other_incarnation`,
                `change_under_way`, `not_empty` or `feature_level`.
        """
        self._refuse_other_roles(node_id)
        return await self._in_all_groups(_Step(ADD, GROUPS[0], node_id))

    async def remove(self, node_id: str) -> dict[str, Any]:
        """Remove `node_id` from every group. If it is a leader, it transfers leadership first.

        Raises:
            NotFound: the node is not a member of any group.
            Invalid: the node is not a lock node.
            Conflict: `breaks_quorum`, `change_under_way` or `last_voter`.
        """
        view = await self.view()
        if not any(node_id == m["node_id"] for g in view["groups"] for m in g["members"]):
            self._refuse_other_roles(node_id)
            raise NotFound(f"{node_id} is not a member of the lock nodes' groups")
        return await self._in_all_groups(_Step(REMOVE, GROUPS[0], node_id))

    async def readmit(self, node_id: str) -> None:
        """Add `node_id` to every group, in place of its lost disk if a group still lists that.

        The metadata group is last, because the node's vacancy ends once it has the metadata.
        """
        for group in reversed(GROUPS):
            members = (await self._run_at_leader(_Step(VIEW, group)))["members"]
            if any(each["node_id"] == node_id and each["lost_disk"] for each in members):
                await self._run_at_leader(_Step(REMOVE, group, node_id))
            await self._run_at_leader(_Step(ADD, group, node_id))

    def _refuse_other_roles(self, node_id: str) -> None:
        role = self._role_of(node_id)
        if role == "queue":
            raise Invalid(
                f"{node_id} is a queue node, so it is not in the lock nodes' groups; use POST "
                "/v1/queue-nodes or dss members to change its partitions"
            )
        if role == "cache":
            raise Invalid(
                f"{node_id} is a cache node, so it belongs to no Raft group. To add or remove it, "
                "give every node the new CACHE_PEERS list, which CACHE_PEERS_FILE applies without "
                "a restart (docs/operations/maintenance.md#cache-nodes). After a lost disk, just "
                "start it"
            )

    def _role_of(self, node_id: str) -> str:
        """Return the node's role: "lock", "queue" or "cache".

        Return "" if the node is neither configured nor connected.
        """
        peer = self._links.peer(node_id)
        return self._config.role_of(node_id) or (peer.role if peer is not None else "")

    async def _in_all_groups(self, step: _Step) -> dict[str, Any]:
        for group in GROUPS:
            await self._run_at_leader(msgspec.structs.replace(step, group=group))
        return await self.view()

    # --- finding the leader -------------------------------------------------------------

    async def _run_at_leader(self, step: _Step) -> dict[str, Any]:
        """Execute `step` on its group's leader, retrying temporary failures for RETRY_TIMEOUT_S."""
        loop = asyncio.get_running_loop()
        until = loop.time() + RETRY_TIMEOUT_S
        while True:
            try:
                return await self._attempt(step)
            except DssError as error:
                # An unknown outcome can be retried too, because adding and removing are idempotent.
                retryable = error.code in _TRANSIENT_CODES or error.status in (503, 504)
                if not retryable or loop.time() + RETRY_INTERVAL_S > until:
                    raise
            await asyncio.sleep(RETRY_INTERVAL_S)

    async def _attempt(self, step: _Step) -> dict[str, Any]:
        """Run `step` on its Raft group's leader. If the leader is unknown, try each lock node."""
        host = self._host
        if host.is_leader(step.group):
            return await self._execute(step)
        leader = host.leader_of(step.group)
        others = host.others(step.group, [node.id for node in self._config.raft_peers])
        error: DssError = host.no_quorum(step.group)
        for node_id in [leader] if leader is not None else others:
            if self._links.peer(node_id) is None:
                continue
            try:
                return await STEP.call(self._links, node_id, step)
            except DssError as failure:
                error = failure
                if failure.code != "not_leader":
                    raise
        raise error

    def _on_step(self, peer: Peer, step: _Step) -> Coroutine[Any, Any, dict[str, Any]]:
        if self._role_of(peer.node_id) != "lock":
            raise Invalid(f"{peer.node_id} is not a lock node")
        return self._execute(step)

    # --- at the leader ------------------------------------------------------------------

    async def _execute(self, step: _Step) -> dict[str, Any]:
        host, group = self._host, step.group
        if group not in GROUPS or not host.is_leader(group):
            leader = host.leader_of(group)
            raise Conflict("not_leader", f"{host.node_id} does not lead group {group}",
                           leader=leader)  # fmt: skip
        if step.op == ADD:
            await self._add(group, step.node_id)
        elif step.op == REMOVE:
            await self._remove(group, step.node_id)
        return self._describe(group)

    def _describe(self, group: int) -> dict[str, Any]:
        raft = self._host.engine.groups[group].raft
        status, membership = raft.status(), raft.membership
        peers = status["peers"]
        rows = []
        for node_id, member in sorted(membership.members.items()):
            me = node_id == self._host.node_id
            peer = self._links.peer(node_id)
            match = raft.last_index if me else peers[node_id]["match"]
            rows.append(
                {
                    "node_id": node_id,
                    "incarnation": member.incarnation,
                    "role": "voter" if node_id in membership.voters else "learner",
                    "leader": me,
                    "up": me or (peer is not None and peer.incarnation == member.incarnation),
                    "lost_disk": peer is not None and peer.incarnation != member.incarnation,
                    "lag": raft.last_index - match,
                    "last_contact_ms": 0 if me else peers[node_id]["last_contact_ms"],
                    "supports_level": self._supports(node_id),
                }
            )
        return {
            "group_id": group,
            "leader": self._host.node_id,
            "term": raft.term,
            "change_under_way": raft.commit_index < membership.index,
            "feature_level": self._host.machine(group).level,
            "members": rows,
        }

    def _supports(self, node_id: str) -> int | None:
        if node_id == self._host.node_id:
            return self._host.engine.feature_level
        peer = self._links.peer(node_id)
        return peer.feature_level if peer is not None else None

    async def _add(self, group: int, node_id: str) -> None:
        if node_id == self._host.node_id:
            return  # The leader is already a member.
        peer = self._links.peer(node_id)
        if peer is None:
            reason = self._links.links().get(node_id, {}).get("reason") or "it has not connected"
            raise Unavailable(
                f"{node_id} has no link to {self._host.node_id} ({reason}): start it first, with "
                "a RAFT_PEERS that lists the existing lock nodes and the node itself",
                retry_after_ms=1_000,
            )
        member = Member(node_id, peer.incarnation)
        known = self._host.engine.groups[group].raft.membership.members.get(node_id)
        if known == member:
            return
        if peer.feature_level < self._host.engine.groups[group].level:
            raise self._refusal("feature_level", group, member)
        # The new member must have created its groups durably before it is sent any entries.
        if known is None and (await JOIN.call(self._links, node_id, peer.incarnation)).empty:
            raise Conflict(
                "not_empty", f"{node_id} did not join: it is bootstrapping, or has a new disk"
            )
        await self._change(group, member, remove=False, feature_level=peer.feature_level)

    async def _remove(self, group: int, node_id: str) -> None:
        raft = self._host.engine.groups[group].raft
        member = raft.membership.members.get(node_id)
        if member is None:
            return
        if node_id == self._host.node_id:
            await self._transfer_leadership(group)
        await self._change(group, member, remove=True)

    async def _transfer_leadership(self, group: int) -> None:
        """Transfer leadership away, because a leader cannot remove itself."""
        raft = self._host.engine.groups[group].raft
        if len(raft.membership.voters) == 1:
            raise Conflict(
                "last_voter",
                f"{self._host.node_id} is the only voter of group {group}, so removing it would "
                "lose the group's data; add another member first",
            )
        self._host.transfer(group, None)
        loop = asyncio.get_running_loop()
        until = loop.time() + 2 * self._host.settings.election_max_ms / 1_000
        # Polling is acceptable here: a transfer is rare and takes only a few round trips.
        while self._host.is_leader(group) and loop.time() < until:  # noqa: ASYNC110
            await asyncio.sleep(RETRY_INTERVAL_S / 10)

    async def _change(
        self, group: int, member: Member, *, remove: bool, feature_level: int = SERVED_LEVEL_MIN
    ) -> None:
        code = await self._host.change_member(
            group, member, remove=remove, feature_level=feature_level
        )
        if code in ("", "already_member", "not_member"):
            return
        raise self._refusal(code, group, member)

    def _refusal(self, code: str, group: int, member: Member) -> DssError:
        node_id = member.node_id
        if code == "indeterminate":
            return Indeterminate(
                f"the membership change for {node_id} in group {group} is not committed yet: "
                "check GET /v1/raft/members, and retry if necessary"
            )
        text = {
            "breaks_quorum": f"without {node_id}, group {group} would have no quorum: too many "
            "of the other voters are not responding; bring them back first",
            "other_incarnation": f"group {group} lists {node_id} with another disk: it was lost or "
            f"replaced; remove {node_id} first, then add it (dss members replace {node_id})",
            "change_under_way": f"another membership change is in progress in group {group}: "
            "retry once it is committed",
            "feature_level": f"group {group} is at feature level "
            f"{self._host.engine.groups[group].level}, {node_id} supports up to "
            f"{self._supports(node_id)}: start it with the release that the other nodes run (and "
            "without FEATURE_LEVEL_MAX), then add it",
        }.get(code, f"group {group} cannot change its members now ({code}): retry later")
        return Conflict(code, text, leader=self._host.leader_of(group))
