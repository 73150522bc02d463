"""Feature levels at work: what data needs, what commands need, and when a group is raised.

A leader raises its group once every member is connected and supports more than the group's level:
in one entry, to what all of them support. No vote and no clock decides: one member that is away,
or held back, holds the level back (docs/decisions/0012-feature-levels.md).
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from dss.base.errors import ConfigProblem
from dss.base.levels import FEATURE_LEVEL, LEVELS
from dss.core.raft.membership import level_in
from dss.core.raft.messages import CONFIGURATION, LEVEL, Entry, Member
from dss.engine.group import NULL_SINK, Group, refuse
from dss.engine.ports import Sink
from dss.storage.wal import GroupState


def check_recovered(recovered: Mapping[int, GroupState], supported: int) -> None:
    """Before anything is served: may this release, as it is set up, read what the disk holds?

    Raises:
        ConfigProblem: a group has a higher level, or an entry of a kind that is not known.
    """
    for gid, state in sorted(recovered.items()):
        check_level(gid, state.configuration.feature_level, supported)
        for entry in state.entries:
            if entry.kind == LEVEL:
                check_level(gid, level_in(entry), supported)
            elif entry.kind > CONFIGURATION:
                raise unknown_kind(gid, entry)


def check_level(gid: int, level: int, supported: int) -> None:
    """Raises ConfigProblem when this node must not go on with a group of that level."""
    if level <= supported:
        return
    if level <= FEATURE_LEVEL:
        remedy = f"set FEATURE_LEVEL_MAX to {level} or more, or unset it"
    else:
        remedy = "start the release that raised it, or a newer one"
    raise ConfigProblem(
        f"group {gid} is at feature level {level}, this node supports up to {supported} (its "
        f"release {FEATURE_LEVEL}): a level never falls, so {remedy}. Nothing was changed"
    )


def unknown_kind(gid: int, entry: Entry) -> ConfigProblem:
    return ConfigProblem(
        f"group {gid} has an entry of kind {entry.kind} at index {entry.index}, which a newer "
        f"release wrote: this one, of feature level {FEATURE_LEVEL}, cannot tell what it means: "
        "start the newer release"
    )


def admitted(
    group: Group, rids: Sequence[int], items: bytes, commands: Sequence[Any], sink: Sink
) -> tuple[Sequence[int], bytes, Sequence[Any]]:
    """The part of a batch that may be logged at the group's level; the rest is answered 409.

    A node of an older release could not carry it out.
    """
    codec, level = group.machine.codec, group.level
    needs = [codec.level_of(command) for command in commands]
    if max(needs, default=level) <= level:
        return rids, items, commands
    assert sink is not NULL_SINK, f"group {group.gid} at {level} proposes {commands}"
    refusals = [(409, refusal(group.gid, level, need)) if need > level else None for need in needs]
    return refuse(group, rids, commands, refusals, sink)


def not_known(status: int, body: Any) -> bool:
    """Whether a command was refused because it is too new: by its group's level, or by a node of an
    older release, which knows no such op. Nothing was done."""
    return status == 422 or (status == 409 and body.get("code") == "feature_level")


def refusal(gid: int, level: int, need: int) -> dict[str, Any]:
    """The body of a 409 `feature_level`."""
    return {
        "code": "feature_level",
        "message": f"this needs feature level {need} ({LEVELS.get(need, 'of a newer release')}), "
        f"group {gid} is at {level}: it rises by itself once every node of the group runs a "
        "release that supports it (dss members list)",
        "feature_level": level,
        "needed_level": need,
    }


def wanted(group: Group, own: int, supports: Callable[[Member], int]) -> int:
    """The level to which this node may raise a group that it leads; 0: there is none.

    Args:
        supports: what a member other than this node tells over its link; 0 when there is none.
    """
    raft = group.raft
    configuration = raft.membership.configuration
    level = own
    for member in configuration.voters + configuration.learners:
        if member.node_id != raft.node_id:
            level = min(level, supports(member))
    return level if level > configuration.feature_level else 0
