"""Ends stuck Raft elections in one cluster, by executing the actions that `dss.remediation` picks.

Each action is recorded in the DSSCluster's status before it is executed, and its outcome is
recorded afterwards. If the operator crashes in between, it finds the record on restart and does not
repeat the action.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

import msgspec

from dss.base.redaction import repr_without
from dss.deploy.model import DSSCluster
from dss.remediation import (
    Action,
    Diagnosis,
    Policy,
    Record,
    SampleWindow,
    decide,
    diagnose,
    failed_sample,
    parse_status,
)
from dss.remediation.record import DONE
from dss_operator.clients.events import Event, EventType
from dss_operator.clients.kube import PODS, ApiError, Kube
from dss_operator.clients.node_client import MemberStatus, NodeClient, NodeError
from dss_operator.observe.members import pod_ready
from dss_operator.state import Object

log = logging.getLogger("dss_operator.remediator")

REASONS: Final[Mapping[str, str]] = {
    "backoff": "RemediationBackoff",
    "restart": "RemediationRestart",
    "alert": "RemediationAlert",
    "recovered": "RemediationRecovered",
}
SAMPLES_PER_WINDOW: Final = 6
"""How often the lock nodes are polled per observation window (`spec.remediation.windowSeconds`).

This is twice the minimum that the diagnosis of a stuck election needs.
"""
OUTCOME_UNKNOWN: Final = "unknown: the operator restarted during the action"


def policy_of(spec: DSSCluster | None) -> Policy:
    """Return the policy for ending stuck elections. Its mode is Off if the spec is invalid."""
    if spec is None:
        return Policy(mode="Off")
    given = spec.remediation
    return Policy(
        mode=given.mode,
        window_ms=given.window_seconds * 1_000,
        cooldown_ms=given.cooldown_seconds * 1_000,
        max_per_hour=given.max_per_hour,
    )


def sample_interval_s(policy: Policy, longest_s: float) -> float:
    """Return the seconds between two polls of the lock nodes, at most `longest_s`.

    Diagnosing a stuck election takes several polls within `policy.window_ms`. The interval is short
    enough that the window has enough polls even if one is late.
    """
    return min(longest_s, policy.window_ms / 1_000 / SAMPLES_PER_WINDOW)


class Target(msgspec.Struct, frozen=True, kw_only=True):
    """The pod, address and API token of a lock node that is acted on to end a stuck election."""

    namespace: str
    pod: str
    pod_uid: str
    address: str
    token: str

    def __repr__(self) -> str:
        return repr_without(self, "token")


class Remediator:
    """Monitors one cluster's elections, and remediates those that are stuck.

    Args:
        cluster: the cluster's name, for log lines.
        store: writes the history of actions to the DSSCluster's status. Each action is stored
            before it is executed.
        emit: emits Events.
        count: called with (action, reason) to count a decision in the metrics.
    """

    def __init__(
        self,
        kube: Kube,
        nodes: NodeClient,
        cluster: str,
        *,
        store: Callable[[Record], Awaitable[None]],
        emit: Callable[[list[Event]], Awaitable[None]],
        count: Callable[[str, str], None],
    ) -> None:
        self._kube = kube
        self._nodes = nodes
        self._cluster = cluster
        self._store = store
        self._emit = emit
        self._count = count
        self._window = SampleWindow(Policy().window_ms)
        self._members: list[str] = []
        self._idle_reason = ""
        self.record = Record()
        self.record_error = ""
        self.diagnoses: list[Diagnosis] = []

    def load(self, status: Mapping[str, Any], *, merge: bool = False) -> None:
        """Load the history of attempts to end stuck Raft elections from the DSSCluster's status.

        Another operator process may have written that history.

        Args:
            merge: if True, add to the history in memory instead of replacing it.
        """
        try:
            stored = Record.from_status(status.get("remediation"))
            self.record = stored.merged(self.record) if merge else stored
            self.record_error = ""
        except ValueError as error:
            self.record_error = str(error)
            return
        self.record = self.record.finish(OUTCOME_UNKNOWN)

    def observe(
        self,
        statuses: Mapping[str, MemberStatus],
        policy: Policy,
        now_ms: int,
        volatile: frozenset[str],
    ) -> list[Diagnosis]:
        """Record the lock nodes' statuses, and diagnose each Raft group for a stuck election.

        `volatile` holds the members that have no PVC, and so would lose their data in a restart.
        """
        members = self._members = sorted(statuses)
        if self._window.window_ms != policy.window_ms:
            self._window = SampleWindow(policy.window_ms)
        self._window.retain(members)
        for member, member_status in statuses.items():
            if member_status.body is None:
                self._window.add(failed_sample(member, member_status.at_ms, member_status.reason))
            else:
                self._window.add(parse_status(member, member_status.body, member_status.at_ms))
        samples = self._window.samples()
        self.diagnoses = diagnose(samples, members, policy, now_ms, volatile=volatile)
        return self.diagnoses

    async def act(
        self,
        policy: Policy,
        busy: str,
        now: float,
        target: Callable[[str], Target | None],
    ) -> Action:
        """Choose at most one action to end a stuck Raft election, execute it, and return it.

        Args:
            busy: why no member may be disrupted now, or "".
            now: Unix time in seconds.
            target: returns a member's pod, address and token, or None if it is unreachable.
        """
        if self.record_error:
            return Action(kind="none", reason="Unreadable", message=self.record_error)
        if not self.diagnoses:
            return Action(kind="none", reason="Unseen", message="no member has been polled yet")
        action = decide(self.diagnoses, policy, self.record.history, busy, now)
        if action.kind == "none":
            self._log_idle(action)
            return action
        disruptive = action.kind in ("backoff", "restart") and not action.dry_run
        reached = target(action.member) if disruptive else None
        if disruptive and reached is None:
            return Action(
                kind="none", reason="Unreachable", message=f"{action.member} is unreachable"
            )
        before, self.record = self.record, self.record.begin(action, now)
        try:
            await self._store(self.record)
        except Exception:
            self.record = before  # nothing was executed, so this step is still due
            raise
        self._count(action.kind, action.reason)
        await self._emit([_event(action)])
        if reached is not None:
            outcome = await self._execute(action, reached)
            self.record = self.record.finish(outcome)
            if action.kind == "restart" and outcome == DONE:
                peers = [target(member) for member in self._members if member != action.member]
                await asyncio.gather(*(self._report_restart(action, p) for p in peers if p))
            await self._store(self.record)
            if outcome != DONE:
                reason = REASONS[action.kind] + "Failed"
                await self._emit([Event("Warning", reason, f"{action.member}: {outcome}")])
        return action

    def _log_idle(self, action: Action) -> None:
        """Log and count the reason for not intervening in an election, when that reason changes."""
        if action.reason != self._idle_reason:
            self._idle_reason = action.reason
            self._count("none", action.reason)
            log.info("%s: nothing to do: %s: %s", self._cluster, action.reason, action.message)

    async def _execute(self, action: Action, target: Target) -> str:
        """Tell a Raft candidate to stop campaigning, or restart its pod, as `action` specifies.

        Return `DONE`, or why the action failed.
        """
        if action.kind == "backoff":
            return await self._back_off(action, target)
        try:
            return await self._restart(target)
        except ApiError as error:
            return f"not restarted: {error}"

    async def _back_off(self, action: Action, target: Target) -> str:
        body = {"group_id": action.group_id, "boot_id": action.boot_id}
        try:
            await self._nodes.post(target.address, "/v1/raft/backoff", target.token, body)
        except NodeError as error:
            return f"backoff failed: {error}"
        return DONE

    async def _report_restart(self, action: Action, peer: Target) -> None:
        """Add a restart to a peer's Raft events, which the console shows.

        A failure is only logged.
        """
        body = action.restart_report("dss-operator")
        try:
            await self._nodes.post(peer.address, "/v1/raft/events", peer.token, body)
        except NodeError as error:
            log.info("%s: %s did not record the restart: %s", self._cluster, peer.pod, error)

    async def _restart(self, target: Target) -> str:
        """Restart the target pod. Return `DONE`, or why it was not restarted.

        A ready pod is evicted, which respects its disruption budget. The pod is read first, because
        an eviction with a stale UID is refused but still consumes the budget. An unready pod is
        deleted instead: it is not serving, and the budget could block the restart that it needs.
        """
        pod = await self._kube.get(PODS, target.namespace, target.pod)
        problem = _target_mismatch(pod, target)
        if problem or pod is None:
            return problem
        if pod_ready(pod):
            await self._kube.evict(target.namespace, target.pod, target.pod_uid)
        else:
            deleted = await self._kube.delete(
                PODS, target.namespace, target.pod, uid=target.pod_uid
            )
            if not deleted:
                return "not restarted: the pod was replaced meanwhile"
        return DONE


def _target_mismatch(pod: Object | None, target: Target) -> str:
    if pod is None:
        return "not restarted: the pod is gone"
    if pod["metadata"]["uid"] != target.pod_uid:
        return "not restarted: the pod was replaced meanwhile"
    if pod["metadata"].get("deletionTimestamp"):
        return "not restarted: the pod is already terminating"
    return ""


def _event(action: Action) -> Event:
    prefix = "dry run, nothing was done: " if action.dry_run else ""
    kind: EventType = "Normal" if action.kind == "recovered" else "Warning"
    return Event(kind, REASONS[action.kind], f"{prefix}{action.message}")
