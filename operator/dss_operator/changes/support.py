"""Refuses to manage a cluster whose release or feature level is too old for this operator."""

import re
from typing import Final

from dss.base.levels import SERVED_LEVEL_MIN
from dss.deploy.model import ROLES
from dss_operator.changes.context import ReconcileContext
from dss_operator.observe.members import version_of
from dss_operator.plan.last_applied import stage_of

RELEASE_MIN: Final = "0.4.0"
"""The oldest release of the nodes that this operator manages. It has SERVED_LEVEL_MIN."""
_UPGRADE_ADVICE: Final = (
    f"upgrade the cluster to {RELEASE_MIN} with the operator of that release first. If the "
    "cluster has no data, delete it and its PVCs instead, and create it with a newer image"
)


async def unsupported_reason(context: ReconcileContext) -> str:
    """Return why the operator must change nothing in the cluster, with the remedy, or ""."""
    if _is_too_low(context.spec.feature_level_max):
        return (
            f"spec.featureLevelMax: expected 0, or at least {SERVED_LEVEL_MIN}. Remove it without "
            f"changing spec.image, which ends the option of a rollback to before {RELEASE_MIN}"
        )
    # Only a cluster that has never reached the level can have such nodes, so no other is polled.
    level = context.status.get("featureLevel", 0)
    if level < SERVED_LEVEL_MIN and (problem := await _release_problem(context, level)):
        return problem
    return await _image_change_problem(context, level)


async def _release_problem(context: ReconcileContext, level: int) -> str:
    statuses = await context.poll()
    versions = {
        name: version_of(statuses[name]) for name in sorted(statuses) if statuses[name].body
    }
    for member, version in versions.items():
        if _numbers(version) < _numbers(RELEASE_MIN):
            return (
                f"{member} runs release {version}, but this operator needs {RELEASE_MIN} or "
                f"later: {_UPGRADE_ADVICE}"
            )
    if level and context.ever_ready and not versions:
        return (
            f"the data is at feature level {level}, and no member reports its release. If that is "
            f"older than {RELEASE_MIN}, or the members do not start, {_UPGRADE_ADVICE}"
        )
    return ""


async def _image_change_problem(context: ReconcileContext, level: int) -> str:
    """Refuse another image while a node has a low cap, because newer nodes refuse such a peer."""
    stages = [stage_of(context.spec, context.observed, role) for role in ROLES]
    # The last role is upgraded last, so its image is known to run with the cap.
    image = stages[-1].image
    if not context.ever_ready or image == context.spec.image:
        return ""
    levels = [level, *(stage.level_max for stage in stages)]
    # A pod keeps its cap until it has restarted with the new template.
    for status in (await context.poll()).values():
        levels.append((status.body or {}).get("feature_level", 0))
    if any(map(_is_too_low, levels)):
        return (
            f"spec.image: revert to {image} until all nodes have restarted without "
            f"featureLevelMax, and status.featureLevel is {SERVED_LEVEL_MIN}"
        )
    return ""


def _is_too_low(level: int) -> bool:
    return 0 < level < SERVED_LEVEL_MIN


def _numbers(version: str) -> list[int]:
    return [int(part) for part in re.findall(r"\d+", version)]
