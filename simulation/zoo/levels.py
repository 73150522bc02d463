"""Deliberate bugs in the handling of feature levels, which the simulator must detect.

A feature level is the version of a Raft group's replicated data format, and a log entry raises it.
With these bugs, a replica either runs at the wrong level or is sent a level that its software does
not support.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Final
from unittest import mock

from dss.server.core.machine import Machine
from dss.server.core.raft import effects as fx
from dss.server.core.raft import membership as members
from dss.server.core.raft.leadership import Leadership
from dss.server.core.raft.messages import Entry, Member
from dss.server.engine import levels
from dss.server.engine.applier import Applier
from dss.server.engine.engine import Engine
from dss.server.engine.group import Group
from dss.server.storage.group_logs import GroupState


@contextlib.contextmanager
def quorum_raises_the_level() -> Iterator[None]:
    """Planted bug: raise a Raft group's data format version once a quorum of members supports it.

    The leader should wait until all members support the new version.
    """

    def broken(group: Group, own: int, supports: Callable[[Member], int]) -> int:
        raft = group.raft
        supported = [
            own if member.node_id == raft.node_id else supports(member)
            for member in raft.membership.configuration.voters
        ]
        supported.sort(reverse=True)
        level = supported[raft.membership.quorum - 1]
        return level if level > group.level else 0

    with mock.patch.object(levels, "target_level", broken):
        yield


@contextlib.contextmanager
def level_changes_at_a_restart() -> Iterator[None]:
    """Planted bug: apply a new feature level (data format version) only when a node restarts.

    All replicas should switch at the log entry that raises the level.
    """
    start = Engine._start

    def started(self: Engine, state: GroupState, machine: Machine) -> None:
        start(self, state, machine)
        level = self.groups[state.group].level
        if level > machine.level:
            machine.set_level(state.snapshot_index, state.snapshot_log_ms, level)

    def applied(self: Applier, group: Group, entry: Entry) -> None:
        group.configuration = members.apply_change(group.configuration, entry)
        term, done = group.changes.pop(entry.index, (entry.term, None))
        if done is not None:
            done("" if term == entry.term else "indeterminate")

    with (
        mock.patch.object(Engine, "_start", started),
        mock.patch.object(Applier, "_apply_configuration", applied),
    ):
        yield


@contextlib.contextmanager
def member_added_below_the_level() -> Iterator[None]:
    """Planted bug: add a member whose release is too old for the Raft group's data format."""
    original = Leadership._add_refusal

    def broken(self: Leadership, event: fx.ChangeMembers) -> str:
        code = original(self, event)
        return "" if code == "feature_level" else code

    with mock.patch.object(Leadership, "_add_refusal", broken):
        yield


BUGS: Final = (quorum_raises_the_level, level_changes_at_a_restart, member_added_below_the_level)
