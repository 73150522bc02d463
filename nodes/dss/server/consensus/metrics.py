"""The `dss_raft_*` metrics, which are read from the engine's counters at scrape time."""

from typing import Final

from dss.server.consensus.host import Host
from dss.server.core.raft.raft import Raft
from dss.server.observe.metrics import Registry

FSYNC_BUCKETS: Final = (0.0001, 0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.05, 0.2, 1.0)


def _has_leader(raft: Raft) -> bool:
    # A learner has no election timeout, so it would remember a dead leader forever.
    return raft.leader is not None and (raft.role != "learner" or raft.has_live_leader())


def register(registry: Registry, host: Host) -> None:
    """Add the gauges and counters of `host` to `registry`."""
    engine = host.engine

    def per_group(name: str) -> dict[tuple[str, ...], float]:
        return {
            (str(gid),): float(getattr(group.raft, name)) for gid, group in engine.groups.items()
        }

    registry.gauge(
        "dss_raft_term", "Current term, per group.", lambda: per_group("term"), ("group",)
    )
    registry.gauge(
        "dss_raft_commit_index",
        "Last committed index, per group.",
        lambda: per_group("commit_index"),
        ("group",),
    )
    registry.gauge(
        "dss_raft_applied_index",
        "Last applied index, per group.",
        lambda: {(str(gid),): group.applied_index for gid, group in engine.groups.items()},
        ("group",),
    )
    registry.gauge(
        "dss_raft_is_leader",
        "1 on the leader of the group.",
        lambda: {(str(gid),): int(host.is_leader(gid)) for gid in engine.groups},
        ("group",),
    )
    registry.gauge(
        "dss_raft_feature_level",
        "Feature level of the group's state machine on this node.",
        lambda: {(str(gid),): group.machine.level for gid, group in engine.groups.items()},
        ("group",),
    )
    registry.gauge(
        "dss_raft_feature_level_supported",
        "Highest feature level that this node is configured to support.",
        lambda: engine.feature_level,
    )
    registry.gauge(
        "dss_raft_has_leader",
        "1 if this node knows the leader of the group.",
        lambda: {(str(gid),): int(_has_leader(group.raft)) for gid, group in engine.groups.items()},
        ("group",),
    )
    registry.gauge(
        "dss_raft_quiescent_groups",
        "Idle groups whose heartbeats and timers are suspended.",
        lambda: sum(group.raft.quiescent for group in engine.groups.values()),
    )
    registry.gauge(
        "dss_raft_payload_file_bytes",
        "The size of this node's payload files, which hold the waiting queue messages.",
        lambda: sum(group.size for group in engine.payloads.groups.values()),
    )
    registry.counter_callback(
        "dss_raft_elections_total",
        "Elections of this node by outcome, over all groups.",
        lambda: {
            (outcome,): sum(group.raft.counters[outcome] for group in engine.groups.values())
            for outcome in ("started", "won", "lost", "split", "pre_votes")
        },
        ("outcome",),
    )
    registry.counter_callback(
        "dss_raft_unplanned_elections_total",
        "Elections that this node started without a leadership transfer, per group.",
        lambda: per_group("unplanned_elections"),
        ("group",),
    )
    for name, help_text, read in (
        ("dss_raft_cycles_total", "Engine cycles.", lambda: engine.cycles),
        (
            "dss_raft_entries_applied_total",
            "Log entries applied.",
            lambda: engine.applier.entries_applied,
        ),
        (
            "dss_raft_commands_applied_total",
            "Commands applied.",
            lambda: engine.applier.commands_applied,
        ),
        ("dss_raft_wal_syncs_total", "fsyncs of the log.", lambda: engine.wal.syncs),
        ("dss_raft_wal_bytes_total", "Bytes written to the log.", lambda: engine.wal.bytes_written),
        ("dss_raft_snapshots_taken_total", "Snapshots saved.", lambda: engine.snapshotter.taken),
        (
            "dss_raft_snapshots_refused_total",
            "Snapshots not saved because they were too large: the log is kept instead.",
            lambda: engine.snapshotter.refused,
        ),
        (
            "dss_raft_snapshots_installed_total",
            "Snapshots received from a leader.",
            lambda: engine.snapshotter.installed,
        ),
        (
            "dss_raft_payload_spilled_bytes_total",
            "Bytes of queue payloads that were moved from memory to payload files.",
            lambda: engine.payloads.spilled_bytes,
        ),
        (
            "dss_raft_payload_damaged_total",
            "Payload files that were found to be damaged or missing.",
            lambda: engine.payloads.reader.damaged,
        ),
        (
            "dss_raft_payload_repaired_total",
            "Damaged or missing payload files that were repaired from another replica.",
            lambda: engine.payloads.repaired,
        ),
        (
            "dss_raft_forwarded_total",
            "Batches forwarded to a leader.",
            lambda: host.forwarder.forwarded,
        ),
        (
            "dss_raft_mismatched_incarnations_total",
            "Responses dropped because the sender is not a member, or has lost its disk.",
            lambda: engine.mismatched_incarnations,
        ),
        (
            "dss_raft_replaced_disk_responses_total",
            "Responses dropped because the sender is a member that has lost its disk.",
            lambda: engine.replaced_disk_responses,
        ),
    ):
        registry.counter_callback(name, help_text, read)
    host.sync_seconds = registry.histogram(
        "dss_raft_fsync_seconds", "Time of one log fsync.", FSYNC_BUCKETS
    )
