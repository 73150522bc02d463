"""Decides how each Raft group continues. The plan depends only on the set of reports.

A group that still has a quorum is left alone. Any other group is *rebuilt*: the survivor with the
newest log becomes its only member, and the others start empty. The metadata is always rebuilt,
because it records which nodes may rejoin. After a rollback of the data, every group is rebuilt,
which raises its fencing tokens.
"""

import hashlib
from collections.abc import Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from dss import __version__
from dss.base.errors import ConfigProblem
from dss.base.ids import FIRST_PARTITION_GROUP, LOCK_GROUP, META_GROUP, partition_group
from dss.base.levels import FEATURE_LEVEL
from dss.server.core.lineage import RECOVERIES_MAX, is_reverted, precedes
from dss.server.core.metadata.commands import (
    VACANT,
    Deletions,
    InstallationId,
    Member,
    Partition,
    Replica,
    State,
    StoreRoles,
)
from dss.server.core.ring.placement import place
from dss.server.recovery.definitions import Renumbered, merge_queues
from dss.server.recovery.reports import Report

TERM_JUMP: Final = 1_000_000
"""More terms than the lost nodes can have used, so that a rebuilt copy is always the newest."""


class Plan(msgspec.Struct, frozen=True, kw_only=True):
    reports: dict[str, Report]
    recoveries: tuple[str, ...]
    """The ids of the cluster's recoveries. The last is that of this plan."""
    sources: dict[int, Report]
    """The only member of each rebuilt group."""
    without_quorum: frozenset[int]
    """The groups that may have lost acknowledged writes."""
    metadata: State
    found_queues: tuple[str, ...]
    """The queues that only the partitions knew."""
    renumbered: Renumbered
    objection: str
    """Why this recovery looks like a mistake, or ""."""

    @property
    def lost_partitions(self) -> list[int]:
        lost = (group for group, source in self.sources.items() if group not in source.copies)
        return [group - FIRST_PARTITION_GROUP for group in lost if group >= FIRST_PARTITION_GROUP]


def make_plan(reports: Sequence[Report]) -> Plan:
    """Plan the recovery, or raise ConfigProblem if the reports do not belong together."""
    reports = sorted(reports, key=lambda report: report.node_id)
    _check_reports(reports)
    recoveries = _latest_recoveries(reports)
    old = _metadata_of(_source(META_GROUP, reports))
    state = _with_nodes(old, reports)
    partitions = range(len(state.table))
    groups = [META_GROUP, LOCK_GROUP, *map(partition_group, partitions)]
    trusted = {each.node_id for each in reports if _is_trusted(each, reports, recoveries)}
    broken = {group for group in groups if not _has_quorum(group, reports, trusted)}
    if any(_is_rolled_back(group, reports) for group in groups if group not in broken):
        broken = set(groups)  # The other groups may lack tokens that no witness has heard of.
    # In a group that is left alone, the log of any replica may still win an election.
    sightings = (
        (partition, queue)
        for partition, group in enumerate(map(partition_group, partitions))
        for report in ([_source(group, reports)] if group in broken else reports)
        if group in report.copies
        for queue in report.copies[group].queues
    )
    state, renumbered = merge_queues(state, sightings)
    listed = {(queue.name, queue.incarnation) for queue in old.queues}
    found = tuple(each.name for each in state.queues if (each.name, each.incarnation) not in listed)
    if found:
        broken |= {META_GROUP, LOCK_GROUP}  # All lock nodes were reverted together.
    objection = _objection(reports, recoveries, is_needed=bool(broken))
    broken = broken or set(groups)
    if META_GROUP in broken and state.store_roles is not None:
        # The recorded standby may have fallen behind since. Without roles, the pair checks again.
        state = replace(state, store_roles=StoreRoles(state.store_roles.term + TERM_JUMP))
    rebuilt = sorted({META_GROUP, *broken, *map(partition_group, renumbered)})
    digest = hashlib.sha256(msgspec.json.encode(reports)).hexdigest()[:16]
    return Plan(
        reports={report.node_id: report for report in reports},
        recoveries=(*recoveries, digest)[-RECOVERIES_MAX:],
        sources={group: _source(group, reports) for group in rebuilt},
        without_quorum=frozenset(broken),
        metadata=replace(
            state, level=FEATURE_LEVEL, table_version=state.version if state.table else 0
        ),
        found_queues=found,
        renumbered=renumbered,
        objection=objection,
    )


def _check_reports(reports: Sequence[Report]) -> None:
    if len({report.node_id for report in reports}) < len(reports):
        raise ConfigProblem("a node has several reports: keep only its latest")
    if any(report.release != __version__ for report in reports):
        raise ConfigProblem(f"this is DSS {__version__}: make all reports with the same release")
    if not any(report.copies for report in reports):
        raise ConfigProblem("no lock or queue node has any data: restore a backup (dss restore)")
    clusters = {report.node_id: report.cluster_id for report in reports}
    installations = {each.node_id: each.installation for each in reports if each.installation}
    for kind, ids in (("clusters", clusters), ("installations", installations)):
        if len(set(ids.values())) > 1:
            owners = ", ".join(f"{node} to {owner}" for node, owner in ids.items())
            raise ConfigProblem(
                f"the nodes belong to different {kind}: {owners}. Move the wrong data directories "
                "away, and retry"
            )


def _latest_recoveries(reports: Sequence[Report]) -> tuple[str, ...]:
    chains = {report.recoveries for report in reports}
    for chain in chains:
        if all(precedes(other, chain) for other in chains - {chain}):
            return chain
    nodes = ", ".join(f"{r.node_id} in {r.recoveries[-1]}" for r in reports if r.recoveries)
    raise ConfigProblem(
        f"the nodes took part in separate recoveries: {nodes}. Keep the data directories of one, "
        "move the others away, and retry"
    )


def _objection(reports: Sequence[Report], recoveries: tuple[str, ...], *, is_needed: bool) -> str:
    for report in reports:
        if report.is_superseded and report.recoveries == recoveries:
            return f"the cluster was already recovered without {report.node_id}"
    if is_needed:
        return ""
    return (
        "every Raft group still has a quorum. Start the nodes, and run dss members replace for any "
        "that does not rejoin"
    )


def _source(group: int, reports: Sequence[Report]) -> Report:
    """Return the survivor with the newest copy of a group, or else one that can host the group."""
    role = "lock" if group < FIRST_PARTITION_GROUP else "queue"
    hosts = [report for report in reports if report.role == role]
    if not hosts:
        raise ConfigProblem(
            f"no {role} node has a report. Add those of all surviving {role} nodes, or else that "
            "of one with an empty data directory"
        )
    return max(hosts, key=lambda each: each.copies[group].end if group in each.copies else (0, 0))


def _metadata_of(report: Report) -> State:
    copy = report.copies.get(META_GROUP)
    return copy.metadata if copy and copy.metadata else State(0)


def _is_trusted(report: Report, reports: Sequence[Report], recoveries: tuple[str, ...]) -> bool:
    """Return True unless there is evidence that a directory lacks acknowledged writes."""
    seen = (other.peers.get(report.node_id) for other in reports)
    is_older = any(is_reverted(report.incarnation, report.starts, each) for each in seen)
    return report.recoveries == recoveries and not (report.is_reverted or is_older)


def _has_quorum(group: int, reports: Sequence[Report], trusted: set[str]) -> bool:
    """Return True if Raft can safely continue the group with the survivors' copies."""
    source = _source(group, reports)
    voters = source.copies[group].voters if group in source.copies else ()
    present = [report for report in reports if report.member in voters]
    holders = {report.node_id for report in reports if group in report.copies}
    is_sound = {report.node_id for report in present} <= holders <= trusted
    return is_sound and source.member in voters and 2 * len(present) > len(voters)


def _is_rolled_back(group: int, reports: Sequence[Report]) -> bool:
    """Return True if a replica has heard of a token that no copy of the group has issued.

    Other nodes are not asked, because a dry run may read them later, while the cluster is running.
    """
    holders = [report for report in reports if group in report.copies]
    issued = max(report.copies[group].last_token for report in holders)
    return any(report.tokens.get(group, 0) > issued for report in holders)


def _with_nodes(state: State, reports: Sequence[Report]) -> State:
    """Return `state` with the survivors' disks, and a vacancy for every other node."""
    roles = {node: role for report in reports for node, role in report.nodes.items()}
    rows = [row.nodes for row in state.table] or _new_table(reports, roles)
    disks = {node: VACANT for row in rows for node in row}
    disks |= {report.node_id: report.incarnation for report in reports if report.role == "queue"}
    addresses = {member.node_id: member.address for member in state.members}
    members = [Member(node, "queue", disk, (), addresses.get(node)) for node, disk in disks.items()]
    members += [Member(node, role, VACANT) for node, role in roles.items() if role == "lock"]
    installation = max(report.installation for report in reports) or reports[0].nonce
    return replace(
        state,
        deletions=state.deletions or Deletions(state.version if state.table else 0),
        table=tuple(Partition(tuple(Replica(node, disks[node]) for node in row)) for row in rows),
        founded=bool(rows),
        members=tuple(sorted(members, key=lambda member: member.node_id)),
        installation=state.installation or InstallationId(installation),
    )


def _new_table(reports: Sequence[Report], roles: dict[str, str]) -> list[list[str]]:
    """Assign the partitions again, after the loss of the table."""
    nodes = [node for node, role in roles.items() if role == "queue"]
    if not nodes:
        return []
    first = _source(FIRST_PARTITION_GROUP, reports)
    holders = [report for report in reports if report.role == "queue" and report.copies]
    count = max((max(each.copies) + 1 - FIRST_PARTITION_GROUP for each in holders), default=0)
    if len(nodes) - len(holders) >= min(first.replication_factor, len(nodes)):
        count = max(count, first.partitions)  # The last partitions may have left no trace.
    return [list(row) for row in place(count, nodes, first.replication_factor)]
