"""Tracks which machine runs each member, and which machines do not respond. No I/O.

The evidence comes from pods and polls alone, because a namespaced operator cannot read Nodes. The
result is only reported: healing.py needs stronger evidence before it deletes a volume.

A kubelet reports a crashed or hung container within seconds. If a member is down although its
containers are still reported ready, the kubelet is therefore down too. There are two signs of that:

* Kubernetes has marked the pod as not ready, which it does 40 to 50 s after it loses the Node.
* The member has ignored the polls for `SILENCE_S`. To rule out a fault of the operator's own
  network, a member elsewhere must respond, and none may be connected to a member on the machine.
"""

from collections.abc import Mapping
from typing import Final

from dss.deploy.model import ROLES
from dss_operator.clients.node_client import MemberStatus
from dss_operator.observe.members import pod_condition, replicas_of
from dss_operator.state import Object, Observed

SILENCE_S: Final = 25.0
"""How long a member must ignore the polls. A readiness probe fails after at most 15 s."""


class MachineTracker:
    """Tracks the machines of one cluster.

    Attributes:
        placement: the machine of each pod, by pod name. A pod that has none keeps its previous
            machine, so that a restart does not change the Spread condition.
        unresponsive: the machines that do not respond, each with the members on it.
        due: the time at which the pods must be read again to judge a silent member, or infinity.
    """

    def __init__(self, cluster: str) -> None:
        self._cluster = cluster
        self._silent_since: dict[str, float] = {}
        """When each pod with ready containers first ignored a poll, by pod UID."""
        self.placement: dict[str, str] = {}
        self.unresponsive: dict[str, list[str]] = {}
        self.due = float("inf")

    def update(
        self, observed: Observed, observed_at: float, statuses: Mapping[str, MemberStatus]
    ) -> None:
        """Evaluate the latest polls, and the pods as they were read at the time `observed_at`."""
        # A poll can be older than a pod's recovery, so the time before that must not count.
        reported_ready = {
            pod["metadata"]["uid"] for pod in observed.pods.values() if _containers_ready(pod)
        }
        self._silent_since = {
            polled.pod_uid: self._silent_since.get(polled.pod_uid, polled.at_ms / 1_000)
            for polled in statuses.values()
            if polled.is_silent and polled.pod_uid in reported_ready
        }
        deadlines = (since + SILENCE_S for since in self._silent_since.values())
        self.due = min((at for at in deadlines if at > observed_at), default=float("inf"))
        self.unresponsive = {
            machine: list(pods)
            for machine, pods in sorted(self._place(observed).items())
            if any(map(_has_lost_its_node, pods.values()))
            or (self._is_silent(pods, observed_at) and _is_cut_off(pods, statuses))
        }

    def _place(self, observed: Observed) -> dict[str, dict[str, Object]]:
        """Update `placement`, and return the pods on each machine, by member."""
        previous, self.placement = self.placement, {}
        machines: dict[str, dict[str, Object]] = {}
        for component in (*ROLES, "redis"):
            for at in range(replicas_of(observed, f"{self._cluster}-{component}")):
                member = f"{component}-{at + 1}"
                name = f"{self._cluster}-{member}"
                pod = observed.pods.get(name, {})
                if machine := pod.get("spec", {}).get("nodeName"):
                    machines.setdefault(machine, {})[member] = pod
                self.placement[name] = machine or previous.get(name, "")
        return machines

    def _is_silent(self, pods: Mapping[str, Object], observed_at: float) -> bool:
        """Return True if the kubelet has failed to report a member that ignores the polls."""
        return any(
            self._silent_since.get(pod["metadata"]["uid"], observed_at) + SILENCE_S <= observed_at
            for pod in pods.values()
        )


def _is_cut_off(pods: Mapping[str, Object], statuses: Mapping[str, MemberStatus]) -> bool:
    """Return True if other members respond, and nothing reaches any of the members in `pods`."""
    if any(not statuses[member].is_silent for member in pods if member in statuses):
        return False
    links = [polled.body.get("links") or {} for polled in statuses.values() if polled.body]
    return bool(links) and not any(own.get(m, {}).get("up") for own in links for m in pods)


def _has_lost_its_node(pod: Object) -> bool:
    """Return True if the node controller has marked the pod as not ready.

    That controller changes only the Ready condition. A kubelet changes ContainersReady as well,
    unless a readiness gate is the cause.
    """
    ready = pod_condition(pod, "Ready")
    return (
        ready.get("status") == "False"
        and ready.get("reason") != "ReadinessGatesNotReady"
        and _containers_ready(pod)
    )


def _containers_ready(pod: Object) -> bool:
    return pod_condition(pod, "ContainersReady").get("status") == "True"
