"""Places a moving member's new pod, which the guide pod keeps unscheduled, on the move's target.

A new local volume is tied to the target first, so the scheduler has no other choice. A pod with a
network volume is bound to the target directly. If the member cannot arrive after all, `abandon`
lets it start on any machine.
"""

from dss.deploy.kube.move import MOVE_TO, Move
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.machines import SELECTED_NODE, is_provisioned, volume_of
from dss_operator.changes.moves import reason_to_stay
from dss_operator.clients.kube import PODS, PVCS, Kube
from dss_operator.plan.pvcs import is_bound
from dss_operator.state import Object


async def place(kube: Kube, move: Move, pod: Object, pvc: Object) -> bool:
    """Take the next step in placing the pod. Return True once it has a local volume."""
    volume = await volume_of(kube, pvc)
    if volume is None:
        if not is_provisioned(pvc) and not pvc["spec"].get("volumeName"):
            await _pin(kube, move, pvc)
        return False
    if not is_bound(pvc):
        return False
    if not volume.is_local:
        meta = pod["metadata"]
        await kube.bind(meta["namespace"], meta["name"], meta["uid"], move.target)
    return volume.is_local


async def _pin(kube: Kube, move: Move, pvc: Object) -> None:
    """Choose the volume of a new PVC, in the way that the scheduler does."""
    meta = pvc["metadata"]
    annotations = {MOVE_TO: move.target} | ({} if move.volume else {SELECTED_NODE: move.target})
    patch = {"metadata": {"annotations": annotations, "resourceVersion": meta["resourceVersion"]}}
    spec = {"spec": {"volumeName": move.volume}} if move.volume else {}
    await kube.merge(PVCS, meta["namespace"], meta["name"], patch | spec)


async def abandon(context: ReconcileContext, kube: Kube, move: Move, pvc: Object) -> str:
    """Delete the new PVC if this move has tied it to the target. Return why it is kept, or ""."""
    meta = pvc["metadata"]
    is_pinned = (meta.get("annotations") or {}).get(MOVE_TO) == move.target
    if not move.pvc_uid or not is_pinned:
        return ""
    # The member may have run on the target for a moment, and so have data there.
    if is_bound(pvc) and (problem := await reason_to_stay(context, move.member)):
        return problem
    await kube.delete(PVCS, meta["namespace"], meta["name"], uid=meta["uid"])
    return ""


async def recreate(kube: Kube, pod: Object) -> None:
    """Delete an unscheduled pod, so that its StatefulSet creates it again, and any missing PVC."""
    meta = pod["metadata"]
    await kube.delete(PODS, meta["namespace"], meta["name"], uid=meta["uid"])
