"""Bootstraps Raft groups from a backup instead of an empty state. Implements `ports.Seeds`.

A *seed* is the copy of the backup that `dss restore` leaves in a node's data directory. Each
initial member of the restored cluster converts its seed into an identical snapshot, at index 1 and
term 1.

Initial members are identified by the random ids of their data directories. A node whose data
directory is replaced later is therefore not an initial member. It ignores any seed, starts empty
and gets its state from the leader.
"""

import asyncio
import logging
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from dss.base.errors import ConfigProblem, DssError
from dss.base.limits import TOKEN_FLOOR_MAX
from dss.server.config.nodes import NodeConfig
from dss.server.consensus.host import Host
from dss.server.core.machine import Machine, PreparedMachine
from dss.server.core.metadata.commands import Origin
from dss.server.core.raft.messages import Configuration
from dss.server.core.restoring import initial_state, machine_from
from dss.server.storage.manifest import Manifest
from dss.server.storage.seed import Seed
from dss.server.storage.snapshots import SnapshotMeta, SnapshotStore
from dss.server.storage.wal import GroupState, Wal

log = logging.getLogger("dss.raft")

FIRST_INDEX: Final = 1
FIRST_TERM: Final = 1


def check_restorable(manifest: Manifest, config: NodeConfig) -> None:
    """Raise ConfigProblem if a node with this configuration cannot restore this backup."""
    label = f"backup {manifest.name}"
    level = manifest.feature_level
    if level > config.feature_level_max:
        raise ConfigProblem(
            f"{label} is at feature level {level}, this node supports up to "
            f"{config.feature_level_max}: unset FEATURE_LEVEL_MAX, and use DSS {manifest.release} "
            "or newer"
        )
    if manifest.partitions and not config.queue_nodes:
        raise ConfigProblem(f"{label} has partitions, but QUEUE_NODES is empty: name at least one")
    if config.queue_nodes and not manifest.partitions:
        raise ConfigProblem(
            f"{label} is of a cluster without queue nodes: restore it with --node and "
            "QUEUE_NODES=[]"
        )


def origin_at(manifest: Manifest, now_us: int) -> Origin | None:
    """Return the backup's name and the starting value for fencing tokens in a restored cluster.

    `now_us` is the current Unix time in microseconds. Return None if the clock looks wrong:
    `now_us` must exceed the backup's creation time and every counter in the backup (such as the
    last fencing token), and must not exceed TOKEN_FLOOR_MAX (the year 2112).

    The restored cluster's fencing tokens start above `now_us`. Time in microseconds grows faster
    than any token counter, because no Raft group averages a million tokens per second. So `now_us`
    exceeds the tokens of every earlier cluster, even a restored one. Starting from the backup's
    last token plus a constant would be unsafe: two restores of the same backup would issue the same
    tokens.
    """
    least = max(manifest.counter_max, int(manifest.created.timestamp() * 1_000_000))
    return Origin(manifest.name, now_us) if least < now_us <= TOKEN_FLOOR_MAX else None


def recover_interrupted_restore(
    seed: Seed, wal: Wal, recovered: dict[int, GroupState], snapshots: SnapshotStore
) -> None:
    """Complete or undo a restore from backup that a crash interrupted.

    `recovered` holds the Raft groups' states as read from the WAL, and is updated along with the
    WAL. Call this before the Raft engine starts.
    """
    begun = bool(recovered)
    for part in seed.manifest.parts:
        first, state = snapshots.meta(part.group, FIRST_INDEX), recovered.get(part.group)
        if first is None:
            continue
        if not begun:
            # No peer knows of the interrupted bootstrap, and the next one will choose a different
            # token floor.
            snapshots.prune_newer(part.group, 0)
        elif state is None or (state.configuration == Configuration(()) and not state.entries):
            recovered[part.group] = _log_bootstrap(wal, first, state)
    wal.write()
    wal.sync()


def _log_bootstrap(wal: Wal, first: SnapshotMeta, logged: GroupState | None) -> GroupState:
    """Write the WAL records that create a group from its first snapshot, and return its state.

    The member list is written last. Otherwise a crash could leave this node recorded as a voter in
    a group whose snapshot it does not have.
    """
    if logged is None:
        wal.create_group(first.group, Configuration(()))
    term, vote = (logged.term, logged.voted_for) if logged and logged.term else (first.term, None)
    wal.save_state(first.group, term, vote)
    mark = (first.index, first.term, first.log_ms)
    wal.snapshot(first.group, *mark, first.configuration)
    return GroupState(first.group, first.configuration, term, vote, *mark, [])


class Seeding:
    """Creates Raft groups from this node's copy of a backup.

    `stop_node` is called if the backup cannot be read or the disk cannot be written.
    """

    def __init__(self, host: Host, seed: Seed, stop_node: Callable[[str], None]) -> None:
        self._host = host
        self._seed = seed
        self._stop_node = stop_node
        self.backup = seed.manifest.name
        self.partitions = seed.manifest.partitions

    def new_origin(self) -> Origin | None:
        """Return the backup's name and the starting value for fencing tokens after the restore.

        The starting value is the current Unix time in microseconds. Return None if this node's
        clock looks wrong (see `origin_at`).
        """
        return origin_at(self._seed.manifest, time.time_ns() // 1_000)

    async def bootstrap(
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
            engine.start_logged(_log_bootstrap(engine.wal, first, None), machines[first.group])
        return True

    def _prepare(
        self, group: int, machine: Machine, configuration: Configuration, origin: Origin
    ) -> tuple[SnapshotMeta, Callable[[], None]]:
        """Build the Raft group's first snapshot from the backup, and save the snapshot to disk.

        Return the snapshot's metadata and a function that loads the snapshot into `machine`. This
        method runs in a thread. At most two copies of the state are in memory at a time, so a
        restore needs no more memory than the backup did.
        """
        seed, log_ms = self._seed.read(group)
        old = machine_from(group, seed)
        del seed
        pieces, level = initial_state(old, log_ms, origin)
        members = msgspec.structs.replace(configuration, feature_level=level)
        snapshots = self._host.engine.snapshots
        payloads = self._host.engine.payloads.store
        payloads.remove_group(group)
        payloads.register(self._seed.link_payloads(group, Path(payloads.files.where)))
        payloads.files.sync_dir()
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
            log.info(
                "deleting this node's copy of backup %s, which is no longer needed", self.backup
            )
            self.backup = ""
            self._host.offload(self._seed.remove, lambda: None)
