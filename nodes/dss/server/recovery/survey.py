"""Reads a data directory without changing it."""

import secrets
from collections.abc import Callable
from pathlib import Path

from dss import __version__
from dss.base.errors import ConfigProblem
from dss.base.ids import META_GROUP
from dss.base.levels import FEATURE_LEVEL
from dss.server.config.nodes import NodeConfig
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.raft.membership import apply_change
from dss.server.core.raft.messages import COMMAND, NOOP, Configuration
from dss.server.core.restoring import AnyMachine, loaded
from dss.server.engine.levels import check_recovered
from dss.server.recovery.reports import Copy, QueueCopy, Report
from dss.server.storage.files import ReadOnlyFiles
from dss.server.storage.identity import REVERTED_NAME, SUPERSEDED_NAME, read_identity
from dss.server.storage.lineage import read_lineage
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import GroupState, Wal

Progress = Callable[[str], None]


def survey(config: NodeConfig, progress: Progress) -> Report:
    """Describe the data directory of a lock or queue node. It may be empty or missing."""
    if config.feature_level_max < FEATURE_LEVEL:
        raise ConfigProblem(
            f"a recovered cluster has feature level {FEATURE_LEVEL}: unset FEATURE_LEVEL_MAX"
        )
    path, copies = Path(config.data_dir), {}
    identity, lineage = read_identity(path, config.cluster_id, config.node_id), read_lineage(path)
    for group, state in read_groups(path).items():
        progress(f"{config.node_id}: reading group {group}")
        with loaded(group, snapshot_of(path, state)) as machine:
            copies[group] = _describe(state, machine, replay(state, machine))
    metadata = copies[META_GROUP].metadata if META_GROUP in copies else None
    recorded = metadata.installation.id if metadata and metadata.installation else ""
    return Report(
        release=__version__,
        cluster_id=config.cluster_id,
        node_id=config.node_id,
        role="lock" if config.role == "lock" else "queue",
        incarnation=identity.incarnation if identity else secrets.token_hex(16),
        nonce=secrets.token_hex(8),
        installation=recorded or lineage.installation,
        recoveries=lineage.recoveries,
        starts=lineage.starts,
        peers=lineage.peers,
        tokens=lineage.tokens,
        is_reverted=(path / REVERTED_NAME).exists(),
        is_superseded=(path / SUPERSEDED_NAME).exists(),
        nodes={node.id: "lock" for node in config.raft_peers}
        | {node.id: "queue" for node in config.queue_nodes},
        partitions=config.partitions,
        replication_factor=config.replication_factor,
        copies=copies,
    )


def read_groups(path: Path) -> dict[int, GroupState]:
    """Return the Raft groups of which the directory holds any data."""
    if not any(path.glob("wal/*.wal")):
        return {}
    wal, groups = Wal.open(ReadOnlyFiles(path / "wal"))
    wal.close()
    check_recovered(groups, FEATURE_LEVEL)
    return {group: state for group, state in groups.items() if log_end(state) > (0, 0)}


def log_end(state: GroupState) -> tuple[int, int]:
    """Return the term and index of the last entry, by which Raft compares two logs."""
    if state.entries:
        return state.entries[-1].term, state.entries[-1].index
    return state.snapshot_term, state.snapshot_index


def snapshot_of(path: Path, state: GroupState) -> memoryview | None:
    if not state.snapshot_index:
        return None
    return SnapshotStore(ReadOnlyFiles(path / "snapshots")).load(state.group, state.snapshot_index)


def replay(state: GroupState, machine: AnyMachine) -> Configuration:
    """Apply the log to a machine that holds the snapshot, and return the final configuration.

    Every entry counts as committed, because a lost leader may have acknowledged it.
    """
    configuration = state.configuration
    for entry in state.entries:
        if entry.kind == COMMAND:
            machine.apply(entry.index, entry.log_ms, machine.codec.decode(entry.payload))
            machine.take_wakes()
        elif entry.kind == NOOP:
            machine.leader_changed(entry.index, entry.log_ms)
        else:
            configuration = apply_change(configuration, entry)
            if configuration.feature_level > machine.level:
                machine.set_level(entry.index, entry.log_ms, configuration.feature_level)
    return configuration


def _describe(state: GroupState, machine: AnyMachine, configuration: Configuration) -> Copy:
    end, voters = log_end(state), configuration.voters
    if isinstance(machine, MetaMachine):
        return Copy(end, voters, machine.state())
    if not isinstance(machine, QueueMachine):
        return Copy(end, voters, last_token=machine.last_token)
    queues = tuple(
        QueueCopy(
            QueueEntry(queue.name, queue.incarnation, queue.version, queue.settings),
            queue.flow is not None and queue.flow.is_home,
            queue.counters.sent,
        )
        for queue in filter(None, map(machine.queue, machine.queues()))
    )
    return Copy(end, voters, None, queues, machine.messages_held, machine.last_token)
