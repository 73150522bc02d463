"""Invariants that each queue of a partition must satisfy after every log entry."""

from __future__ import annotations

from collections.abc import Iterable

from dss.core.queueing.records import (
    BEHIND,
    DEAD,
    DELAYED,
    GONE,
    LEASED,
    READY,
    STATES,
    Queue,
    Record,
    Run,
    origin_of,
)


def check_queue(queue: Queue, newest: int) -> int:
    """Assert the invariants of `queue`, and return how many of its messages have a timer.

    `newest` is the partition's highest sequence number.
    """
    story = f"queue {queue.name!r}, incarnation {queue.incarnation}"
    assert queue.alive, story
    counts = [0] * len(STATES)
    size = due = 0
    for sequence, record in zip(queue.records, queue.singly(), strict=True):
        assert 0 < sequence == record.sequence <= newest, (story, record)
        lives = record.plan is not None and record.plan.expires_ms > 0
        assert (record.due_ms > 0) == (lives or record.state in (LEASED, DELAYED)), (story, record)
        assert record.state != LEASED or record.tries > 0, (story, record)
        assert 0 <= record.tries <= record.deliveries, (story, record)
        counts[record.state] += 1
        size += len(record.message.body)
        due += record.due_ms > 0
    assert (counts[DEAD], counts[GONE]) == (0, 0), story
    assert queue.counts == counts, f"{story}: {queue.counts} are {counts}"
    moved: dict[str, list[Record]] = {}
    for one in queue.singly():
        if one.plan is not None and one.plan.moved:
            moved.setdefault(origin_of(one.message), []).append(one)
    assert moved == {name: list(own.values()) for name, own in queue.moved.items()}, story
    deaths_ms = [letter.died_ms for letter in queue.dead.values()]
    assert deaths_ms == sorted(deaths_ms), story
    for sequence, letter in queue.dead.items():
        assert sequence == letter.sequence not in queue.records, f"{story}: {letter}"
        size += len(letter.message.body)
    assert queue.bytes == size, story
    _check_metadata(queue, story)
    sent_ms = [at_ms for _, at_ms in queue.ids.values()]
    assert sent_ms == sorted(sent_ms), story
    _check_runs(queue, story)
    _check_lines(queue, story)
    return due


def sequences_of(record: Record | Run) -> Iterable[int]:
    """Return the sequence numbers of the messages in a record or record batch."""
    return record.sequences() if isinstance(record, Run) else (record.sequence,)


def _check_metadata(queue: Queue, story: str) -> None:
    """Count keys, headers and reasons again, and compare the sums with the queue's."""
    counted = Queue(queue.name, queue.incarnation, queue.version, queue.settings)
    for record in queue.distinct():
        if isinstance(record, Record):
            counted.count_metadata(record, 1)
    for letter in queue.dead.values():
        counted.count_metadata(letter, 1)
    assert queue.metadata_bytes == counted.metadata_bytes, story
    assert queue.metadata_memory == counted.metadata_memory, story


def _check_runs(queue: Queue, story: str) -> None:
    """Assert that each record batch is indexed under exactly its own sequence numbers."""
    for sequence, run in queue.records.items():
        if isinstance(run, Run):
            assert queue.lines is None, story
            assert sequence in run.sequences(), story
            assert queue.records.get(run.sequence) is run, story
            if sequence == run.sequence:
                assert all(queue.records.get(at) is run for at in run.sequences()), story
                assert run.size == sum(map(len, run.bodies)), story


def _check_lines(queue: Queue, story: str) -> None:
    """Assert that each waiting message is in exactly one index, and that tombstones are counted."""
    fresh = [record.sequence for record in queue.fresh]
    assert fresh == sorted(fresh), story
    standing = list(queue.fresh)
    standing += [record for _, record in queue.returned]
    standing += [record for _, _, record in queue.urgent]
    visible = [at for one in standing if one.state == READY for at in sequences_of(one)]
    assert len(visible) == len(dict.fromkeys(visible)) == queue.counts[READY], story
    gone = sum(one.state != READY for one in standing)
    if queue.lines is not None:
        heads = dict.fromkeys(queue.lines, 0)
        for record in queue.singly():
            if record.message.key is not None and record.state != BEHIND:
                heads[record.message.key] += 1
                assert record is queue.heads[record.message.key], story
        assert all(count == 1 for count in heads.values()), f"{story}: first ones {heads}"
        assert len(queue.heads) == len(heads), story
        behind = [record for line in queue.lines.values() for _, record in line]
        alive = sum(record.state == BEHIND for record in behind)
        assert alive == queue.counts[BEHIND], story
        gone += len(behind) - alive
    assert gone == queue.gone, f"{story}: {gone} gone, {queue.gone} counted"
