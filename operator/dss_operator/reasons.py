"""Finds out why pods are missing or not ready, from Kubernetes and from the nodes themselves.

Some causes appear only in Events: a StatefulSet that may not create a pod (quota, LimitRange,
PriorityClass), a Secret that the kubelet cannot mount, or a missing StorageClass. Events are read
only for pods that are currently missing or unready.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from dss.topology.kube.restore import RESTORE
from dss.topology.model import ROLES, SUPPORT_SERVICES
from dss_operator.kube import EVENTS, ApiError, Kube
from dss_operator.members import pod_ready, unschedulable
from dss_operator.rollout import is_idle
from dss_operator.sampling import NodeError, Nodes
from dss_operator.state import Object, Observed

CHARS_MAX: Final = 300
"""The length limit of one problem description. The status holds one for each member."""
ASKED_MAX: Final = 12
"""The most pods investigated per reconcile. When many pods fail, a few show the cause."""
ASKED_S: Final = 5.0
"""Events and `/readyz` are queried only for pods that have been unready for this long."""
PASSING_S: Final = 15.0
"""A younger problem is not a failure yet: binding volumes and mounting Secrets take time."""
STARTING: Final = ("ContainerCreating", "PodInitializing")
PULLS: Final = ("ErrImagePull", "ImagePullBackOff")
_PREEMPTION: Final = re.compile(r" (no new claims to deallocate, )?preemption: .*")
"""The end of a scheduler message, which only says that preemption does not help either."""
_CREATES: Final = re.compile(r"^create Pod \S+ in StatefulSet \S+ failed error: ")


class Reasons:
    """Tracks why each of a cluster's unready pods is not ready.

    A description is kept for as long as it still applies, so that two alternating Events do not
    cause a status write on every reconcile.
    """

    def __init__(self, kube: Kube, nodes: Nodes, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._nodes = nodes
        self._clock = clock
        self._since: dict[str, float] = {}
        """When each pod was first found unready, by pod name."""
        self.found: dict[str, str] = {}
        """Why each pod is not ready, by pod name. Pods with no known cause are omitted."""
        self.oom_killed: frozenset[str] = frozenset()
        """The pods in `problems` that ran out of memory and have not started since."""

    @property
    def failing(self) -> dict[str, str]:
        """The entries of `problems` that have outlasted the grace period for starting pods."""
        oldest = self._clock() - PASSING_S
        return {pod: why for pod, why in self.found.items() if self._since[pod] <= oldest}

    @property
    def due(self) -> float:
        """The next `clock` time at which a pod's query delay or grace period ends."""
        now = self._clock()
        waited = (at + wait_s for at in self._since.values() for wait_s in (ASKED_S, PASSING_S))
        return min((at for at in waited if at > now), default=float("inf"))

    async def look(self, namespace: str, observed: Observed) -> None:
        """Investigate the unready pods and update `problems`. Failed queries are ignored."""
        missing = {}
        for (kind, name), live in sorted(observed.owned.items()):
            if kind == "StatefulSet":
                for at in range(1, int(live["spec"].get("replicas", 1)) + 1):
                    if not pod_ready(observed.pods.get(f"{name}-{at}")):
                        missing[f"{name}-{at}"] = live
        self._since = {pod: self._since.get(pod, self._clock()) for pod in missing}
        words = await asyncio.gather(
            *(
                self._reason(namespace, pod, live, observed)
                for pod, live in list(missing.items())[:ASKED_MAX]
            )
        )
        self.found = {pod: why for pod, why in zip(missing, words, strict=False) if why}
        self.oom_killed = frozenset(
            name for name in self.found if _out_of_memory(observed.pods.get(name, {}))
        )

    async def _reason(self, namespace: str, name: str, live: Object, observed: Observed) -> str:
        pod = observed.pods.get(name)
        asks = self._since[name] <= self._clock() - ASKED_S
        if pod is None and not asks:
            return ""
        if pod is None:
            told = await self._events(namespace, "StatefulSet", live["metadata"], name)
        elif pod["metadata"].get("deletionTimestamp"):
            return ""
        else:
            why, more = pod_words(pod)
            if not more or not asks:
                return why
            if more == "claim":
                claim = observed.claims.get(f"data-{name}")
                meta = claim["metadata"] if claim else {}
                told = await self._events(namespace, "PersistentVolumeClaim", meta) if meta else []
            elif more == "node":
                return await self._asked(pod)
            else:
                told = await self._events(namespace, "Pod", pod["metadata"])
            told = told or ([why] if why else [])
        was = self.found.get(name, "")
        return was if was in told else told[0] if told else ""

    async def _events(
        self, namespace: str, kind: str, meta: Mapping[str, Any], named: str = ""
    ) -> list[str]:
        """Return the messages of an object's Warning Events, newest first."""
        about = f"involvedObject.kind={kind},involvedObject.name={meta['name']},type=Warning"
        try:
            events = await self._kube.list(EVENTS, namespace, fields=about)
        except ApiError:
            return []
        events.sort(key=_told_at, reverse=True)
        return [
            event_words(event)
            for event in events
            if (event.get("involvedObject") or {}).get("uid") == meta["uid"]
            and (not named or f" {named} " in event.get("message", ""))
        ]

    async def _asked(self, pod: Object) -> str:
        """Return the reason that a running node gives on `/readyz` for not being ready."""
        component = (pod["metadata"].get("labels") or {}).get("app.kubernetes.io/component")
        address = (pod.get("status") or {}).get("podIP")
        if component not in ROLES or not address:
            return ""
        try:
            await self._nodes.get(address, "/readyz", "")
        except NodeError as error:
            return _short(error.said or str(error))
        return ""


def pod_words(pod: Object) -> tuple[str, str]:
    """Return the problem shown in a pod's status, and where to find more detail.

    The second value is "pvc" (the PVC's Events), "events" (the pod's Events), "node" (the node's
    `/readyz`) or "".
    """
    status = pod.get("status") or {}
    if refusal := unschedulable(pod):
        message = _PREEMPTION.sub("", refusal.get("message", ""))
        why = _short(f"{refusal.get('reason', 'Unschedulable')}: {message}")
        return why, "claim" if "PersistentVolumeClaim" in message else ""
    if advice := _out_of_memory(pod):
        return advice, ""
    for container in status.get("initContainerStatuses") or []:
        state = container.get("state") or {}
        ended = state.get("terminated") or (container.get("lastState") or {}).get("terminated")
        if ended and ended.get("exitCode"):
            said = (ended.get("message") or "").strip().rpartition("\n")[2]
            return _short(f"{container['name']} failed: {said or ended.get('reason')}"), ""
        if state.get("waiting") and state["waiting"].get("reason") not in STARTING:
            return _waiting_words(container, state["waiting"]), ""
    for container in status.get("containerStatuses") or []:
        waiting = (container.get("state") or {}).get("waiting")
        if waiting and waiting.get("reason") not in STARTING:
            return _waiting_words(container, waiting), ""
    return "", "events" if is_idle(pod) else "node"


def _out_of_memory(pod: Object) -> str:
    """Return advice if a container was OOMKilled and has not started up since."""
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


def _waiting_words(container: Object, waiting: Object) -> str:
    reason, message = waiting.get("reason") or "Waiting", waiting.get("message") or ""
    if reason in PULLS:  # the two reasons alternate, so report both the same way
        reason, message = "ImagePullBackOff", message.rpartition("ErrImagePull: ")[2]
    ended = (container.get("lastState") or {}).get("terminated")
    if reason == "CrashLoopBackOff" and ended:  # its message changes with every backoff
        message = f"it ended with exit code {ended.get('exitCode')} ({ended.get('reason')})"
    return _short(f"{reason}: {message}")


def event_words(event: Object) -> str:
    message = _CREATES.sub("", event.get("message") or "")
    return _short(f"{event.get('reason')}: {message}")


def _told_at(event: Object) -> str:
    series = event.get("series") or {}
    at = event.get("lastTimestamp") or series.get("lastObservedTime") or event.get("eventTime")
    return str(at or event["metadata"].get("creationTimestamp") or "")


def _short(text: str) -> str:
    text = " ".join(text.split()).removesuffix(":")
    return text if len(text) <= CHARS_MAX else text[: CHARS_MAX - 1] + "…"
