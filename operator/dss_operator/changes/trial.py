"""Runs a short-lived trial pod that reports an image's version before any node is upgraded to it.

If the reported version is incompatible, the operator refuses the upgrade. It then keeps the
finished pod until `spec.image` changes, because the pod's termination message shows why.
"""

from http import HTTPStatus

import msgspec

from dss.deploy.kube.trial import TRIAL, TRIED, trial_pod
from dss_operator.changes.context import ReconcileContext
from dss_operator.clients.kube import PODS, ApiError, Kube
from dss_operator.observe.pod_problems import describe_pod
from dss_operator.state import Object, owner_uid


class Release(msgspec.Struct, frozen=True):
    """The DSS release in an image, as reported by a pod that ran the image."""

    version: str
    level: int
    """The highest feature level that the image supports."""
    failure: str = ""
    """Why the pod that ran the image reported no version, or "" if it did report one."""


async def try_image(context: ReconcileContext, kube: Kube) -> Release | str:
    """Run `spec.image` in a short-lived pod, and return which DSS release the image contains.

    Until that pod has finished, return a progress message instead.
    """
    desired, pod = trial_pod(context.spec, context.ref), _pod(context)
    progress = f"pod {desired['metadata']['name']} is checking the image"
    if pod is None:
        try:
            await kube.create(PODS, context.ref.namespace, desired)
        except ApiError as error:
            if error.transient:
                raise
            if error.status != HTTPStatus.CONFLICT:
                return f"{progress}: {error.message}"
        return progress
    status = pod.get("status") or {}
    tried = (pod["metadata"].get("annotations") or {}).get(TRIED)
    # A pod-level reason means that the pod was evicted, or that the kubelet rejected it.
    if tried != desired["metadata"]["annotations"][TRIED] or status.get("reason"):
        await end_trial(context, kube)
        return progress
    for container in status.get("containerStatuses") or []:
        ended = (container.get("state") or {}).get("terminated")
        if ended and container["name"] == TRIAL:
            try:
                return msgspec.json.decode(ended.get("message") or "", type=Release)
            except msgspec.DecodeError:
                return Release("", 0, f"{ended.get('reason')}, exit code {ended.get('exitCode')}")
    problem = describe_pod(pod)[0]
    return f"{progress}: {problem}" if problem else progress


async def end_trial(context: ReconcileContext, kube: Kube) -> None:
    if pod := _pod(context):
        meta = pod["metadata"]
        await kube.delete(
            PODS, context.ref.namespace, meta["name"], uid=meta["uid"], immediate=True
        )


def _pod(context: ReconcileContext) -> Object | None:
    pod = context.observed.pods.get(f"{context.ref.name}-{TRIAL}")
    return pod if pod and owner_uid(pod) == context.ref.uid else None
