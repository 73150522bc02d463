"""Applies a plan to one data directory.

The new contents are built in a staging directory, and one rename commits them. They then change
places with the old contents, which remain as a complete data directory.
"""

import os
import shutil
import time
from contextlib import closing
from pathlib import Path
from typing import Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.base.ids import LOCK_GROUP, META_GROUP
from dss.base.levels import FEATURE_LEVEL
from dss.base.limits import TOKEN_FLOOR_MAX
from dss.server.common.file_times import advance_times
from dss.server.core.locks.machine import LockMachine
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.raft.messages import Configuration
from dss.server.core.restoring import loaded
from dss.server.recovery.plan import TERM_JUMP, Plan
from dss.server.recovery.reports import Report
from dss.server.recovery.survey import Progress, log_end, read_groups, replay, snapshot_of
from dss.server.storage import identity
from dss.server.storage.files import OsFiles
from dss.server.storage.lineage import LINEAGE_NAME, SavedLineage, read_lineage, write_lineage
from dss.server.storage.segments import segment_number
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import GroupState, Wal

_STAGING_NAME: Final = "recovery.tmp"


def is_applied(plan: Plan, path: Path) -> bool:
    return plan.recoveries[-1] in read_lineage(path).recoveries


def rewrite(plan: Plan, me: Report, path: Path, progress: Progress) -> None:
    """Apply the plan to the directory that `me` describes. The caller must hold its lock."""
    groups, found = read_groups(path), identity.read_identity(path, me.cluster_id, me.node_id)
    ends = {group: log_end(state) for group, state in groups.items()}
    is_same_disk = found is None or found.incarnation == me.incarnation
    if not is_same_disk or ends != {group: copy.end for group, copy in me.copies.items()}:
        raise ConfigProblem(
            f"{path} has changed since its report. Stop all survivors, and make new reports"
        )
    if found is None:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        OsFiles(path.parent).sync_dir()
        identity.create_identity(OsFiles(path), me.cluster_id, me.node_id, me.incarnation)
    staging = path / _STAGING_NAME
    shutil.rmtree(staging, ignore_errors=True)
    for directory in (staging, staging / "wal", staging / "snapshots"):
        directory.mkdir(mode=0o700)
    own = {group for group, source in plan.sources.items() if source is me}
    required = {META_GROUP, LOCK_GROUP} if me.role == "lock" else set()
    last = max((segment_number(file.name) or 0 for file in path.glob("wal/*")), default=0)
    with closing(Wal.open(OsFiles(staging / "wal"), after_segment=last)[0]) as wal:
        for group in sorted({*groups, *own, *required}):
            progress(f"{me.node_id}: writing group {group}")
            state = _empty(group)
            if group in groups and (group in own or group not in plan.sources):
                state = groups.pop(group)
                for file in path.glob(f"snapshots/{group:010d}-*"):
                    if file.suffix == ".pay" or group not in own:
                        _link(file, staging / "snapshots" / file.name)
            _log(wal, _rebuild(plan, state, path) if group in own else state)
        wal.sync()
    OsFiles(staging / "snapshots").sync_dir()
    installation = plan.metadata.installation.id if plan.metadata.installation else ""
    write_lineage(staging, SavedLineage(installation, me.starts, {}, plan.recoveries))
    # The files that these replace can be a second ahead of the clock, and have the same size.
    advance_times([staging / LINEAGE_NAME, *staging.glob("wal/*")], seconds=2)
    _move(staging, path / identity.RECOVERY_NAME)
    finish(path)


def finish(path: Path) -> None:
    """Move committed contents into place, if there are any. This continues after a crash."""
    new = path / identity.RECOVERY_NAME
    if (new / LINEAGE_NAME).exists():
        old = path / f"before-{read_lineage(new).recoveries[-1]}"
        old.mkdir(mode=0o700, exist_ok=True)
        _link(path / identity.IDENTITY_NAME, old / identity.IDENTITY_NAME)
        for name in (identity.REVERTED_NAME, identity.SUPERSEDED_NAME):
            _move(path / name, old / name)
        for name in ("wal", "snapshots", LINEAGE_NAME):
            if (new / name).exists():
                _move(path / name, old / name)
                _move(new / name, path / name)
    if new.exists():
        new.rmdir()
        OsFiles(path).sync_dir()


def _empty(group: int) -> GroupState:
    return GroupState(group, Configuration(()), 0, None, 0, 0, 0, [])


def _rebuild(plan: Plan, state: GroupState, path: Path) -> GroupState:
    """Stage a snapshot of the whole log that lists one member, and return the group's new state."""
    group, (term, index) = state.group, log_end(state)
    log_ms = state.entries[-1].log_ms if state.entries else state.snapshot_log_ms
    with loaded(group, snapshot_of(path, state)) as machine:
        if isinstance(machine, MetaMachine):
            pieces = [msgspec.msgpack.encode(plan.metadata)]
        else:
            replay(state, machine)
            if machine.level < FEATURE_LEVEL:
                machine.set_level(index, log_ms, FEATURE_LEVEL)
            machine.reset_for_restore(log_ms, _floor(plan, machine))
            if isinstance(machine, QueueMachine):
                for name, incarnation in plan.renumbered.get(machine.partition, {}).items():
                    if queue := machine.queue(name):
                        queue.incarnation = incarnation
            pieces = list(machine.snapshot_pieces())
    members = Configuration((plan.sources[group].member,), feature_level=FEATURE_LEVEL)
    mark = (index + 1, term + TERM_JUMP, log_ms)
    SnapshotStore(OsFiles(path / _STAGING_NAME / "snapshots")).save(group, *mark, members, pieces)
    return GroupState(group, members, term + TERM_JUMP, None, *mark, [])


def _floor(plan: Plan, machine: LockMachine | QueueMachine) -> int:
    """Return a number above all that the lost nodes have issued. See `seeding.origin_at`."""
    # Message ids follow the clock. One that was once ahead must not prevent the recovery.
    counter_max = machine.last_token if isinstance(machine, QueueMachine) else machine.counter_max
    starts = (start for report in plan.reports.values() for start in report.starts[:1])
    witnessed = (token for report in plan.reports.values() for token in report.tokens.values())
    now_us = time.time_ns() // 1_000
    if not max([counter_max, *starts, *witnessed]) < now_us <= TOKEN_FLOOR_MAX:
        raise ConfigProblem(
            "fencing tokens continue from the current time, but this machine's clock is behind the "
            "data, or far in the future. Correct the clock, and retry"
        )
    return now_us


def _log(wal: Wal, state: GroupState) -> None:
    wal.create_group(state.group, state.configuration)
    wal.save_state(state.group, state.term, state.voted_for)
    if state.snapshot_index:
        mark = (state.snapshot_index, state.snapshot_term, state.snapshot_log_ms)
        wal.snapshot(state.group, *mark, state.configuration)
    for entry in state.entries:
        wal.append(state.group, [entry])
    wal.write()


def _link(source: Path, target: Path) -> None:
    """Give an immutable file a second name."""
    target.unlink(missing_ok=True)
    try:
        target.hardlink_to(source)
    except OSError:  # Some file systems have no hard links.
        with open(shutil.copy(source, target), "rb") as file:
            os.fsync(file.fileno())


def _move(source: Path, target: Path) -> None:
    if source.exists():
        source.rename(target)
        OsFiles(target.parent).sync_dir()
        OsFiles(source.parent).sync_dir()
