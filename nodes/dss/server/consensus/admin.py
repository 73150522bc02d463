"""Administrative operations on this node's Raft groups: status, events, backoff and transfer.

These requests are never forwarded, because the caller means this particular process. For example,
the Kubernetes operator resolves a stuck election by making one specific member back off (stop
campaigning for a while).
"""

import asyncio
from collections.abc import Callable
from typing import Any, Final

from dss import __version__
from dss.base.errors import Conflict, Invalid, NotFound, Unavailable
from dss.base.levels import FEATURE_LEVEL
from dss.server.common.internal_limits import BACKOFF_MS_MAX
from dss.server.common.node_problems import describe
from dss.server.consensus.host import Host
from dss.server.transport.ports import Transport

BACKOFF_ELECTIONS: Final = 2
"""How long a member refrains from campaigning when told to back off, by default.

The unit is the maximum election timeout. Every other voter campaigns within one such timeout, so
the member misses at least one election.
"""
TRANSFER_POLL_S: Final = 0.01


class RaftAdmin:
    """Serves the administrative Raft API for this node.

    Args:
        host: None on a cache node, which has no Raft groups.
        ignores_backoff: in TEST_MODE only, report success for requests to stop campaigning in an
            election, but ignore them.
        problems: returns the causes of the node's problems.
    """

    def __init__(
        self,
        *,
        node_id: str,
        role: str,
        boot_id: str,
        links: Transport,
        host: Host | None,
        ignores_backoff: bool = False,
        feature_level: int = FEATURE_LEVEL,
        problems: Callable[[], list[str]] = list,
    ) -> None:
        self._problems = problems
        self._node_id = node_id
        self._role = role
        self._boot_id = boot_id
        self._links = links
        self._host = host
        self._ignores_backoff = ignores_backoff
        self._feature_level = feature_level

    def status(self) -> dict[str, Any]:
        """Return the body of `GET /v1/raft/status`."""
        links = {
            peer: {"up": bool(link["up"]), "since_ms": int(link["since_ms"])}
            for peer, link in self._links.links().items()
        }
        return {
            "node_id": self._node_id,
            "boot_id": self._boot_id,
            "role": self._role,
            "version": __version__,
            "feature_level": self._feature_level,
            "links": links,
            "groups": self._host.group_status() if self._host is not None else [],
            "problems": describe(self._problems()),
        }

    def events(self, group: int | None, since_ms: int) -> dict[str, Any]:
        """Return the body of `GET /v1/raft/events`, for one group or (with None) for all.

        A group that this node does not have has no events, because partitions move between nodes.
        """
        host = self._host
        assert host is not None, "only lock and queue nodes have this route"
        groups = [gid for gid in sorted(host.engine.groups) if group in (None, gid)]
        now_ms, items = host.events.read(groups, since_ms)
        return {
            "node_id": self._node_id,
            "boot_id": self._boot_id,
            "now_ms": now_ms,
            "started_at_ms": host.events.started_at_ms,
            "items": items,
        }

    def record_restart(
        self, member: str, *, boot_id: str, by: str, caller: str, reason: str
    ) -> list[int]:
        """Record a peer's remediation restart in each group that it votes in. Return their ids.

        The restart interrupts all of these groups, not only the one whose election was stuck.

        Raises:
            NotFound: `member` is not another voter in any of this node's groups.
        """
        host = self._host
        assert host is not None, "only lock and queue nodes have this route"
        shared = [g for g in host.engine.groups.values() if member in g.raft.membership.voters]
        if member == self._node_id or not shared:
            raise NotFound(
                f"{member!r} is not another voter in a Raft group of {self._node_id}: report the "
                "restart to the restarted node's peers"
            )
        for group in shared:
            host.events.peer_restarted(
                group.gid, group.raft.term,
                member=member, boot_id=boot_id, by=by, caller=caller, reason=reason,
            )  # fmt: skip
        return sorted(group.gid for group in shared)

    def backoff(self, group: int, wait_ms: int | None, boot_id: str | None) -> dict[str, Any]:
        """Make this node abandon its candidacy in `group` and not campaign for `wait_ms`.

        Args:
            wait_ms: defaults to BACKOFF_ELECTIONS times the maximum election timeout.
            boot_id: if given, it must match this node's boot id, which changes at each restart.

        Raises:
            NotFound: this node has no such group.
            Conflict: `boot_mismatch` if the node has restarted; `not_candidate` if the node is the
                leader, follows a live leader, or is not a voter.
        """
        host = self._member_of(group)
        if boot_id is not None and boot_id != self._boot_id:
            raise Conflict(
                "boot_mismatch",
                f"{self._node_id} has restarted: its boot id is {self._boot_id}, not {boot_id}",
                boot_id=self._boot_id,
            )
        if wait_ms is None:
            wait_ms = min(BACKOFF_ELECTIONS * host.settings.election_max_ms, BACKOFF_MS_MAX)
        raft = host.engine.groups[group].raft
        before = {"group_id": group, "role": raft.role, "term": raft.term, "wait_ms": wait_ms}
        if not self._ignores_backoff and not host.backoff(group, wait_ms):
            raise Conflict(
                "not_candidate",
                f"{self._node_id} is not a candidate in group {group}: its role is {raft.role}, "
                f"and the leader is {raft.leader}",
                leader=raft.leader,
            )
        host.events.backoff(group, raft.term, wait_ms)
        return before

    async def transfer(self, group: int, to: str | None) -> dict[str, Any]:
        """Transfer leadership of `group`, and wait until another node has become the leader.

        Args:
            to: the target, or None for the most up-to-date voter.

        Raises:
            NotFound: this node has no such group.
            Conflict: `not_leader` if this node is not the leader. `leader` names it, if known.
            Invalid: `to` is not another voter of the group.
            Unavailable: no other node has taken over within two election timeouts.
        """
        host = self._member_of(group)
        raft = host.engine.groups[group].raft
        if not host.is_leader(group):
            raise Conflict(
                "not_leader",
                f"{self._node_id} does not lead group {group}; the leader is {raft.leader}",
                leader=raft.leader,
            )
        others = [voter for voter in raft.membership.voters if voter != self._node_id]
        if not others if to is None else to not in others:
            raise Invalid(
                f"field 'to': expected another voter of group {group}: {', '.join(others)}"
            )
        term = raft.term
        host.transfer(group, to)
        loop = asyncio.get_running_loop()
        until = loop.time() + 2 * host.settings.election_max_ms / 1000
        while raft.leader in (None, self._node_id):
            if loop.time() > until:
                raise Unavailable(
                    f"{to or 'no other voter'} has not taken over group {group} in time",
                    retry_after_ms=host.settings.election_max_ms,
                )
            await asyncio.sleep(TRANSFER_POLL_S)
        return {"group_id": group, "leader": raft.leader, "term": max(raft.term, term)}

    def _member_of(self, group: int) -> Host:
        if self._host is None or group not in self._host.engine.groups:
            raise NotFound(f"{self._node_id} does not have group {group}")
        return self._host
