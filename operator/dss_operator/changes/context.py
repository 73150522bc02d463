"""The inputs that the steps of a reconcile share, and what they report for status and Events."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from datetime import UTC, datetime

import msgspec

from dss.base.redaction import repr_without
from dss.deploy.kube import ClusterRef
from dss.deploy.model import DSSCluster
from dss_operator.changes.rollout import node_problem
from dss_operator.clients.events import Event
from dss_operator.clients.node_client import MemberStatus
from dss_operator.observe.members import pod_ready, pods_by_member
from dss_operator.plan.last_applied import Stage
from dss_operator.state import Object, Observed


class Findings(msgspec.Struct, kw_only=True):
    """What the steps of one reconcile report, for the status and for Events."""

    in_progress: list[tuple[str, str]] = []
    """The changes in progress, as (reason, message) for the Progressing condition."""
    refused: list[str] = []
    warnings: list[str] = []
    """The settings that are accepted, but should be corrected."""
    plaintext: list[str] = []
    """The uses of plaintext that the spec does not request."""
    degraded: list[tuple[str, str]] = []
    """The problems found, as (reason, message) for the Degraded condition."""
    lost_machines: set[str] = set()
    """The machines that a MachineLost message names as not responding."""
    hints: dict[str, str] = {}
    """Advice for the administrator on each unschedulable pod, by pod name."""
    unmoved: list[str] = []
    """Why members that share a machine are not being moved."""
    layout: dict[str, int] = {}
    """The queue `partitions` and `replicationFactor` of the data on the volumes.

    The dict is empty except in the reconcile that first reads these values from the queue nodes.
    """
    restored: tuple[bool, str] | None = None
    """Whether the backup in `spec.restoreFrom` was restored, and a message for the status.

    None except in the reconcile that first learns the result.
    """
    in_transit: set[str] = set()
    """The members that are joining or leaving. The Ready and Degraded conditions ignore them."""
    withdrawn: set[str] = set()
    """The StatefulSets whose rollout is suspended, because their template is already obsolete."""
    events: list[Event] = []
    events_if_applied: list[Event] = []
    """The Events to emit only once the rendered objects have been stored."""
    members_changed: bool = False
    """True if this reconcile changed the membership, so the polled Raft status is stale."""
    tls: Object | None = None
    """The value of `status.tls`: empty without TLS, and None if no reconcile has computed it."""
    https: bool = False
    """True if clients should reach the nodes over TLS."""


class ReconcileContext(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs of one reconcile of a cluster.

    The steps of the reconcile add their progress messages, problems and Events to `findings`.
    """

    spec: DSSCluster
    """The spec as the user wrote it, which the cluster may not have reached yet."""
    ref: ClusterRef
    observed: Observed
    status: Object
    """The resource's status, as last written."""
    ever_ready: bool
    """True if the cluster has ever been ready."""
    poll: Callable[[], Awaitable[Mapping[str, MemberStatus]]]
    """Returns the Raft status of all members. Only the first call polls them."""
    token: str
    now: float
    """The time at which the reconcile started, in Unix seconds."""
    findings: Findings

    @property
    def time(self) -> datetime:
        return datetime.fromtimestamp(self.now, UTC)

    def addresses(self) -> dict[str, str]:
        """Return the pod IP address of each ready member."""
        pods = pods_by_member(self.observed)
        return {m: pod["status"]["podIP"] for m, pod in sorted(pods.items()) if pod_ready(pod)}

    def retained_members(self, role: str, stage: Stage) -> list[str]:
        """Return the members of a node role that have fully joined and will stay after scaling."""
        return member_ids(role, min(self.spec.replicas(role), stage.pods - stage.in_transit))

    async def describe_unhealthy(self, members: Iterable[str]) -> str:
        """Describe the members that are unready, disconnected or behind, or return "" if none is.

        All `members` must have the same node role (lock, queue or cache).
        """
        members = list(members)
        ready, statuses = self.addresses().keys() & members, await self.poll()
        problems = {
            member: node_problem(member, ready, statuses) if member in ready else "is not ready"
            for member in members
        }
        return ", ".join(f"{member} {problem}" for member, problem in problems.items() if problem)

    async def responds(self, member: str) -> bool:
        member_status = (await self.poll()).get(member)
        return member_status is not None and member_status.body is not None

    async def describe_unresponsive(self) -> str:
        """Return a message that names the ready members whose status poll failed, or "" if none."""
        unresponsive = [member for member in self.addresses() if not await self.responds(member)]
        return f"{', '.join(unresponsive)} did not report a feature level" if unresponsive else ""

    def __repr__(self) -> str:
        return repr_without(self, "token")


def member_ids(role: str, last: int, first: int = 1) -> list[str]:
    return [f"{role}-{ordinal}" for ordinal in range(first, last + 1)]
