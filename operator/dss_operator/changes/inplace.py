"""Applies label and annotation changes to running pods without restarting them.

Each pod has a label that names the ControllerRevision it was created from. If that revision differs
from the current template only in labels and annotations, the pod is patched with the new metadata
and the current revision's name. Both the StatefulSet controller and rollout.py then consider the
pod up to date. If a pod is evicted before it is patched, it is simply recreated from the current
template.
"""

import logging
from http import HTTPStatus
from typing import Any, Final

from dss.deploy.kube.nodes import without_no_auth
from dss.deploy.kube.pods import CONFIG_CHECKSUM, RESTARTED_AT, without_spreading
from dss.deploy.kube.restore import without_restore
from dss_operator.changes.rollout import (
    REVISION,
    generation_unobserved,
    is_outdated,
    pods_of,
    uses_on_delete,
)
from dss_operator.clients.kube import PODS, REVISIONS, ApiError, Kube
from dss_operator.state import Object, Observed

log = logging.getLogger("dss_operator.inplace")

RESTART_ANNOTATIONS: Final = (RESTARTED_AT, CONFIG_CHECKSUM)
"""The annotations whose purpose is to trigger a restart. They are never patched in place."""
KUBECTL_RESTARTED_AT: Final = "kubectl.kubernetes.io/restartedAt"
"""`kubectl rollout restart` and Argo CD set this annotation on a StatefulSet's pod template."""


class InPlaceUpdater:
    """Patches the labels and annotations of one cluster's running pods."""

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._templates: dict[str, Object | None] = {}
        """A cache of pod templates by revision name. Revisions are immutable."""

    async def update_pods(self, namespace: str, observed: Observed) -> None:
        """Patch the pods whose template changed only in labels or annotations.

        The patched pods also replace their old entries in `observed`.

        Raises:
            ApiError: with status 409 if a pod changed meanwhile. The next reconcile retries.
        """
        revisions = {
            pod["metadata"].get("labels", {}).get(REVISION) for pod in observed.pods.values()
        }
        self._templates = {
            name: each for name, each in self._templates.items() if name in revisions
        }
        for (kind, _), live in observed.owned.items():
            if kind != "StatefulSet" or not uses_on_delete(live) or generation_unobserved(live):
                continue
            for name, pod in pods_of(observed, live).items():
                if is_outdated(pod, live) and not pod["metadata"].get("deletionTimestamp"):
                    old_template = await self._template(
                        namespace, pod["metadata"]["labels"][REVISION]
                    )
                    newest = live["spec"]["template"]
                    if old_template is not None and not _needs_restart(old_template, newest):
                        patch = _patch(old_template, newest, live["status"]["updateRevision"])
                        await self._patch_pod(namespace, name, patch, observed)

    async def _template(self, namespace: str, revision: str) -> Object | None:
        """Return a revision's pod template, or None if the revision is deleted or unreadable."""
        if revision not in self._templates:
            try:
                found = await self._kube.get(REVISIONS, namespace, revision)
            except ApiError as error:
                if error.status != HTTPStatus.FORBIDDEN:
                    raise
                log.warning("cannot read revisions, so label changes will restart pods: %s", error)
                found = None
            self._templates[revision] = found["data"]["spec"]["template"] if found else None
        return self._templates[revision]

    async def _patch_pod(
        self, namespace: str, name: str, patch: Object, observed: Observed
    ) -> None:
        version = observed.pods[name]["metadata"]["resourceVersion"]
        patch["metadata"]["resourceVersion"] = version
        try:
            observed.pods[name] = await self._kube.merge(PODS, namespace, name, patch)
        except ApiError as error:
            if error.transient or error.status == HTTPStatus.CONFLICT:
                raise
            if error.status == HTTPStatus.NOT_FOUND:
                del observed.pods[name]
            else:  # rejected by a webhook or by RBAC: the rollout restarts the pod instead
                log.warning(
                    "%s/%s: cannot patch labels, will restart the pod: %s", namespace, name, error
                )


def _needs_restart(old_template: Object, newest: Object) -> bool:
    old, new = (
        (each["metadata"].get("annotations") or {}).get(KUBECTL_RESTARTED_AT)
        for each in (old_template, newest)
    )
    # A recreated StatefulSet loses kubectl's annotation, which is not a restart request.
    return new not in (None, old) or _restart_fields(old_template) != _restart_fields(newest)


def _restart_fields(template: Object) -> tuple[Any, ...]:
    """Return the parts of a pod template whose change requires a restart.

    The restore init container changes on its own only by being removed, once it has no more work.
    NO_AUTH changes on its own only when an operator upgrade adds it, and a running node has no use
    for it.
    """
    notes = template["metadata"].get("annotations") or {}
    spec = without_no_auth(without_restore(without_spreading(template["spec"])))
    return spec, [notes.get(name) for name in RESTART_ANNOTATIONS]


def _patch(old_template: Object, newest: Object, revision: str) -> Object:
    """Build the merge patch that gives a pod the labels and annotations of the template `newest`.

    Labels and annotations that did not come from a template are kept.
    """
    patch: Object = {}
    for part in ("labels", "annotations"):
        before, after = (each["metadata"].get(part) or {} for each in (old_template, newest))
        patch[part] = dict.fromkeys(before.keys() - after.keys()) | after
    patch["labels"][REVISION] = revision
    return {"metadata": patch}
