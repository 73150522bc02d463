"""Raises the feature level of the Raft groups that this node leads.

A group's feature level decides which commands and behaviours of newer releases it may use.
"""

import logging
from typing import TYPE_CHECKING, Final

from dss.base.tasks import PeriodicTimer
from dss.server.core.raft.messages import Member
from dss.server.engine.levels import target_level

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

log = logging.getLogger("dss.raft")

POLL_INTERVAL_S: Final = 0.2
"""How often the leader of a group below this node's feature level checks whether all members
support a higher one. A new cluster is not ready before that check.
"""


class LevelUpgrader:
    """Enables a newer release's features in a Raft group once all its members support them.

    It does so by raising the group's feature level, and only in groups that this node leads.
    """

    def __init__(self, host: Host) -> None:
        self._host = host
        self._timer = PeriodicTimer(self._check, lambda: POLL_INTERVAL_S, host.loop)
        self._under_way: dict[int, None] = {}
        self._is_stopped = False

    async def start(self) -> None:
        self._host.on_role(lambda group, role, term, leader: self._schedule())
        self._schedule()

    async def stop(self) -> None:
        self._is_stopped = True
        self._timer.stop()

    def readiness(self) -> str | None:
        engine = self._host.engine
        for gid, group in engine.groups.items():
            # The log's level counts, because without a leader the machine has replayed nothing. An
            # empty log is new, and its node must be ready even if the first election is stuck.
            has_old_log = group.level < engine.level_min and group.raft.last_index > 0
            # A learner may be copying an old log, but this node serves nothing from that replica.
            if has_old_log and group.raft.membership.is_voter:
                return (
                    f"group {gid} is at feature level {group.level}, and serves from level "
                    f"{engine.level_min}: start a quorum of its members with this release"
                )
        return None

    def _schedule(self) -> None:
        if not self._is_stopped:
            self._timer.start()

    def _check(self) -> None:
        own = self._host.engine.feature_level
        is_behind = False
        for gid, group in self._host.engine.groups.items():
            # A leader's level never falls, so other groups can wait for the next change of role.
            if group.level < own and self._host.is_leader(gid):
                is_behind = True
                level = target_level(group, own, self._supports)
                if level and gid not in self._under_way:
                    self._raise(gid, level)
        if not is_behind:
            self._timer.stop()

    def _raise(self, gid: int, level: int) -> None:
        self._under_way[gid] = None

        def done(code: str) -> None:
            del self._under_way[gid]
            if code:
                log.info(
                    "group %d could not be raised to feature level %d yet: %s", gid, level, code
                )

        self._host.engine.raise_level(gid, level, done)

    def _supports(self, member: Member) -> int:
        peer = self._host.links.peer(member.node_id)
        if peer is None or peer.incarnation != member.incarnation:
            return 0
        return peer.feature_level
