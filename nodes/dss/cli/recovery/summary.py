"""Explains a recovery plan to the administrator."""

from collections.abc import Iterator

from dss.base.ids import FIRST_PARTITION_GROUP, LOCK_GROUP, META_GROUP
from dss.server.recovery.plan import Plan


def describe(plan: Plan) -> Iterator[str]:
    """Yield lines that say what is kept, and what may be lost."""
    yield "Kept:"
    yield from (f"  {line}" for line in _kept(plan))
    yield "May be lost:"
    yield from (f"  {line}" for line in _at_risk(plan))


def _kept(plan: Plan) -> Iterator[str]:
    for node, report in plan.reports.items():
        groups = [group for group in report.copies if plan.sources.get(group) is report]
        names: dict[int, str] = {META_GROUP: "the metadata", LOCK_GROUP: "the lock history"}
        parts = " and ".join(names[group] for group in groups if group in names)
        if groups and not parts:
            numbers = ", ".join(str(group - FIRST_PARTITION_GROUP) for group in groups)
            messages = sum(report.copies[group].messages for group in groups)
            parts = f"{messages:,} messages in partitions {numbers}"
        if parts:
            yield f"from {node}: {parts}"
    if LOCK_GROUP not in plan.sources:
        yield "all sessions and locks, which still have a quorum"
    rebuilt = sum(group >= FIRST_PARTITION_GROUP for group in plan.sources)
    if intact := len(plan.metadata.table) - rebuilt:
        yield f"all messages in the {intact} partitions that still have a quorum"
    if plan.found_queues:
        yield f"the queues that only the queue nodes knew: {', '.join(plan.found_queues)}"


def _at_risk(plan: Plan) -> Iterator[str]:
    if lost := plan.lost_partitions:
        yield f"ALL messages in partitions {', '.join(map(str, lost))}: no copy has survived"
    for group, source in plan.sources.items():
        copy = source.copies.get(group)
        if group >= FIRST_PARTITION_GROUP and copy and source.member not in copy.voters:
            partition = group - FIRST_PARTITION_GROUP
            yield f"ANY message in partition {partition}: {source.node_id} had a partial copy"
    if sum(group >= FIRST_PARTITION_GROUP for group in plan.without_quorum) > len(lost):
        yield "sends and acks that only the lost nodes had. Leased messages are delivered again"
    if META_GROUP in plan.without_quorum:
        yield "the latest changes to queues, so a deleted queue may return"
        yield "the roles of a Redis pair. If dss status then says so, run dss store promote"
    if LOCK_GROUP in plan.sources:
        yield "all sessions and locks. A holder may not notice that until its session's TTL ends"
