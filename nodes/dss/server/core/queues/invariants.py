"""Invariants that each queue of a partition must satisfy after every log entry."""

from collections import Counter
from collections.abc import Iterator, Mapping, Set
from itertools import pairwise, product

from dss.base.task_ids import WORKFLOW
from dss.server.core.payloads import PayloadBuffer
from dss.server.core.queues.blocks import CODES, DUE, SEQUENCE, VISIBLE_AT, state_code
from dss.server.core.queues.commands import decode_payload
from dss.server.core.queues.endings import CANCELLED
from dss.server.core.queues.fair_index import BLOCK_FACTOR
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import RecordStore, RecordTotals, Series
from dss.server.core.queues.records import (
    BEHIND,
    DEAD,
    DELAYED,
    ENDED,
    LEASED,
    NO_FAILURE,
    READY,
    Failure,
    Record,
    key_hash,
    with_dead_headers,
)
from dss.server.core.queues.sizes import KIND_BYTES, metadata_size
from dss.server.core.queues.task_rows import task_of
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.store import WorkflowStore


def check_queue(queue: Queue, newest: int, payloads: PayloadBuffer) -> int:
    """Assert the invariants of `queue`, and return how many of its payloads are buffered.

    `newest` is the partition's highest sequence number.
    """
    context = f"queue {queue.name!r}, incarnation {queue.incarnation}"
    buffered = 0
    for index in queue.indexes:
        for record in _checked_rows(index, context):
            assert 0 < record.sequence <= newest, (context, record)
            assert 0 <= record.tries <= record.deliveries, (context, record)
            assert (record.state == LEASED) == (record.receipt_number > 0), (context, record)
            assert (record.state == DEAD) == (index is queue.dead), (context, record)
            assert not record.visible_at_ms or record.state in (DELAYED, BEHIND), (context, record)
            assert (record.state == ENDED) == (index is queue.history), (context, record)
            if index is not queue.messages:
                others = (each for each in queue.indexes if each is not index)
                assert not any(each.find(record.sequence) for each in others), (context, record)
            if index is queue.history:
                assert record.due_ms > 0, (context, record)
            else:
                is_cancelling = (record.state, record.outcome) == (LEASED, CANCELLED)
                assert is_cancelling or not record.outcome, (context, record)
            if index is queue.messages:
                is_hidden = record.state in (LEASED, DELAYED) and not record.visible_at_ms
                has_timer = record.expires_ms > 0 or is_hidden
                assert (record.due_ms > 0) == has_timer, (context, record)
                assert record.state != LEASED or record.tries > 0, (context, record)
            if record.sequence > payloads.spilled:
                _check_payload(record, payloads, context)
                buffered += 1
    for block, column in product(queue.messages.blocks, (DUE, VISIBLE_AT)):
        earliest, timer = block.earliest(column), block.timers.get(column)
        assert not earliest or (timer and timer[0] <= earliest), f"{context}: a timer is missing"
    _check_keys(queue, context)
    _check_fairness(queue.messages, context)
    for sequence in queue.unique_ids.sequences.values():
        assert not queue.messages[sequence].deliveries, (context, sequence)
    for sequence in queue.refunds.leases:
        assert queue.messages[sequence].state == LEASED, (context, sequence)
    tables = queue.tasks
    merged = {key: sequence for sequence, keys in tables.merged.items() for key in keys}
    assert merged == tables.aliases, context
    assert tables.ended.keys() <= tables.merged.keys(), context
    for sequence in tables.merged.keys() - tables.ended.keys():
        assert queue.messages.find(sequence) or queue.dead.find(sequence), (context, sequence)
    assert list(tables.tombstones.values()) == sorted(tables.tombstones.values()), context
    sent_ms = [entry[2] for entry in queue.dedup_ids.entries(-1)]
    assert sent_ms == sorted(sent_ms), context
    return buffered


def check_records(records: RecordStore, payloads: PayloadBuffer) -> set[int]:
    """Assert the invariants of the ended records, and return their buffered payloads."""
    totals = RecordTotals()
    pages: set[int] = set()
    kept: Counter[int] = Counter()
    for queue, number, series in records.in_order():
        context = f"the records of queue {queue!r}, class {number}"
        expected = Series([totals])
        for group in series.groups:
            expected.load_group(group)
        expected.append(series.open, sum(head.payload_bytes for head in series.open_heads()), 0)
        assert series.totals == expected.totals, (context, series.totals, expected.totals)
        assert series.totals.records > 0, context
        assert not series.is_full, context
        pages.update(series.pages_after(payloads.spilled))
        kept.update(filter(payloads.spilled.__lt__, series.kept_payloads()))
    assert records.outlasted.keys() <= records.queues.keys(), records.outlasted
    totals.memory += KIND_BYTES * sum(map(len, records.outlasted.values()))
    assert records.totals == totals, (records.totals, totals)
    assert kept == {key: count for key, count in records.kept.items() if key > payloads.spilled}
    assert None not in payloads.get([*sorted(pages), *kept]), "a record has lost its payload"
    return pages | kept.keys()


def _checked_rows(index: MessageIndex, context: str) -> Iterator[Record]:
    """Yield the rows of `index`, and assert that its blocks and counts are consistent with them."""
    counts = [0] * CODES
    failures: Counter[Failure] = Counter()
    kinds: Counter[int] = Counter()
    size = metadata = last = hashed = 0
    first_ready: Record | None = None
    for block in index.blocks:
        sequences = block.columns[SEQUENCE]
        assert 0 < len(block) <= index.block_rows * (1 if index.fair else BLOCK_FACTOR), context
        assert all(len(column) in (0, len(block)) for column in block.columns), context
        assert last < block.first == sequences[0], context
        assert all(left < right for left, right in pairwise(sequences)), context
        last = sequences[-1]
        for code, record in zip(block.states, index.records(blocks=[block]), strict=True):
            assert code == state_code(record.state, record.priority), (context, record)
            assert index.arrival is None or record.sequence in index.arrival, (context, record)
            counts[code] += 1
            if record.kind_number:
                kinds[record.kind_number] += 1
                hashed += record.sequence <= index.tasks.hashed_through
            size += record.size
            metadata += record.metadata_size
            if record.failure is not NO_FAILURE:
                failures[record.failure] += 1
            if record.state == READY and (
                not first_ready or record.priority > first_ready.priority
            ):
                first_ready = record
            yield record
        block.shrink()
    assert index.counts == counts, f"{context}: counts are {index.counts}, expected {counts}"
    totals = index.totals
    assert (len(index), totals.bytes, totals.metadata_bytes) == (sum(counts), size, metadata), (
        context
    )
    assert index.arrival is None or len(index.arrival) == len(index), context
    assert {number: rows for number, _, rows in index.tasks.save()} == kinds, context
    assert (totals.tasks, index.tasks.hashed) == (kinds.total(), hashed), context
    assert dict(index.failures.counted()) == failures, context
    grouped = sum(count for failure, count in failures.items() if index.failures.death(failure))
    assert sum(group.count for group in index.failures.groups.values()) == grouped, context
    span = index.next_ready(1)
    found = span and span.values(SEQUENCE)[0]
    assert found == (first_ready and first_ready.sequence), f"{context}: next is {found}"


def _check_payload(record: Record, payloads: PayloadBuffer, context: str) -> None:
    [payload] = payloads.get((record.sequence,))
    assert payload is not None, f"{context}: {record} has no payload"
    message = with_dead_headers(decode_payload(payload), record.failure.headers)
    found = (len(message.body), metadata_size(message), key_hash(message.key))
    assert found == (record.size, record.metadata_size, record.key), (context, record)
    if record.kind is not None:
        kinds = [record.kind]
        if record.kind.framework == WORKFLOW:  # It may have been sent as a task.
            kinds.append(record.kind._replace(framework="worker"))
        assert task_of(message) in [(record.task_key, kind) for kind in kinds], context


def _check_fairness(index: MessageIndex, context: str) -> None:
    """Assert that the keys of a fair queue agree with its index."""
    fair = index.fair
    if fair is None:
        return
    counts: Counter[tuple[int, int]] = Counter()
    heads: dict[int, tuple[int, int]] = {}
    for block in index.blocks:
        for record in index.records(blocks=[block]):
            if record.sequence in fair.unindexed:
                continue
            counts[record.key, record.state] += 1
            if record.state == READY:
                order = -record.priority, record.sequence
                heads[record.key] = min(order, heads.get(record.key, order))
        block.shrink()
    assert fair.keys.keys() == {key for key, _ in counts}, context
    for key, state in fair.keys.items():
        expected = counts[key, READY], counts[key, LEASED], heads.get(key, (0, 0))[1]
        assert (state.ready, state.leased, state.next_sequence) == expected, (context, state)
    full = {
        key
        for key in fair.overrides
        if key in heads and fair.keys[key].is_exempt and fair.throttled_by(key)
    }
    assert set(fair.order()) == set(filter(fair.tokens, heads)) - full, context
    assert fair.turns is None or fair.turns.of.keys() <= fair.keys.keys(), context
    assert fair.candidate_count == len(list(fair.order())), context
    assert (fair.allowed > 0) == (fair.next_key() is not None), context


def _check_keys(queue: Queue, context: str) -> None:
    """Assert that each key of an ordered queue has one head or only leased ones, and no more."""
    keys = queue.keys
    if keys is None:
        assert not queue.messages.counts[BEHIND], context
        return
    heads = 0
    blocked = {key: keys.blocked(key) for key in keys.heads}
    for block in queue.messages.blocks:
        for record in queue.messages.records(blocks=[block]):
            if record.state == BEHIND:
                assert next(blocked[record.key], None) == record.sequence, (context, record)
            elif record.key:
                own = keys.heads_of(record.key)
                assert record.sequence in own, (context, record)
                assert len(own) == 1 or record.state == LEASED, (context, record)
                heads += 1
        block.shrink()
    expected = sum(len(keys.heads_of(key)) for key in keys.heads)
    assert heads == expected, f"{context}: {heads} heads instead of {expected}"
    assert all(next(rest, None) is None for rest in blocked.values()), context


def check_workflows(store: WorkflowStore, queues: Mapping[str, Queue], backups: Set[str]) -> None:
    """Check that the counters are right, and that no run or child has lost its row unnoticed."""
    assert store.images.keys() == backups
    assert not store.outcomes
    assert not store.has_edits
    counted = store.runs.recount(), store.links.recount()
    assert store.usages.total.memory == sum(usage.memory for usage in counted)
    assert store.usages.total.disk == sum(usage.disk for usage in counted)
    continued = {run.first_sequence: key for key, run in store.runs.pairs() if run.first_sequence}
    assert store.continued == continued
    for sequence, run in store.runs.pairs():
        queue = queues.get(run.queue)
        if sequence > 0 and queue is not None and queue.incarnation == run.incarnation:
            row = queue.messages.get(sequence) or queue.dead.get(sequence)
            assert (row is None) == bool(run.ended_at_ms), (sequence, run)
        for gather in run.gathers.values():
            assert gather.unsent == gather.states.count(runs.UNSENT), gather
            assert gather.unfinished == gather.states.count(runs.UNFINISHED), gather
    for gather_id, link in store.links.pairs():
        unfinished = [at for at, state in enumerate(link.states) if state == runs.UNFINISHED]
        assert link.unfinished == len(unfinished), link
        for index in unfinished:
            name, incarnation = link.queues[link.places[index]]
            if (queue := queues.get(name)) is not None and queue.incarnation == incarnation:
                assert any(queue.messages.with_key(runs.child_key(gather_id, index))), (index, link)
