"""Upgrades the lock, queue and cache nodes one role after another, and refuses incompatible images.

A role's pod template keeps the old image until the preceding roles have finished, so a pod that is
lost in the meantime comes back with its old image. Within a role, rollout.py chooses the order in
which pods restart. The new image's version is checked (trial.py) only before the lock nodes get it,
because they are upgraded first.
"""

import re
from collections.abc import Mapping

from msgspec.structs import replace

from dss.base.levels import SERVED_LEVEL_MIN
from dss.deploy.model import ROLES
from dss_operator.changes.context import ReconcileContext
from dss_operator.changes.rollout import generation_unobserved, is_outdated, is_rolling
from dss_operator.changes.support import RELEASE_MIN
from dss_operator.changes.trial import Release, end_trial, try_image
from dss_operator.clients.events import Event
from dss_operator.clients.kube import Kube
from dss_operator.clients.node_client import MemberStatus
from dss_operator.observe.members import data_level, image_of, pods_by_member, version_of
from dss_operator.plan.last_applied import Stage
from dss_operator.state import Object


async def upgrade(
    context: ReconcileContext, stages: Mapping[str, Stage], kube: Kube
) -> dict[str, Stage]:
    """Take the next upgrade step, and return the image and pod count that each role needs now.

    The lock nodes are upgraded to `spec.image` first, then the queue nodes, then the cache nodes.
    Each role starts only after the previous role has finished.
    """
    image, level_max = context.spec.image, context.spec.feature_level_max
    goals = {role: replace(stages[role], image=image, level_max=level_max) for role in ROLES}
    if not context.ever_ready:
        return goals  # the cluster has no data yet, so any image is safe
    behind = [role for role in ROLES if stages[role] != goals[role]]
    if "lock" not in behind and not context.spec.paused:
        await end_trial(context, kube)
    findings, after = context.findings, dict(stages)
    if not behind:
        started = any(each["reason"] == "Upgrading" for each in context.status["conditions"])
        started = started or any(_rolls_to(context, role, image) for role in ROLES)
        if started and any([await _unfinished(context, role, stages[role]) for role in ROLES]):
            findings.in_progress.append(("Upgrading", f"to {image}: the last nodes are restarting"))
        return after
    role = behind[0]
    if context.spec.paused:
        progress = "paused"
    elif role != "lock":
        before = ROLES[ROLES.index(role) - 1]
        progress = await _unfinished(context, before, stages[before])
    elif await _scaling_can_finish(context, stages):
        progress = "waiting for scaling to finish"
    else:
        tried = await try_image(context, kube)
        if isinstance(tried, str):
            progress = tried
        elif problem := upgrade_refusal(tried, level_max, await context.poll(), context.status):
            back = f"{stages[role].image} with featureLevelMax {stages[role].level_max}"
            findings.refused.append(f"spec.image: {image} {problem}; revert to {back}")
            return after
        else:
            # Wait only for ready members. An unready one may need the new image.
            progress = await context.describe_unresponsive()
    if not progress:
        after[role] = goals[role]
        progress = f"the {role} nodes are restarting"
        findings.events.append(
            Event("Normal", "Upgrading", f"upgrading the {role} nodes to {image}")
        )
    findings.withdrawn = {
        f"{context.ref.name}-{each}"
        for each in behind
        if _rolls_to(context, each, stages[each].image)
    }
    findings.in_progress.append(("Upgrading", f"to {image}: {progress}"))
    return after


def upgrade_refusal(
    new: Release, level_max: int, statuses: Mapping[str, MemberStatus], status: Object
) -> str:
    """Return why the cluster must not be upgraded or downgraded to `new`, or "" if it may be."""
    if new.failure:
        return f"is not a DSS node image ({new.failure})"
    if new.level < SERVED_LEVEL_MIN:
        return f"is release {new.version}, but this operator needs {RELEASE_MIN} or later"
    if level_max > new.level:
        return f"supports feature level {new.level}, less than spec.featureLevelMax"
    level = max(data_level(statuses), status.get("featureLevel", 0))  # all members may be down
    if (level_max or new.level) < level:
        return (
            f"would run at feature level {level_max or new.level}, but the data is at "
            f"{level}, and the level cannot be lowered"
        )
    for running in sorted(
        {version_of(member_status) for member_status in statuses.values()} - {""}
    ):
        if not _adjacent_versions(running, new.version):
            return (
                f"is release {new.version}, but {running} is running: do not skip a minor release"
            )
    return ""


def _adjacent_versions(one: str, other: str) -> bool:
    """Return True if two versions have the same or adjacent minor releases, like 0.9 and 1.0."""
    (major, minor), newer = sorted(
        [int(part) for part in (*re.findall(r"\d+", version), 0, 0)][:2] for version in (one, other)
    )
    return newer in ([major, minor], [major, minor + 1], [major + 1, 0])


async def _scaling_can_finish(context: ReconcileContext, stages: Mapping[str, Stage]) -> bool:
    """Return True if scaling is in progress and can finish, so that an upgrade should wait.

    Scaling cannot finish while a member that stays in the cluster is down. The upgrade then goes
    first, because that member may need the new image to start.
    """
    retained = [
        m
        for r, stage in stages.items()
        if stage.in_transit
        for m in context.retained_members(r, stage)
    ]
    return bool(retained) and all([await context.responds(member) for member in retained])


async def _unfinished(context: ReconcileContext, role: str, stage: Stage) -> str:
    live = context.observed.owned.get(("StatefulSet", f"{context.ref.name}-{role}"))
    members, pods = context.retained_members(role, stage), pods_by_member(context.observed)
    outdated = (
        not live
        or generation_unobserved(live)
        or any(is_outdated(pods[m], live) for m in members if m in pods)
    )
    return (
        f"the {role} nodes are restarting"
        if outdated or await context.describe_unhealthy(members)
        else ""
    )


def _rolls_to(context: ReconcileContext, role: str, image: str) -> bool:
    """Return True if the pods of `role` are still being restarted to run `image`.

    Some pod must have a different image name, and the StatefulSet must also be in a rollout. The
    name alone proves nothing, because an admission webhook may rewrite image names. The registry
    is ignored, because such a webhook usually redirects images to a mirror.
    """
    pods = [pod for m, pod in pods_by_member(context.observed).items() if m.startswith(role)]
    differs = any(image_of(pod).rpartition("/")[2] != image.rpartition("/")[2] for pod in pods)
    return differs and is_rolling(context.observed, f"{context.ref.name}-{role}")
