"""Finds out why pods are missing or not ready, from Kubernetes and from the nodes themselves.

Some causes appear only in Events: a StatefulSet that may not create a pod (quota, LimitRange,
PriorityClass), a Secret that the kubelet cannot mount, or a missing StorageClass. Events are read
only for pods that are currently missing or unready.
"""

import asyncio
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from dss.base.errors import EXIT_CONFIG
from dss.deploy.kube.restore import RESTORE
from dss.deploy.model import ROLES, SUPPORT_SERVICES
from dss_operator.clients.kube import EVENTS, ApiError, Kube
from dss_operator.clients.node_client import NodeClient, NodeError
from dss_operator.observe.members import is_idle, pod_ready, unschedulable
from dss_operator.state import Object, Observed

CHARS_MAX: Final = 300
"""The length limit of one problem description. The status holds one for each member."""
INVESTIGATED_PODS_MAX: Final = 12
"""The most pods investigated per reconcile. When many pods fail, a few show the cause."""
QUERY_DELAY_S: Final = 5.0
"""Events and `/readyz` are queried only for pods that have been unready for this long."""
STARTUP_GRACE_S: Final = 15.0
"""How long a pod may be unready before its problem counts as a failure.

Binding volumes and mounting Secrets take time.
"""
SLOW_START_S: Final = 120.0
"""How long a new cluster's pods may wait for their process, or for their peers to start.

On another machine, the image may still be downloading.
"""
_STARTUP_PROBE: Final = "Unhealthy: Startup probe"
STARTING: Final = ("ContainerCreating", "PodInitializing")
PULL_ERRORS: Final = ("ErrImagePull", "ImagePullBackOff")
_PREEMPTION: Final = re.compile(r" (no new claims to deallocate, )?preemption: .*")
"""Matches the part of a scheduler message that only says that preemption would not help."""
_CREATES: Final = re.compile(r"^create Pod \S+ in StatefulSet \S+ failed error: ")


class PodProblems:
    """Tracks why each of a cluster's unready pods is not ready.

    Once a cause is recorded for a pod, it is kept for as long as it applies, even if a newer
    Kubernetes Event names another. Otherwise two alternating Events would change the cluster's
    status on every reconcile.
    """

    def __init__(self, kube: Kube, nodes: NodeClient, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._nodes = nodes
        self._clock = clock
        self._since: dict[str, float] = {}
        """When each pod was first found unready, by pod name."""
        self.problems: dict[str, str] = {}
        """Why each pod is not ready, by pod name. Pods with no known cause are omitted."""
        self.broken: frozenset[str] = frozenset()
        """The pods in `problems` that cannot be created or started, so that waiting is no help."""
        self.starting = False
        """True if all `failing` pods may just be slow to start."""

    @property
    def failing(self) -> dict[str, str]:
        """The problem of each pod that has been unready for at least `STARTUP_GRACE_S`."""
        oldest = self._clock() - STARTUP_GRACE_S
        return {
            pod: problem for pod, problem in self.problems.items() if self._since[pod] <= oldest
        }

    @property
    def due(self) -> float:
        """The next `clock` time at which an unready pod needs another check.

        A pod is checked after `QUERY_DELAY_S`, to look up why it is unready. It is checked again
        after `STARTUP_GRACE_S`, when its problem starts to count as a failure.
        """
        now = self._clock()
        waited = (
            at + wait_s
            for at in self._since.values()
            for wait_s in (QUERY_DELAY_S, STARTUP_GRACE_S)
        )
        return min((at for at in waited if at > now), default=float("inf"))

    async def update(self, namespace: str, observed: Observed) -> None:
        """Investigate the unready pods and update `problems`. Failed queries are ignored."""
        missing = {}
        for (kind, name), live in sorted(observed.owned.items()):
            if kind == "StatefulSet":
                for ordinal in range(1, int(live["spec"].get("replicas", 1)) + 1):
                    if not pod_ready(observed.pods.get(f"{name}-{ordinal}")):
                        missing[f"{name}-{ordinal}"] = live
        self._since = {pod: self._since.get(pod, self._clock()) for pod in missing}
        descriptions = await asyncio.gather(
            *(
                self._investigate(namespace, pod, live, observed)
                for pod, live in list(missing.items())[:INVESTIGATED_PODS_MAX]
            )
        )
        self.problems = {
            pod: problem for pod, problem in zip(missing, descriptions, strict=False) if problem
        }
        self.broken = frozenset(
            name for name in self.problems if _is_broken(observed.pods.get(name))
        )
        self.starting = all(
            self._clock() < self._since[name] + SLOW_START_S
            and _is_part_of_a_start(observed.pods.get(name), problem)
            for name, problem in self.failing.items()
        )

    async def _investigate(
        self, namespace: str, name: str, live: Object, observed: Observed
    ) -> str:
        pod = observed.pods.get(name)
        may_query = self._since[name] <= self._clock() - QUERY_DELAY_S
        if pod is None and not may_query:
            return ""
        if pod is None:
            messages = await self._events(namespace, "StatefulSet", live["metadata"], name)
        elif pod["metadata"].get("deletionTimestamp"):
            return ""
        else:
            problem, source = describe_pod(pod)
            if not source or not may_query:
                return problem
            if source == "pvc":
                pvc = observed.pvcs.get(f"data-{name}")
                meta = pvc["metadata"] if pvc else {}
                messages = (
                    await self._events(namespace, "PersistentVolumeClaim", meta) if meta else []
                )
            elif source == "node":
                return await self._query_readyz(pod)
            else:
                messages = await self._events(namespace, "Pod", pod["metadata"])
            messages = messages or ([problem] if problem else [])
        previous = self.problems.get(name, "")
        return previous if previous in messages else messages[0] if messages else ""

    async def _events(
        self, namespace: str, kind: str, meta: Mapping[str, Any], named: str = ""
    ) -> list[str]:
        """Return the messages of an object's Warning Events, newest first."""
        about = f"involvedObject.kind={kind},involvedObject.name={meta['name']},type=Warning"
        try:
            events = await self._kube.list(EVENTS, namespace, fields=about)
        except ApiError:
            return []
        events.sort(key=_event_time, reverse=True)
        return [
            describe_event(event)
            for event in events
            if (event.get("involvedObject") or {}).get("uid") == meta["uid"]
            and (not named or f" {named} " in event.get("message", ""))
        ]

    async def _query_readyz(self, pod: Object) -> str:
        """Return the reason that a running node gives on `/readyz` for not being ready."""
        component = (pod["metadata"].get("labels") or {}).get("app.kubernetes.io/component")
        address = (pod.get("status") or {}).get("podIP")
        if component not in ROLES or not address:
            return ""
        try:
            await self._nodes.get(address, "/readyz", "")
        except NodeError as error:
            return _short(error.detail or str(error))
        return ""


def describe_pod(pod: Object) -> tuple[str, str]:
    """Return the problem shown in a pod's status, and where to find more detail.

    The second value is "pvc" (the PVC's Events), "events" (the pod's Events), "node" (the node's
    `/readyz`) or "".
    """
    status = pod.get("status") or {}
    if refusal := unschedulable(pod):
        message = _PREEMPTION.sub("", refusal.get("message", ""))
        problem = _short(f"{refusal.get('reason', 'Unschedulable')}: {message}")
        return problem, "pvc" if "PersistentVolumeClaim" in message else ""
    if advice := _out_of_memory(pod):
        return advice, ""
    for container in status.get("initContainerStatuses") or []:
        state = container.get("state") or {}
        ended = state.get("terminated") or (container.get("lastState") or {}).get("terminated")
        if ended and ended.get("exitCode"):
            last_line = (ended.get("message") or "").strip().rpartition("\n")[2]
            return _short(f"{container['name']} failed: {last_line or ended.get('reason')}"), ""
        if state.get("waiting") and state["waiting"].get("reason") not in STARTING:
            return _describe_waiting(container, state["waiting"]), ""
    for container in status.get("containerStatuses") or []:
        waiting = (container.get("state") or {}).get("waiting")
        if waiting and waiting.get("reason") not in STARTING:
            return _describe_waiting(container, waiting), ""
    return "", "events" if is_idle(pod) else "node"


def _is_broken(pod: Object | None) -> bool:
    """Return True if a pod with a problem is missing, or has the problem in its own status.

    An Event alone does not count, because a volume that moves to another machine causes some.
    """
    return pod is None or bool(describe_pod(pod)[0])


def _is_part_of_a_start(pod: Object | None, problem: str) -> bool:
    """Return True if the pod's process does not listen yet, or reports that it is not ready."""
    return problem.startswith(_STARTUP_PROBE) or (
        pod is not None and describe_pod(pod)[1] == "node"
    )


def _out_of_memory(pod: Object) -> str:
    """Return advice for the administrator if a container was OOMKilled and is still down."""
    labels, status = pod.get("metadata", {}).get("labels") or {}, pod.get("status") or {}
    component = labels.get("app.kubernetes.io/component")
    if component not in (*ROLES, *SUPPORT_SERVICES):
        return ""
    part = component if component in (*ROLES, "redis") else f"monitoring.{component}"
    for each in (*status.get("initContainerStatuses", ()), *status.get("containerStatuses", ())):
        now, last = ((each.get(key) or {}).get("terminated") for key in ("state", "lastState"))
        killed = (now or last or {}).get("reason") == "OOMKilled"
        if killed and not each.get("started") and each["name"] in (component, RESTORE):
            return f"OOMKilled: raise spec.{part}.resources.limits.memory. The volume is intact"
    return ""


def _describe_waiting(container: Object, waiting: Object) -> str:
    reason, message = waiting.get("reason") or "Waiting", waiting.get("message") or ""
    if reason in PULL_ERRORS:  # the two reasons alternate, so report both the same way
        reason, message = "ImagePullBackOff", message.rpartition("ErrImagePull: ")[2]
    ended = (container.get("lastState") or {}).get("terminated")
    if reason == "CrashLoopBackOff" and ended:  # its message changes with every backoff
        code = ended.get("exitCode")
        message = f"container {container['name']} exited with code {code} ({ended.get('reason')})"
        message = _refusal(ended) or message
    return _short(f"{reason}: {message}")


def refusal_of(pod: Object) -> str:
    """Return the error with which an unready pod's node last refused to run, or ""."""
    for each in () if pod_ready(pod) else (pod.get("status") or {}).get("containerStatuses") or ():
        now, last = ((each.get(key) or {}).get("terminated") for key in ("state", "lastState"))
        if each["name"] in ROLES:
            return _refusal(now or last or {})
    return ""


def _refusal(terminated: Object) -> str:
    return str(terminated.get("message", "")) if terminated.get("exitCode") == EXIT_CONFIG else ""


def describe_event(event: Object) -> str:
    message = _CREATES.sub("", event.get("message") or "")
    return _short(f"{event.get('reason')}: {message}")


def _event_time(event: Object) -> str:
    series = event.get("series") or {}
    at = event.get("lastTimestamp") or series.get("lastObservedTime") or event.get("eventTime")
    return str(at or event["metadata"].get("creationTimestamp") or "")


def _short(text: str) -> str:
    text = " ".join(text.split()).removesuffix(":")
    return text if len(text) <= CHARS_MAX else text[: CHARS_MAX - 1] + "…"
