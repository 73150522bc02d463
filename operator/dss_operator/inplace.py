"""Changed labels and annotations: running pods take them over, and nobody is restarted for them.

A pod is named after the revision of the template that it was made from, and the StatefulSet's
controller keeps those revisions. Where a pod's differs from the newest in labels and annotations
alone, the pod gets these, and the newest revision's name: it is up to date then, for the controller
as for rollout.py. Evicted before that, it is made anew from the newest template.

What must not live here: whom a change restarts, and when (rollout.py).
"""

from __future__ import annotations

import logging
from http import HTTPStatus
from typing import Any, Final

from dss.topology.kube.pods import CONFIG_CHECKSUM, RESTARTED_AT
from dss_operator.kube import PODS, REVISIONS, ApiError, Kube
from dss_operator.rollout import REVISION, is_late, on_delete, pods_of, unseen
from dss_operator.state import Object, Observed

log = logging.getLogger(__name__)

RESTARTING: Final = (RESTARTED_AT, CONFIG_CHECKSUM)
"""Annotations that are there to restart pods."""
KUBECTL_RESTARTED_AT: Final = "kubectl.kubernetes.io/restartedAt"
"""`kubectl rollout restart` and Argo CD set this annotation on a StatefulSet's pod template."""


class InPlace:
    """Of one cluster."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._templates: dict[str, Object | None] = {}
        """Revision -> its template; revisions never change."""

    async def follow(self, namespace: str, observed: Observed) -> None:
        """Brings all pods up to date that need no restart, in `observed`, too. Raises ApiError,
        with 409 when a pod was changed meanwhile: then the next look sees to it."""
        named = {pod["metadata"].get("labels", {}).get(REVISION) for pod in observed.pods.values()}
        self._templates = {name: each for name, each in self._templates.items() if name in named}
        for (kind, _), live in observed.owned.items():
            if kind != "StatefulSet" or not on_delete(live) or unseen(live):
                continue
            for name, pod in pods_of(observed, live).items():
                if is_late(pod, live) and not pod["metadata"].get("deletionTimestamp"):
                    made_from = await self._template(namespace, pod["metadata"]["labels"][REVISION])
                    newest = live["spec"]["template"]
                    if made_from is not None and not _needs_restart(made_from, newest):
                        patch = _patch(made_from, newest, live["status"]["updateRevision"])
                        await self._change(namespace, name, patch, observed)

    async def _template(self, namespace: str, revision: str) -> Object | None:
        """None: nobody knows any more."""
        if revision not in self._templates:
            try:
                found = await self._kube.get(REVISIONS, namespace, revision)
            except ApiError as error:
                if error.status != HTTPStatus.FORBIDDEN:
                    raise
                log.warning("pods are restarted for changed labels, too: %s", error)
                found = None
            self._templates[revision] = found["data"]["spec"]["template"] if found else None
        return self._templates[revision]

    async def _change(self, namespace: str, name: str, patch: Object, observed: Observed) -> None:
        version = observed.pods[name]["metadata"]["resourceVersion"]
        patch["metadata"]["resourceVersion"] = version
        try:
            observed.pods[name] = await self._kube.merge(PODS, namespace, name, patch)
        except ApiError as error:
            if error.transient or error.status == HTTPStatus.CONFLICT:
                raise
            if error.status == HTTPStatus.NOT_FOUND:
                del observed.pods[name]
            else:  # a webhook's word, or a right that is missing: it has to be made anew
                log.warning("%s/%s is restarted for changed labels: %s", namespace, name, error)


def _needs_restart(made_from: Object, newest: Object) -> bool:
    old, new = (
        (each["metadata"].get("annotations") or {}).get(KUBECTL_RESTARTED_AT)
        for each in (made_from, newest)
    )
    # A StatefulSet that the operator recreates loses kubectl's annotation: that is no request.
    return new not in (None, old) or _essence(made_from) != _essence(newest)


def _essence(template: Object) -> tuple[Any, ...]:
    """What a pod has to be made anew for."""
    notes = template["metadata"].get("annotations") or {}
    # How pods are spread changes with their count, and means nothing to one that has its machine.
    spec = {k: v for k, v in template["spec"].items() if k != "topologySpreadConstraints"}
    return spec, [notes.get(name) for name in RESTARTING]


def _patch(made_from: Object, newest: Object, revision: str) -> Object:
    """A merge patch for a pod; labels of others stay."""
    patch: Object = {}
    for part in ("labels", "annotations"):
        before, after = (each["metadata"].get(part) or {} for each in (made_from, newest))
        patch[part] = dict.fromkeys(before.keys() - after.keys()) | after
    patch["labels"][REVISION] = revision
    return {"metadata": patch}
