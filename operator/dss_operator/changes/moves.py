"""Decides which member should move to another machine, and whether it may. mover.py moves it.

Safety:

* One member moves at a time, from its eviction until it has all its data again.
* A member is evicted only while the others of its component are healthy, and have all its data.
  They are polled again before its PVC is deleted. Only a local volume's PVC is deleted.
* That PVC is deleted only after the probe has run on the target, with a volume of the same kind.
* An automatic move also needs healing to be on, and a healthy cluster with no change in progress.

Progress:

* While a machine holds more members than their component can lose, and a free machine can run one
  of them, one of them moves. A machine is *free* if it would not then hold too many itself.
* An automatic move that restarts a member without reducing that excess doubles the wait for the
  next one. If the scheduler was the cause, its target is not tried again.
"""

from collections import Counter
from typing import Final

from dss.server.common.node_problems import CATCH_UP_STUCK, DISK_FULL, DISK_STALLED
from dss_operator.changes.context import ReconcileContext, member_ids
from dss_operator.changes.healing import reason_data_is_needed
from dss_operator.changes.rollout import is_rolling, pods_of
from dss_operator.observe.members import groups_of, pod_ready, replicas_of
from dss_operator.observe.redis_pair import newest_report, serving_primary
from dss_operator.observe.store_health import PROMOTE
from dss_operator.state import Object

COMPONENTS: Final = ("lock", "queue", "redis", "cache")
"""The components whose members can move, the most urgent first."""
FAILURES_MAX: Final = 3
"""How many targets the scheduler may ignore before a component's automatic moves stop."""
_IMPAIRED: Final = frozenset({CATCH_UP_STUCK, DISK_FULL, DISK_STALLED})
"""The problems with which a ready member cannot be counted on for a quorum."""


class Refused(Exception):
    """The move cannot start or continue, for the reason in the message."""


class Component:
    """The members of one component, and their machines."""

    def __init__(self, context: ReconcileContext, name: str) -> None:
        self._context, self.name = context, name
        observed, cluster = context.observed, context.ref.name
        self.stateful_set = observed.owned.get(("StatefulSet", f"{cluster}-{name}"), {})
        self.members = member_ids(name, replicas_of(observed, f"{cluster}-{name}"))
        pods = pods_of(observed, self.stateful_set) if self.members else {}
        self.pods = {m: pod for m in self.members if (pod := pods.get(f"{cluster}-{m}"))}
        self.machines = {m: pod["spec"].get("nodeName", "") for m, pod in self.pods.items()}
        self._counts = Counter(filter(None, self.machines.values()))
        self._replicas = len(self.members)
        if name == "queue":  # the data overrides the spec
            declared = context.spec.queue.replication_factor
            self._replicas = context.status.get("queue", {}).get("replicationFactor", declared)
        self._tolerated = (self._replicas - 1) // (2 if name in ("lock", "queue") else 1)

    def pvc(self, member: str) -> Object | None:
        return self._context.observed.pvcs.get(f"data-{self._context.ref.name}-{member}")

    def is_free(self, machine: str) -> bool:
        return self._counts[machine] < max(self._tolerated, 1)

    @property
    def crowded(self) -> list[str]:
        """The members on machines whose loss would stop the component."""
        return [m for m, at in self.machines.items() if self._counts[at] > self._tolerated > 0]

    @property
    def is_spread(self) -> bool:
        return self._counts.total() == len(self.members) and not self.crowded

    async def next_to_move(self) -> str:
        """Return the crowded member that leads the least."""
        statuses = await self._context.poll()
        primary = serving_primary(newest_report(statuses))

        def leads(member: str) -> int:
            groups = groups_of(statuses.get(member))
            return (member == primary) + sum(group["role"] == "leader" for group in groups)

        return min(reversed(self.crowded), key=leads)

    async def problem(self, without: str = "") -> str:
        """Return why the members other than `without` are not fully healthy, or ""."""
        context, members = self._context, [m for m in self.members if m != without]
        if unready := [m for m in members if not pod_ready(self.pods.get(m))]:
            return f"{unready[0]} is not ready"
        statuses = await context.poll()
        if self.name == "redis":
            pair = newest_report(statuses)
            if len(self.members) < 2 or (pair and pair.state == "replicated"):
                return ""
            is_standby_missing = without and pair and PROMOTE not in pair.advice
            return "" if is_standby_missing else "the Redis pair has no standby"
        if unhealthy := await context.describe_unhealthy(members):
            return unhealthy
        for member in members:
            for cause in sorted(_IMPAIRED & set((statuses[member].body or {}).get("problems", ()))):
                return f"{member} reports {cause}"
            for group in groups_of(statuses[member]):
                joining = set(group.get("learners") or ())
                if not group.get("leader"):
                    return f"Raft group {group['group_id']} has no leader"
                if joining - {without} or len(joining.union(group["voters"])) < self._replicas:
                    return f"Raft group {group['group_id']} is still copying its data"
        return ""


async def cluster_problem(context: ReconcileContext) -> str:
    """Return why no member may move automatically now, or ""."""
    for name in COMPONENTS:
        component = Component(context, name)
        if context.findings.in_progress or (
            component.members and is_rolling(context.observed, f"{context.ref.name}-{name}")
        ):
            return "another change is in progress"
        if problem := await component.problem():
            return problem
    return ""


async def reason_to_stay(context: ReconcileContext, member: str) -> str:
    """Return why the cluster cannot do without a member and its volume now, or "".

    The member itself may be down, as it is after its machine was drained.
    """
    component = Component(context, member.partition("-")[0])
    if context.findings.in_transit or context.ref.redis_stage not in ("single", "paired"):
        return "the cluster is being scaled"
    if component.name == "redis" and len(component.members) == 1:
        return "it has the only copy of its data"
    statuses = await context.poll()
    locks = (polled for name, polled in statuses.items() if name.startswith("lock-"))
    if not any(group["role"] == "leader" for polled in locks for group in groups_of(polled)):
        return "the lock nodes have no leader"
    problem = await component.problem(without=member)
    return problem or await reason_data_is_needed(context, component.name, member)
