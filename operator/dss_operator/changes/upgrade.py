"""Upgrades the roles one after another, and refuses incompatible images.

A role's template keeps the old image until the preceding roles have finished, so a pod that is lost
in the meantime comes back with its old image. Within a role, rollout.py chooses the order. The lock
nodes go first, so an image in their template is known to have passed its trial.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from msgspec.structs import replace

from dss.topology.model import ROLES
from dss_operator.changes.look import Look
from dss_operator.changes.trial import Release, end_trial, try_image
from dss_operator.events import Event
from dss_operator.founding import Stage
from dss_operator.kube import Kube
from dss_operator.members import data_level, image_of, pods_by_member, version_of
from dss_operator.rollout import is_late, rolling, unseen
from dss_operator.sampling import Answered
from dss_operator.state import Object


async def upgrade(look: Look, stages: Mapping[str, Stage], kube: Kube) -> dict[str, Stage]:
    """Return the stages, with the requested image set for the next role if that role may start."""
    image, level_max = look.spec.image, look.spec.feature_level_max
    goals = {role: replace(stages[role], image=image, level_max=level_max) for role in ROLES}
    if not look.served:
        return goals  # the cluster has no data yet, so any image is safe
    behind = [role for role in ROLES if stages[role] != goals[role]]
    if "lock" not in behind and not look.spec.paused:
        await end_trial(look, kube)
    found, after = look.found, dict(stages)
    if not behind:
        begun = any(each["reason"] == "Upgrading" for each in look.status["conditions"])
        begun = begun or any(_rolls_to(look, role, image) for role in ROLES)
        if begun and any([await _unfinished(look, role, stages[role]) for role in ROLES]):
            found.under_way.append(("Upgrading", f"to {image}: the last nodes restart"))
        return after
    role = behind[0]
    if look.spec.paused:
        waits = "paused"
    elif role != "lock":
        before = ROLES[ROLES.index(role) - 1]
        waits = await _unfinished(look, before, stages[before])
    elif await _scales(look, stages):
        waits = "members come or go first"
    else:
        tried = await try_image(look, kube)
        if isinstance(tried, str):
            waits = tried
        elif problem := refusal(tried, level_max, await look.ask(), look.status):
            back = f"{stages[role].image} with featureLevelMax {stages[role].level_max}"
            found.refused.append(f"spec.image: {image} {problem}; put {back} back")
            return after
        else:
            waits = await look.silent()  # ignore unready members, which may need the new image
    if not waits:
        after[role] = goals[role]
        waits = f"the {role} nodes restart"
        found.events.append(Event("Normal", "Upgrading", f"the {role} nodes get {image}"))
    found.withdrawn = {
        f"{look.ref.name}-{each}" for each in behind if _rolls_to(look, each, stages[each].image)
    }
    found.under_way.append(("Upgrading", f"to {image}: {waits}"))
    return after


def refusal(new: Release, level_max: int, answers: Mapping[str, Answered], status: Object) -> str:
    """Return why the cluster cannot change to the release `new`, or "" if it can."""
    if new.failure:
        return f"is no image of DSS nodes ({new.failure})"
    if level_max > new.level:
        return f"supports feature level {new.level}, less than spec.featureLevelMax"
    level = max(data_level(answers), status.get("featureLevel", 0))  # all members may be down
    if (level_max or new.level) < level:
        return (
            f"would run at feature level {level_max or new.level}, but the data is at "
            f"{level}, and a level never falls"
        )
    for running in sorted({version_of(answer) for answer in answers.values()} - {""}):
        if not _neighbours(running, new.version):
            return f"is release {new.version}, and {running} runs: leave no minor release out"
    return ""


def _neighbours(one: str, other: str) -> bool:
    """Return True if two versions have the same or adjacent minor releases, like 0.9 and 1.0."""
    (major, minor), newer = sorted(
        [int(part) for part in (*re.findall(r"\d+", version), 0, 0)][:2] for version in (one, other)
    )
    return newer in ([major, minor], [major, minor + 1], [major + 1, 0])


async def _scales(look: Look, stages: Mapping[str, Stage]) -> bool:
    """Return True if scaling is in progress and can finish, so that an upgrade should wait.

    If a remaining member is down, it may need the new image first.
    """
    staying = [m for r, stage in stages.items() if stage.in_transit for m in look.staying(r, stage)]
    return bool(staying) and all([await look.answers(member) for member in staying])


async def _unfinished(look: Look, role: str, stage: Stage) -> str:
    live = look.observed.owned.get(("StatefulSet", f"{look.ref.name}-{role}"))
    members, pods = look.staying(role, stage), pods_by_member(look.observed)
    late = not live or unseen(live) or any(is_late(pods[m], live) for m in members if m in pods)
    return f"the {role} nodes restart" if late or await look.unwell(members) else ""


def _rolls_to(look: Look, role: str, image: str) -> bool:
    """Return True if a role's rollout is in progress, and some pod does not run `image` yet.

    Comparing images is not enough, because an admission webhook may rewrite their names.
    """
    pods = [pod for m, pod in pods_by_member(look.observed).items() if m.startswith(role)]
    differs = any(image_of(pod) != image for pod in pods)
    return differs and rolling(look.observed, f"{look.ref.name}-{role}")
