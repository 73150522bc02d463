"""Decides whether a lock or queue node may grant anything, and announces the tokens it grants."""

import asyncio
import logging
from collections.abc import Callable, Sequence
from contextlib import suppress
from time import monotonic
from typing import Final, Protocol

from dss.base.errors import DssError, Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP, LOCK_GROUP, META_GROUP
from dss.base.tasks import BackgroundService, supervised
from dss.server.engine.ports import Consensus
from dss.server.services.installation import Installation
from dss.server.services.rollback.witness import Rollback, Witness

log = logging.getLogger("dss.node")

ANNOUNCE_INTERVAL_S: Final = 0.25
"""The first token after a pause is announced at once, and further ones at this interval."""
SCAN_INTERVAL_S: Final = 0.02
"""How often a node that applies entries without granting anything looks for new tokens."""
CONFIRM_INTERVAL_S: Final = 0.1
TRUST_S: Final = 0.1
"""How long the absence of any doubt is remembered, so that a request need not check again."""
_WAITING: Final = "waiting for another node to confirm that this node's data is the latest"


class Groups(Consensus, Protocol):
    """What the check needs to know about all of a node's Raft groups."""

    node_id: str
    has_applied: asyncio.Event
    applied_groups: set[int]

    def joined_groups(self) -> list[int]: ...


class RollbackCheck(BackgroundService):
    """Refuses grants, and keeps the node unready, while it has reason to doubt its data.

    Args:
        doubts: further checks. Each returns its reason to doubt this node's data, or "".
    """

    def __init__(
        self,
        host: Groups,
        witness: Witness,
        installation: Installation,
        doubts: Sequence[Callable[[], str]],
    ) -> None:
        super().__init__()
        self._host = host
        self._witness = witness
        self._installation = installation
        self._doubts = (*doubts, self._rollback, self._foreign_store)
        self._trusted_until_s = 0.0
        self._announced_id = ""

    def readiness(self) -> str | None:
        for doubt in self._doubts:
            if reason := doubt():
                return reason
        return None if self._witness.is_settled else _WAITING

    def refusal(self, group: int) -> Unavailable | None:
        """Return the error for a request that would issue a token or id of `group`, or None."""
        if monotonic() < self._trusted_until_s and not self._witness.rollbacks:
            return None
        reason = self.readiness()
        behind = self._behind()
        if reason is None and group in behind:
            reason = "catching up with its log"
        if reason is not None:
            message = f"{self._host.node_id} grants nothing: {reason}"
            return Unavailable(message, retry_after_ms=250)
        if not behind:
            self._trusted_until_s = monotonic() + TRUST_S
        return None

    def is_rolled_back(self) -> bool:
        """Return True if a leader has proven a rollback, which ends only when that node stops."""
        return bool(self._witness.rollbacks)

    def announce(self) -> bool:
        """Send the witnesses the new tokens of the groups that this node leads, if it has any."""
        host = self._host
        if self._announced_id != self._installation.id:
            # The record of another installation, or of none, lacks the tokens of idle groups too.
            self._announced_id = self._installation.id
            host.applied_groups.update(host.joined_groups())
        led = filter(host.is_leader, sorted(host.applied_groups - {META_GROUP}))
        tokens = {group: host.machine(group).last_token for group in led}
        has_news = self._witness.announce(tokens)
        host.applied_groups.clear()
        # The witness ignores a token that is ahead of its clock, so that group is checked again.
        recorded = self._installation.tokens
        host.applied_groups.update([g for g, token in tokens.items() if token > recorded.get(g, 0)])
        return has_news

    def _tokens(self) -> dict[int, int]:
        """Return the latest token of each local replica."""
        groups = (group for group in self._host.joined_groups() if group != META_GROUP)
        return {group: self._host.machine(group).last_token for group in groups}

    async def start(self) -> None:
        await super().start()
        self._tasks.spawn(self._examine_evidence())

    @supervised
    async def _run(self) -> None:
        has_applied = self._host.has_applied
        while True:
            await has_applied.wait()
            has_news = self.announce()
            has_applied.clear()  # Only now, so that an announcement that fails is retried.
            await asyncio.sleep(ANNOUNCE_INTERVAL_S if has_news else SCAN_INTERVAL_S)

    @supervised
    async def _examine_evidence(self) -> None:
        logged = ""
        while True:
            self._witness.has_evidence.clear()
            for group in filter(self._host.is_leader, sorted(self._behind())):
                if self._host.node_id not in self._witness.rollbacks:
                    await self._confirm(group)
            # A follower may only lack the id and the tokens because it is still catching up.
            has_latest_data = self._installation.id and self._host.is_leader(LOCK_GROUP)
            reason = self._rollback() or (self._foreign_store() if has_latest_data else "")
            if reason and reason != logged:
                log.error("%s grants nothing: %s", self._host.node_id, reason)
            logged = reason
            if self._behind() or self._foreign_store():
                await asyncio.sleep(CONFIRM_INTERVAL_S)
            else:
                await self._witness.has_evidence.wait()

    async def _confirm(self, group: int) -> None:
        """Find out whether a group that this node leads lacks committed tokens."""
        witnessed = self._witness.evidence[group]
        with suppress(DssError):
            # A deposed leader, or one that is still applying its log, is behind for good reasons.
            await self._host.read(group)
            if (token := self._host.machine(group).last_token) < witnessed:
                self._witness.report_rollback(Rollback(group, token, witnessed))

    def _behind(self) -> set[int]:
        """Return the groups whose local replica lacks a token that a witness has seen."""
        evidence = self._witness.evidence
        tokens = dict.fromkeys(self._host.recovered_groups(), 0) | self._tokens()
        return {group for group, token in tokens.items() if token < evidence.get(group, 0)}

    def _rollback(self) -> str:
        if not self.is_rolled_back():
            return ""
        found = min(self._witness.rollbacks.values(), key=lambda rollback: rollback.group)
        group = found.group
        name = "the locks" if group == LOCK_GROUP else f"partition {group - FIRST_PARTITION_GROUP}"
        return (
            f"the data was rolled back to an older copy, and fencing tokens would repeat ({name}: "
            f"token {found.token}, but {found.witnessed} was issued). Put the latest data "
            "directories back. To keep this copy and raise the tokens, stop all nodes, and run "
            "dss recover"
        )

    def _foreign_store(self) -> str:
        """Doubt a cluster that has never issued a token, if its backing store has a past."""
        owners = set(self._witness.store_owners.values()) - {"", self._installation.id}
        if not owners or self._installation.tokens or any(self._tokens().values()):
            return ""
        return (
            f"fencing tokens would start from 1, but the backing store belongs to installation "
            f"{min(owners)}. If this is that cluster, put its data directories back. For a new "
            "cluster with new tokens, use an empty store, or take this one over: dss store adopt "
            f"{min(owners)}"
        )
