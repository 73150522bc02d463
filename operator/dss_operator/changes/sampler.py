"""Samples a cluster's members between reconciles, and has stuck Raft elections remediated."""

from collections.abc import Callable, Collection
from functools import partial

from dss_operator.changes.context import Findings
from dss_operator.changes.remediator import Remediator, Target, policy_of
from dss_operator.changes.rollout import generation_unobserved
from dss_operator.changes.secret_cache import SecretCache
from dss_operator.clients.node_client import MemberStatus, NodeClient
from dss_operator.metrics import Metrics
from dss_operator.observe.members import pods_by_member, volatile_members
from dss_operator.observe.poller import StatusPoller
from dss_operator.plan.apply import Outcome
from dss_operator.state import Observed, Resource, ever_ready


class Sampler:
    """Polls one cluster's members, and passes the lock nodes' statuses to its `Remediator`."""

    def __init__(
        self,
        nodes: NodeClient,
        remediator: Remediator,
        secrets: SecretCache,
        metrics: Metrics,
        clock: Callable[[], float],
    ) -> None:
        self._poller = StatusPoller(nodes, clock)
        self._remediator = remediator
        self._secrets = secrets
        self._metrics = metrics
        self._clock = clock
        self._any_lock_responded = False

    @property
    def statuses(self) -> dict[str, MemberStatus]:
        """The latest status of each member."""
        return self._poller.statuses

    async def poll(
        self, resource: Resource, observed: Observed, *, all_roles: bool = False
    ) -> None:
        """Poll the members as `StatusPoller.poll` does, and diagnose the lock nodes' elections."""
        token = self._secrets.operator_token
        locks = await self._poller.poll(resource.name, observed, token, all_roles=all_roles)
        self._any_lock_responded |= any(each.body is not None for each in locks.values())
        if self._any_lock_responded or ever_ready(resource):
            policy, now_ms = policy_of(resource.spec), round(self._clock() * 1_000)
            self._remediator.observe(locks, policy, now_ms, volatile_members(observed))
        stuck = any(diagnosis.state == "ElectionStuck" for diagnosis in self._remediator.diagnoses)
        self._metrics.stuck.labels(resource.namespace, resource.name).set(stuck)

    async def remediate(
        self, resource: Resource, observed: Observed, busy: str, now: float
    ) -> None:
        """Act on a stuck election that the last poll has found, as `Remediator.act` does."""
        locks = (each for member, each in self.statuses.items() if member.startswith("lock-"))
        if not ever_ready(resource) and any(each.body is None for each in locks):
            return  # A lock node has yet to start, and the Ready condition reports why.
        target = partial(self._target, resource.namespace, observed)
        await self._remediator.act(policy_of(resource.spec), busy, now, target)

    def _target(self, namespace: str, observed: Observed, member: str) -> Target | None:
        member_status = self.statuses.get(member)
        address = (pods_by_member(observed).get(member, {}).get("status") or {}).get("podIP")
        if member_status is None or not member_status.pod_uid or not address:
            return None
        return Target(
            namespace=namespace,
            pod=member_status.pod,
            pod_uid=member_status.pod_uid,
            address=address,
            token=self._secrets.operator_token,
        )


def lock_disruption(
    cluster: str, observed: Observed, restarting: Collection[str], outcome: Outcome, last: Findings
) -> str:
    """Return what is disrupting the lock nodes, so that a remediation must wait, or "".

    Args:
        restarting: the pods that the operator is restarting.
        outcome, last: the results of the last reconcile.
    """
    locks = f"{cluster}-lock"
    live = observed.owned.get(("StatefulSet", locks))
    changed = outcome.affects("StatefulSet", locks) or live is None or generation_unobserved(live)
    if changed or any(pod.startswith(f"{locks}-") for pod in restarting):
        return "the lock nodes are being rolled out"
    if any(member.startswith("lock-") for member in last.in_transit):
        return "the lock nodes are being scaled"
    terminating = [
        member
        for member, pod in pods_by_member(observed).items()
        if member.startswith("lock-") and pod["metadata"].get("deletionTimestamp")
    ]
    return f"{', '.join(terminating)} is terminating" if terminating else ""
