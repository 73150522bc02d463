"""Checks that each id leads to the right row or record, and that records are kept and reclaimed.

The first replica that applies a log entry is compared with the model. Every other replica must then
give the same answers at the same index, whatever snapshots it has restored meanwhile. These checks
take the pages from the model. task_reads.py reads them from the nodes' files.
"""

import random
from collections.abc import Mapping
from typing import Final

from msgspec.structs import replace

from dss.server.core.queues import endings, record_store, task_snapshots
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.task_lookup import Found, Unread, look_up
from dss.server.core.queues.task_records import TaskRecord
from simulation.queueing.model import PartitionModel
from simulation.queueing.queue_model import QueueModel
from simulation.queueing.task_model import NEVER_MS, ModelEnding, Wanted

SAMPLE_EVERY: Final = 16
SAMPLE_IDS: Final = 12
"""All replicas look up this many ids, once per `SAMPLE_EVERY` log entries."""
NEVER_SENT: Final = bytes(16)
IN_MEMORY: Final = object()
"""Stands for the ending of a plain message, which a replica forgets with a snapshot."""


def find(
    machine: QueueMachine, queue: str, wanted: Wanted, now_ms: int, payloads: Mapping[int, bytes]
) -> Found | None:
    """Look up an id as the queue service does, and read the pages from `payloads`."""
    pages: dict[int, bytes] = {}
    while isinstance(found := look_up(machine, queue, wanted, now_ms, pages), Unread):
        missing = [each for each in found.sequences if each in pages or each not in payloads]
        assert not missing, f"the lookup of {wanted!r} lacks the pages {missing}"
        pages |= {each: payloads[each] for each in found.sequences}
    return found


def summary(found: Found | None) -> object:
    """Return what all replicas must agree on, or IN_MEMORY."""
    if found is None:
        return None
    if found.row is None and found.record is None:
        return IN_MEMORY
    return found.sequence, found.key, found.name, found.outcome, found.is_alias, found.record


def known_ids(queue: QueueModel) -> list[Wanted]:
    """Return all ids that have a row in the queue, or have ever had a record."""
    rows = queue.rows()
    keys = [key for message in rows.values() for key in message.keys]
    return [*queue.tasks.endings, *rows, *keys, NEVER_SENT]


class TaskChecks:
    """Compares the task records of a partition's replicas with the reference model."""

    def __init__(self, model: PartitionModel) -> None:
        self._model = model
        self._expired_since_ms = NEVER_MS
        """When a complete trim has first left records although all had expired."""
        self._samples: dict[int, tuple[int, dict[tuple[str, Wanted], object]]] = {}
        """The Unix time of each sampled log entry, and the first replica's answers."""

    def check_first(self, index: int, machine: QueueMachine) -> None:
        """Check the replica that has just applied log entry `index` together with the model."""
        model = self._model
        has_new_pages = self._learn_pages(machine)
        if model.tasks.may_have_dropped:
            self._check_reclaimed(machine, has_new_pages)
        for queue, wanted in model.just_recorded:
            if model.queues.get(queue.name) is queue:
                self.check_id(machine, queue, wanted)
        if index % SAMPLE_EVERY or not model.tasks.expired_by_ms:
            return
        rng, answers = random.Random(index), {}
        queues = list(model.queues.values())
        weights = [1 + len(queue.tasks.endings) for queue in queues]
        for queue in dict.fromkeys(rng.choices(queues, weights, k=2)):
            ids = known_ids(queue)
            # Most older records have expired.
            chosen = rng.choices(ids[-200:], k=SAMPLE_IDS // 2 - 1) + rng.choices(ids)
            for wanted in chosen:
                answers[queue.name, wanted] = summary(self.check_id(machine, queue, wanted))
        self._samples[index] = model.unix_ms, answers

    def check_other(self, index: int, machine: QueueMachine) -> None:
        """Check a replica that has applied log entry `index` after the first one."""
        now_ms, answers = self._samples.get(index, (0, {}))
        for (queue, wanted), expected in answers.items():
            found = summary(find(machine, queue, wanted, now_ms, self._model.sent))
            agrees = found == expected or IN_MEMORY in (found, expected)
            assert agrees, f"{wanted!r} leads to {found} here, and to {expected} there"

    def check_all(self, machine: QueueMachine) -> None:
        for queue in self._model.queues.values():
            for wanted in known_ids(queue):
                self.check_id(machine, queue, wanted)

    def check_id(self, machine: QueueMachine, queue: QueueModel, wanted: Wanted) -> Found | None:
        model = self._model
        found = find(machine, queue.name, wanted, model.unix_ms, model.sent)
        check_found(model, queue, wanted, found)
        return found

    def _learn_pages(self, machine: QueueMachine) -> bool:
        """Take the numbers that the model has not issued as new pages. Return True for any."""
        model = self._model
        model.skip_pages(machine._sequence)
        numbers, model.new_pages = model.new_pages, []
        for number, page in zip(numbers, machine.payloads.get(numbers), strict=True):
            if page is not None:
                model.add_page(number, page)
            else:
                assert model.tasks.may_have_dropped, f"no message or page has the number {number}"
        return bool(numbers)

    def _check_reclaimed(self, machine: QueueMachine, has_new_pages: bool) -> None:
        """Learn which pages have gone. After a complete trim, all expired ones must have."""
        model, tasks = self._model, self._model.tasks
        # A row may keep a payload for longer than its record does, so ask only the records.
        parts = task_snapshots.live_payloads(machine.records)
        present = {number for part in parts for number, _ in part.sizes()}
        model.counts["pages_dropped"] += len(tasks.stored.keys() - present)
        tasks.stored = {at: until_ms for at, until_ms in tasks.stored.items() if at in present}
        if not tasks.is_trimmed:
            return
        now_ms, due_ms = model.unix_ms, machine.records_due_ms()
        # A page that closes with this entry may have expired already.
        is_idle = due_ms is None or due_ms > now_ms
        assert is_idle or has_new_pages, "a complete trim leaves the next one due"
        tasks.are_stored = machine.record_totals.records > 0
        assert due_ms is not None or not tasks.are_stored, "records remain, and no trim is due"
        if not tasks.are_stored or now_ms < tasks.expired_by_ms:
            self._expired_since_ms = NEVER_MS
        else:
            self._expired_since_ms = min(self._expired_since_ms, now_ms)
            waited_ms = now_ms - self._expired_since_ms
            assert waited_ms <= record_store.PAGE_AGE_MS, f"{machine.record_totals} have expired"
        for number, until_ms in () if has_new_pages else tasks.stored.items():
            assert now_ms < until_ms, f"payload {number} is not reclaimed"


def check_found(
    model: PartitionModel,
    queue: QueueModel,
    wanted: Wanted,
    found: Found | None,
    *,
    with_aliases: bool = True,
) -> None:
    """Check the answer of a replica that has applied the same log entries as the model."""
    what = f"{wanted!r} in {queue.name!r} leads to {found}"
    rows = {at: one for at, one in queue.rows().items() if wanted in (at, *one.keys)}
    ended = queue.tasks.endings.get(wanted, [])
    if not with_aliases:
        rows = {at: one for at, one in rows.items() if wanted not in one.aliases}
        ended = [each for each in ended if wanted in (each.sequence, each.key)]
    unfinished = [at for at in rows if at in queue.messages]
    if found is not None and found.is_alias:
        # The lookup continues with the survivor's id, which also leads to the survivor's retries.
        survivor = found.key or found.sequence
        merged = [*rows, *queue.tasks.survivors.get(wanted, ())]
        merged += [each.sequence for each in ended]
        assert survivor in [model.keys.get(at, at) for at in merged], f"{what}, another task"
        assert found.outcome is None or not unfinished, f"{what}, not to {unfinished}"
        model.counts["aliases_to_rows" if found.outcome is None else "aliases_to_records"] += 1
        check_found(model, queue, survivor, replace(found, is_alias=False), with_aliases=False)
        return
    if unfinished:
        assert found is not None, f"{what}, not to one of {unfinished}"
        is_right = found.outcome is None and found.sequence in unfinished
        assert is_right, f"{what}, not to one of the unfinished messages {unfinished}"
        task = rows[found.sequence].task
        expected = (task.key, task.kind.name) if task else (None, "")
        assert (found.key, found.name) == expected, f"{what}, not to {task}"
        return
    assert found is None or found.outcome is not None, f"{what}, which has ended"
    required = [each for each in ended if each.sequence in rows or each.is_kept(model.unix_ms)]
    if found is None or not ended:
        assert not required, f"{what}, not to {required[-1:]}"
        assert found is None or isinstance(wanted, int), f"{what}, but was never sent"
        return
    latest = {each.sequence: each for each in ended}
    kept = [each for each in latest.values() if each.is_kept(model.unix_ms)]
    allowed = [each for at, each in enumerate(ended) if not _is_hidden(each, ended[at:], kept)]
    matches = [
        each for each in allowed if (each.sequence, each.outcome) == (found.sequence, found.outcome)
    ]
    if not matches and isinstance(wanted, int) and ended[-1].task is None:
        return  # A plain message may have ended again since, without a record.
    assert matches, f"{what}, not to one of {allowed}"
    model.counts["found_among_repeats"] += len({each.sequence for each in required}) > 1
    if found.record is None:
        lacks_record = matches[-1].is_kept(model.unix_ms) and not found.row
        assert not lacks_record, f"{what}, not to the record of {matches[-1]}"
        return
    problems = [record_problem(found.record, each) for each in matches]
    assert not all(problems), f"{what}: {problems[-1]}"
    model.counts["records_found"] += 1
    model.counts["results_found"] += found.record.result is not None
    if found.record.payload_bytes:
        model.counts["arguments_found"] += 1
        assert model.exists(found.sequence), f"{what}, whose payload is gone"


def _is_hidden(ending: ModelEnding, later: list[ModelEnding], kept: list[ModelEnding]) -> bool:
    """Return True if a lookup must report another ending instead of this one."""
    if ending.task and any(other.sequence == ending.sequence for other in later[1:]):
        return True  # An outdated ending must not return, even after the last one has expired.
    for other in kept:
        if other is ending:
            continue
        is_later = any(each is other for each in later)
        if other.sequence == ending.sequence:
            hides = is_later
        elif endings.RETRIED in (ending.outcome, other.outcome):
            # A retry may end before the message that has sent it. That must not hide its outcome,
            # because `retried` never ends a wait.
            hides = other.outcome != endings.RETRIED and other.sequence > ending.sequence
        else:
            hides = is_later and other.ended_at_ms > ending.ended_at_ms
        if hides:
            return True
    return False


def record_problem(record: TaskRecord, ending: ModelEnding) -> str:
    """Return how a record differs from an ending, or "" if it does not."""
    retried = [attempt.number for attempt in record.report.retries] if record.report else []
    expected_retries = [*ending.retried[:1], *ending.retried[1:][-9:]]
    if ending.may_lack_retries:
        expected_retries = [number for number in retried if number in ending.retried]
    comparisons = {
        "retries": (retried, expected_retries),
        "key": (record.key, ending.key),
        "name": (record.name, ending.name),
        "outcome": (record.outcome, ending.outcome),
        "attempts": (record.attempts, ending.attempts),
        "deliveries": (record.deliveries, ending.deliveries),
        "end": (record.ended_at_ms, ending.ended_at_ms),
        "error": (record.reason, ending.reason or record.reason),
        "result": (record.result, ending.result),
        "result's TTL": (record.result_ttl_ms, ending.result_ttl_ms),
        "kept payload": (record.payload_bytes > 0, ending.keeps_payload),
    }
    for name, (found, expected) in comparisons.items():
        if found != expected:
            return f"the {name} is {found!r}, not {expected!r}"
    return ""
