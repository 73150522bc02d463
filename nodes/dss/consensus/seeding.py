"""Groups that are founded with a backup's state instead of an empty one (implements ports.Seeds).

Only the founding differs: each founding member begins with the same snapshot, at index 1 of term 1.
Who may found is decided as in any cluster, by incarnations. So a node that comes later, with a seed
or without, joins empty and gets its state from a leader.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

import msgspec

from dss.base.errors import ConfigProblem, DssError
from dss.base.limits import TOKEN_FLOOR_MAX
from dss.consensus.host import Host
from dss.core.machine import Machine, PreparedMachine
from dss.core.meta.commands import Origin
from dss.core.raft.messages import Configuration
from dss.core.restoring import RESTORED_LEVEL, first_state, machine_from
from dss.storage.manifest import Manifest
from dss.storage.seed import Seed
from dss.storage.snapshots import SnapshotMeta, SnapshotStore
from dss.storage.wal import GroupState, Wal
from dss.topology.nodes import NodeConfig

log = logging.getLogger("dss.raft")

FIRST_INDEX: Final = 1
FIRST_TERM: Final = 1


def check_fit(manifest: Manifest, config: NodeConfig) -> None:
    """Raises ConfigProblem unless a node with these settings can begin with this backup."""
    what = f"backup {manifest.name}"
    level = max(manifest.feature_level, RESTORED_LEVEL)
    if level > config.feature_level_max:
        raise ConfigProblem(
            f"{what} is restored at feature level {level}, this node supports up to "
            f"{config.feature_level_max}: unset FEATURE_LEVEL_MAX, and use DSS {manifest.release} "
            "or newer"
        )
    if manifest.partitions and not config.queue_nodes:
        raise ConfigProblem(f"{what} has partitions, but QUEUE_NODES is empty: name at least one")
    if config.queue_nodes and manifest.partitions != config.partitions:
        remedy = f"PARTITIONS={manifest.partitions}" if manifest.partitions else "QUEUE_NODES=[]"
        raise ConfigProblem(
            f"{what} has {manifest.partitions} partitions, but PARTITIONS is {config.partitions}. "
            f"Keys are placed by that number: restore it with {remedy}"
        )


def origin_at(manifest: Manifest, now_us: int) -> Origin | None:
    """Of a cluster that is founded at this Unix time; None: the clock cannot be right.

    The floor is the time itself. No group counts a million a second over its life, so the clock is
    ahead of every earlier cluster, however often that was restored. A fixed step above the backup
    would give two restores of one backup the same tokens.
    """
    least = max(manifest.counter_max, int(manifest.created.timestamp() * 1_000_000))
    return Origin(manifest.name, now_us) if least < now_us <= TOKEN_FLOOR_MAX else None


def finish_foundings(
    seed: Seed, wal: Wal, recovered: dict[int, GroupState], snapshots: SnapshotStore
) -> None:
    """Before the engine starts: complete in `recovered` and the log what a crash has cut short."""
    begun = bool(recovered)
    for part in seed.manifest.parts:
        first, state = snapshots.meta(part.group, FIRST_INDEX), recovered.get(part.group)
        if first is None:
            continue
        if not begun:
            # Nobody has heard of that founding, and the next one has another floor.
            snapshots.prune_all(part.group)
        elif state is None or (state.configuration == Configuration(()) and not state.entries):
            recovered[part.group] = _log_founding(wal, first, state)
    wal.write()
    wal.sync()


def _log_founding(wal: Wal, first: SnapshotMeta, logged: GroupState | None) -> GroupState:
    """The members come with the last record: without the state, this node is no voter."""
    if logged is None:
        wal.create_group(first.group, Configuration(()))
    term, vote = (logged.term, logged.voted_for) if logged and logged.term else (first.term, None)
    wal.save_state(first.group, term, vote)
    mark = (first.index, first.term, first.log_ms)
    wal.snapshot(first.group, *mark, first.configuration)
    return GroupState(first.group, first.configuration, term, vote, *mark, [])


class Seeding:
    """See the module. `stop_node` is called when the seed cannot be read, or the disk written."""

    def __init__(self, host: Host, seed: Seed, stop_node: Callable[[str], None]) -> None:
        self._host = host
        self._seed = seed
        self._stop_node = stop_node
        self.backup = seed.manifest.name

    def new_origin(self) -> Origin | None:
        """See `origin_at`."""
        return origin_at(self._seed.manifest, time.time_ns() // 1_000)

    async def found(
        self, machines: Mapping[int, Machine], configuration: Configuration, origin: Origin
    ) -> bool:
        assert origin.backup == self.backup, (origin, self.backup)
        try:
            ready = [
                await asyncio.to_thread(self._prepare, group, machine, configuration, origin)
                for group, machine in machines.items()
            ]
        except (DssError, OSError) as error:
            self._stop_node(f"backup {self.backup} cannot be restored: {error}")
            return False
        engine = self._host.engine
        if self._host.stopped or any(group in engine.groups for group in machines):
            return False
        for first, fill in ready:
            fill()
            engine.start_logged(_log_founding(engine.wal, first, None), machines[first.group])
        return True

    def _prepare(
        self, group: int, machine: Machine, configuration: Configuration, origin: Origin
    ) -> tuple[SnapshotMeta, Callable[[], None]]:
        """In a thread: the first snapshot is made durable. The call puts it into `machine`.

        At most two copies of the state exist at a time, as when the node that was backed up ran.
        """
        seed, log_ms = self._seed.read(group)
        old = machine_from(group, seed)
        del seed
        pieces, level = first_state(old, log_ms, origin)
        members = msgspec.structs.replace(configuration, feature_level=level)
        snapshots = self._host.engine.snapshots
        snapshots.save(group, FIRST_INDEX, FIRST_TERM, log_ms, members, pieces)
        del pieces
        data = snapshots.load(group, FIRST_INDEX)
        first = SnapshotMeta(group, FIRST_INDEX, FIRST_TERM, log_ms, members, len(data))
        if isinstance(machine, PreparedMachine):
            return first, machine.prepare(data)
        return first, partial(machine.restore, data)

    async def discard(self) -> None:
        await self._host.durable()
        if self.backup:
            log.info("this node needs its copy of backup %s no more", self.backup)
            self.backup = ""
            self._host.offload(self._seed.remove, lambda: None)
