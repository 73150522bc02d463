"""Deliberate bugs in the start on an earlier release's data, which `OldData` must detect."""

import contextlib
from collections.abc import Iterator
from typing import Final
from unittest import mock

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.raft import messages as msg
from dss.server.core.raft.leadership import Leadership
from dss.server.engine.group import Group
from dss.server.engine.snapshotter import Snapshotter


@contextlib.contextmanager
def old_level_is_served() -> Iterator[None]:
    """Planted bug: a leader serves at the old level until all members have reported theirs."""
    original = Leadership.begin_term

    def broken(self: Leadership) -> None:
        if self._raft.level_min < SERVED_LEVEL_MIN:
            original(self)
        else:
            self.noop_index = self._append(msg.NOOP, b"", self._log_ms_base)

    with mock.patch.object(Leadership, "begin_term", broken):
        yield


@contextlib.contextmanager
def old_data_is_kept() -> Iterator[None]:
    """Planted bug: no snapshot follows the rise in level."""
    with mock.patch.object(Snapshotter, "_replace_old_data"):
        yield


@contextlib.contextmanager
def snapshot_is_taken_during_the_replay() -> Iterator[None]:
    """Planted bug: a replica takes a snapshot of an old level, whose writer no longer exists."""

    def may_start(self: Snapshotter, group: Group) -> bool:
        return bool(group.configuration.voters)

    def can_take(self: Snapshotter, group: Group) -> bool:
        return not group.snapshot_busy and group.applied_index > group.snapshot_index

    with mock.patch.multiple(Snapshotter, _may_start=may_start, can_take=can_take):
        yield


BUGS: Final = (old_level_is_served, old_data_is_kept, snapshot_is_taken_during_the_replay)
