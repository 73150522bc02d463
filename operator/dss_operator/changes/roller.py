"""Restarts pods with an outdated template, in the order that rollout.py allows.

If the operator crashes during a rollout, its successor continues with the pods that still have an
old revision.
"""

from collections.abc import Awaitable, Callable, Mapping
from http import HTTPStatus
from typing import Final

import msgspec

from dss.deploy.model import ROLES, DSSCluster
from dss_operator.changes.inplace import InPlaceUpdater
from dss_operator.changes.rollout import (
    Restart,
    Rollout,
    is_rolling,
    plan_rollout,
    tolerated_failures,
    uses_on_delete,
)
from dss_operator.clients.events import Event
from dss_operator.clients.kube import PODS, ApiError, Kube
from dss_operator.clients.node_client import MemberStatus
from dss_operator.observe.members import pod_ready, unready_for
from dss_operator.state import Observed

RESTART_GRACE_S: Final = 120.0
"""How long a restarted pod may take to become ready before it is reported as missing."""
GONE_AFTER_S: Final = 600.0
"""A pod that is unready for this long counts as gone.

A rollout may proceed without such a pod, if enough other nodes of its role remain to keep serving.
"""


class PodRoller:
    """Performs the rolling restarts of one cluster.

    Attributes:
        rollout: the restarts that the last reconcile planned, whether or not they succeeded.
    """

    def __init__(self, kube: Kube, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._clock = clock
        self._restarted: dict[str, tuple[str, float]] = {}
        """For each recently restarted pod, by name: the old pod's UID and the restart time."""
        self._unproven: set[str] = set()
        """The pods that were healthy until their restart, and have not been ready since.

        The new pod template may be the cause, so the rollout waits for these pods however long they
        stay unready.
        """
        self._inplace = InPlaceUpdater(kube)
        self._progress_at = float("-inf")
        """When the rollout started or last restarted a pod."""
        self.rollout = Rollout()

    async def roll(
        self,
        cluster: str,
        namespace: str,
        spec: DSSCluster,
        observed: Observed,
        poll: Callable[[], Awaitable[Mapping[str, MemberStatus]]],
        now: float,
    ) -> list[Event]:
        """Restart the outdated pods that can safely restart now. Return the Events to emit.

        May raise ApiError or LeaseNotHeld.

        Args:
            poll: fetches the members' current Raft status. It is called only if a pod is outdated.
            now: Unix time in seconds.
        """
        previous, self.rollout = self.rollout, Rollout()
        self._unproven = {name for name in self._unproven if not pod_ready(observed.pods.get(name))}
        if _rollout_pending(observed):
            await self._inplace.update_pods(namespace, observed)
        if not _rollout_pending(observed):
            return []
        gone = gone_pods(observed, now) - self._unproven
        unready = {name: unready_for(pod, now) for name, pod in observed.pods.items()}
        statuses = await poll()
        self.rollout = rollout = plan_rollout(cluster, spec, observed, statuses, unready, gone)
        if rollout.restarts or not previous.waits:
            self._progress_at = self._clock()
        events, refused = [], []
        for restart in rollout.restarts:
            problem = await self._restart(namespace, restart)
            if problem:
                refused.append(f"{restart.pod}: {problem}")
                continue
            if not restart.idle:  # an idle pod was already unavailable before the restart
                self._restarted[restart.pod] = (restart.uid, self._clock())
            if restart.was_healthy:
                self._unproven.add(restart.pod)
            message = f"restarting {restart.pod}: its template changed"
            events.append(Event("Normal", "Restarted", message))
        self.rollout = msgspec.structs.replace(rollout, waits=(*rollout.waits, *refused))
        return events

    def add_wait(self, reason: str) -> None:
        """Report a further reason for which the last planned step could not be taken."""
        self.rollout = msgspec.structs.replace(self.rollout, waits=(*self.rollout.waits, reason))

    @property
    def busy(self) -> bool:
        """True if a rollout has made progress recently, so the next reconcile should come soon."""
        rollout = self.rollout
        return (
            bool(rollout.restarts or rollout.waits or rollout.promote)
            and self._clock() < self._progress_at + RESTART_GRACE_S
        )

    def restarting(self, observed: Observed) -> frozenset[str]:
        """Return the pods that a rollout restarted recently, and that are not ready again yet."""
        oldest = self._clock() - RESTART_GRACE_S
        for name, (uid, at) in list(self._restarted.items()):
            pod = observed.pods.get(name)
            back = pod is not None and pod["metadata"]["uid"] != uid and pod_ready(pod)
            if back or at < oldest:
                del self._restarted[name]
        return frozenset(self._restarted)

    async def _restart(self, namespace: str, restart: Restart) -> str:
        """Evict or delete a pod. If the API server refuses, return the reason.

        Return "" if it succeeded, or if the pod had already been deleted or changed.
        """
        try:
            if restart.idle or restart.skips_budget:
                await self._kube.delete(
                    PODS, namespace, restart.pod, uid=restart.uid, version=restart.version
                )
            else:
                await self._kube.evict(namespace, restart.pod, restart.uid)
        except ApiError as error:
            if error.status == HTTPStatus.TOO_MANY_REQUESTS:
                return "its disruption budget allows no eviction now"
            if error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
                return ""
            if not error.status:  # no response from the API server
                raise
            return error.message
        return ""


def _rollout_pending(observed: Observed) -> bool:
    """Return True if a StatefulSet with the OnDelete strategy has an unfinished rollout."""
    return any(
        kind == "StatefulSet" and uses_on_delete(live) and is_rolling(observed, name)
        for (kind, name), live in observed.owned.items()
    )


def gone_pods(observed: Observed, now: float) -> frozenset[str]:
    """Return the pods that have been unready for at least `GONE_AFTER_S`."""
    return frozenset(n for n, pod in observed.pods.items() if unready_for(pod, now) >= GONE_AFTER_S)


def max_unavailable(
    cluster: str, spec: DSSCluster, observed: Observed, now: float
) -> dict[str, int]:
    """Return the `maxUnavailable` of each node role's PodDisruptionBudget.

    The value is normally 1. It increases by 1 for each pod that has been unready for
    `GONE_AFTER_S`, because such a pod would otherwise use up the budget and block Kubernetes node
    drains forever. The increase stops at the number of failures that the role tolerates.
    """
    gone = gone_pods(observed, now)
    limits = {}
    for role in ROLES:
        lost = sum(name.startswith(f"{cluster}-{role}-") for name in gone)
        limits[role] = max(1, min(1 + lost, tolerated_failures(spec, role)))
    return limits
