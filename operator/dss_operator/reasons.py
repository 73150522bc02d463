"""Why pods are missing or not ready, in the words of Kubernetes and of the nodes themselves.

A StatefulSet that may not make a pod (quota, LimitRange, PriorityClass) says so in an Event alone,
and so do the kubelet about a Secret that it cannot mount and the provisioner about a StorageClass:
Events are read, but only of what is missing right now. What must not live here: what becomes of the
words (status.py).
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
"""Of one reason: a status has one for each member."""
ASKED_MAX: Final = 12
"""Pods whose Events are read in one look: of a hundred that fail for one reason, a few tell it."""
ASKED_S: Final = 5.0
"""Pods that are missing for less long are only looked at, nobody is asked about them."""
PASSING_S: Final = 15.0
"""What a pod lacks for less long is no failure: volumes are bound, Secrets arrive."""
STARTING: Final = ("ContainerCreating", "PodInitializing")
PULLS: Final = ("ErrImagePull", "ImagePullBackOff")
_PREEMPTION: Final = re.compile(r" (no new claims to deallocate, )?preemption: .*")
"""The end of a scheduler message, which only says that preemption does not help either."""
_CREATES: Final = re.compile(r"^create Pod \S+ in StatefulSet \S+ failed error: ")


class Reasons:
    """Of one cluster; what it found last is kept while it is still true, so that two Events that
    take turns do not change the status each time."""

    def __init__(self, kube: Kube, nodes: Nodes, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._nodes = nodes
        self._clock = clock
        self._since: dict[str, float] = {}
        """Pod -> when it was first found not ready."""
        self.found: dict[str, str] = {}
        """Pod -> why it is not ready; pods without a known reason are left out."""
        self.oom_killed: frozenset[str] = frozenset()
        """The pods in `problems` that ran out of memory and have not started since."""

    @property
    def failing(self) -> dict[str, str]:
        """Those of `found` that do not pass by themselves: a new pod lacks something at first."""
        oldest = self._clock() - PASSING_S
        return {pod: why for pod, why in self.found.items() if self._since[pod] <= oldest}

    @property
    def due(self) -> float:
        """When there may be more to find, on `clock`."""
        now = self._clock()
        waited = (at + wait_s for at in self._since.values() for wait_s in (ASKED_S, PASSING_S))
        return min((at for at in waited if at > now), default=float("inf"))

    async def look(self, namespace: str, observed: Observed) -> None:
        """Reads what is needed. What cannot be read is left out: it is no reason to stop."""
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
        """What warnings about one object say, the newest first."""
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
        """What a running node itself says about not being ready."""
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
    """(what its status says, who knows more: `claim`, `events`, `node` or nobody)."""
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
    if reason in PULLS:  # the two take turns, and the second has the first one's words
        reason, message = "ImagePullBackOff", message.rpartition("ErrImagePull: ")[2]
    ended = (container.get("lastState") or {}).get("terminated")
    if reason == "CrashLoopBackOff" and ended:  # its message counts seconds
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
