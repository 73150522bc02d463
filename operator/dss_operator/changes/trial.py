"""Runs a trial pod that reports an image's version before any node is upgraded to that image.

The pod is kept while the image is requested but refused, because its termination message is the
evidence for the refusal.
"""

from __future__ import annotations

from http import HTTPStatus

import msgspec

from dss.topology.kube.trial import TRIAL, TRIED, trial_pod
from dss_operator.changes.look import Look
from dss_operator.kube import PODS, ApiError, Kube
from dss_operator.reasons import pod_words
from dss_operator.state import Object, owner_uid


class Release(msgspec.Struct, frozen=True):
    """The version and feature level that an image reports in its trial pod."""

    version: str
    level: int
    """The highest feature level that the image supports."""
    failure: str = ""
    """Why the trial pod reported no version, or "" if it succeeded."""


async def try_image(look: Look, kube: Kube) -> Release | str:
    """Return the release in `spec.image`, or a progress message while the trial is running."""
    wanted, pod = trial_pod(look.spec, look.ref), _pod(look)
    waits = f"pod {wanted['metadata']['name']} tries the image"
    if pod is None:
        try:
            await kube.create(PODS, look.ref.namespace, wanted)
        except ApiError as error:
            if error.transient:
                raise
            if error.status != HTTPStatus.CONFLICT:
                return f"{waits}: {error.message}"
        return waits
    status = pod.get("status") or {}
    tried = (pod["metadata"].get("annotations") or {}).get(TRIED)
    # A pod-level reason means that the pod was evicted, or that the kubelet rejected it.
    if tried != wanted["metadata"]["annotations"][TRIED] or status.get("reason"):
        await end_trial(look, kube)
        return waits
    for container in status.get("containerStatuses") or []:
        ended = (container.get("state") or {}).get("terminated")
        if ended and container["name"] == TRIAL:
            try:
                return msgspec.json.decode(ended.get("message") or "", type=Release)
            except msgspec.DecodeError:
                return Release("", 0, f"{ended.get('reason')}, exit code {ended.get('exitCode')}")
    why = pod_words(pod)[0]
    return f"{waits}: {why}" if why else waits


async def end_trial(look: Look, kube: Kube) -> None:
    if pod := _pod(look):
        meta = pod["metadata"]
        await kube.delete(PODS, look.ref.namespace, meta["name"], uid=meta["uid"], at_once=True)


def _pod(look: Look) -> Object | None:
    pod = look.observed.pods.get(f"{look.ref.name}-{TRIAL}")
    return pod if pod and owner_uid(pod) == look.ref.uid else None
