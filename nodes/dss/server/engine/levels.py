"""Feature level checks for recovered data, proposed commands and Raft group upgrades.

A feature level is a version of the state machines' behaviour. A leader raises its group's feature
level once every member is connected and supports a higher one. A single log entry raises it to the
highest level that all members support. A quorum is not enough, and there is no timeout. One member
that is offline, or configured with a lower maximum level, blocks the upgrade
(docs/internals/decisions.md#feature-levels). The exception is SERVED_LEVEL_MIN, which every peer
supports: a new leader raises a lower level at once (core/raft/leadership.py).
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from dss.base.errors import ConfigProblem
from dss.base.levels import FEATURE_LEVEL, LEVELS, SERVED_LEVEL_MIN
from dss.server.core.raft.membership import level_in
from dss.server.core.raft.messages import CONFIGURATION, LEVEL, Entry, Member
from dss.server.engine.group import NULL_SINK, Group, refuse
from dss.server.engine.ports import Sink
from dss.server.storage.wal import GroupState


def check_recovered(recovered: Mapping[int, GroupState], supported: int) -> None:
    """Check at startup that this node can read all the Raft data found on disk.

    Raises:
        ConfigProblem: a Raft group's feature level (state machine version) is above `supported`, or
            its log has an entry of an unknown kind.
    """
    for gid, state in sorted(recovered.items()):
        check_level(gid, state.configuration.feature_level, supported)
        for entry in state.entries:
            if entry.kind == LEVEL:
                check_level(gid, level_in(entry), supported)
            elif entry.kind > CONFIGURATION:
                raise unknown_kind(gid, entry)


def rollback_warning(recovered: Mapping[int, GroupState], supported: int) -> str:
    """Return a warning if this node's start may raise the feature level of its data, or else ""."""
    states = recovered.values()
    levels = [state.configuration.feature_level for state in states]
    levels += [level_in(each) for state in states for each in state.entries if each.kind == LEVEL]
    level = max(levels, default=supported)
    if level >= supported:
        return ""
    if level < SERVED_LEVEL_MIN:
        return (
            f"this node's data is at feature level {level}, and rises to {SERVED_LEVEL_MIN} or "
            "above once a quorum is running. The release that wrote it can then no longer open it"
        )
    return (
        f"this node's data is at feature level {level}, and rises to {supported} once all members "
        "support that. You can then no longer roll back. To keep a rollback possible, set "
        f"FEATURE_LEVEL_MAX={level} on every node before you upgrade the last member"
    )


def check_level(gid: int, level: int, supported: int) -> None:
    """Raise ConfigProblem if this node does not support the Raft group's state machine version."""
    if level <= supported:
        return
    if level <= FEATURE_LEVEL:
        remedy = f"set FEATURE_LEVEL_MAX to {level} or more, or unset it"
    else:
        remedy = "start the release that raised it, or a newer one"
    raise ConfigProblem(
        f"group {gid} is at feature level {level}, this node supports up to {supported}: "
        f"a level never falls, so {remedy}. Nothing was changed"
    )


def unknown_kind(gid: int, entry: Entry) -> ConfigProblem:
    return ConfigProblem(
        f"group {gid} has an entry of kind {entry.kind} at index {entry.index}, written by a "
        f"newer release. This release (feature level {FEATURE_LEVEL}) cannot read it: start the "
        "newer release"
    )


def refuse_too_new(
    group: Group, rids: Sequence[int], items: bytes, commands: Sequence[Any], sink: Sink
) -> tuple[Sequence[int], bytes, Sequence[Any]]:
    """Refuse with 409 the commands that need a higher feature level than the Raft group has.

    A member that runs an older release could not apply such commands. Return the request ids,
    encoded items and commands that remain.
    """
    # A follower may not have received the entry that raised the group to the lowest level yet.
    codec, level = group.machine.codec, max(group.level, SERVED_LEVEL_MIN)
    needs = [codec.level_of(command) for command in commands]
    if max(needs, default=level) <= level:
        return rids, items, commands
    assert sink is not NULL_SINK, f"group {group.gid} at {level} proposes {commands}"
    refusals = [(409, refusal(group.gid, level, need)) if need > level else None for need in needs]
    return refuse(group, rids, commands, refusals, sink)


def refusal(gid: int, level: int, need: int) -> dict[str, Any]:
    """Return the body of the 409 response to a command that is too new for its Raft group.

    The command requires feature level (state machine version) `need`, but the group is only at
    `level`.
    """
    return {
        "code": "feature_level",
        "message": f"this needs feature level {need} ({LEVELS.get(need, 'of a newer release')}), "
        f"group {gid} is at {level}: it rises by itself once every node of the group runs a "
        "release that supports it (dss members list)",
        "feature_level": level,
        "needed_level": need,
    }


def target_level(group: Group, own: int, supports: Callable[[Member], int]) -> int:
    """Return the feature level (state machine version) to raise the Raft group to, or 0 if none.

    The target is the highest feature level that all members support.

    Args:
        own: the highest level that this node, the leader, supports.
        supports: returns the level that another member advertises, or 0 if it is not connected.
    """
    raft = group.raft
    configuration = raft.membership.configuration
    level = own
    for member in configuration.voters + configuration.learners:
        if member.node_id != raft.node_id:
            level = min(level, supports(member))
    return level if level > configuration.feature_level else 0
