"""The simulated users of task ids, results and cancellations. See users.py for how a user works."""

import random
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import asdict, replace

from dss.base.levels import TASK_RECORDS_LEVEL
from dss.base.task_formats import OUTBOX_HEADER, OUTBOX_HOLD_HEADER
from dss.base.task_ids import ID_HEADER, KIND_HEADER, RETRY_HEADER, TaskKind, task_key
from dss.server.core.queues.commands import (
    Ack,
    AckRangesWithResults,
    AckReceiptRanges,
    AckWithResults,
    CancelTasks,
    Delivered,
    Extend,
    Fail,
    HoldDeliveries,
    Message,
    MessageWithOptions,
    Receive,
    Redrive,
    RefuseResults,
    Reject,
    RejectWithResults,
    Release,
    Restore,
    Send,
    SendUnique,
    SendWithOptions,
    SetTombstones,
    Start,
    TaskResult,
    TrimRecords,
)
from dss.server.core.queues.endings import ACK_OUTCOMES, RETRIED, SUCCEEDED, Ending
from dss.server.core.queues.receipts import SECRET_MIN
from simulation.queueing import flow_users, users
from simulation.queueing.users import ORDERED, PLAIN, Deliveries, User

if TYPE_CHECKING:
    from simulation.queueing.load import QueueWorkload

QUEUES: Final = (PLAIN, PLAIN, ORDERED, flow_users.FAIR, flow_users.LIMITED)
UNINDEXED_TTL_MS: Final = 2_000
KINDS: Final = (
    TaskKind("worker", 0, "notify"),
    TaskKind("worker", 300, "ping"),
    TaskKind("worker", 2_500, "resize"),
    TaskKind("worker", 8_000, "report"),
    TaskKind("django", 2_500, "mail"),
    TaskKind("celery", 0, "charge"),
    TaskKind("dramatiq", 0, "sync"),
)
WORKER_TTLS_MS: Final = {"ping": 5_000}
"""The tasks whose worker keeps the results for longer than their sender says."""
REPEATED_IDS: Final = tuple(f"repeated-{number}" for number in range(12))
LEASE_MS: Final = 200


def everyone(load: QueueWorkload) -> list[User]:
    workers = [worker(load) for _ in range(3)]
    return [*workers, sender(load), canceller(load), bulk_canceller(load), leader(load)]


def _has_records(load: QueueWorkload) -> bool:
    return load.model.level >= TASK_RECORDS_LEVEL


def _queue(load: QueueWorkload) -> str | None:
    """Return one of the existing queues, or None while the partition has no task records."""
    names = [name for name in QUEUES if name in load.model.queues]
    return load.rng.choice(names) if names and _has_records(load) else None


def with_tasks(load: QueueWorkload, command: Any) -> Any:
    """Turn another user's messages into tasks, and add results to its settlements.

    The headers are added below feature level 8 too, because an older node does not refuse them.
    """
    if isinstance(command, Send):
        return replace(command, messages=tuple(map(_as_task, command.messages)))
    if isinstance(command, SendWithOptions | Restore):
        items = tuple(replace(item, message=_as_task(item.message)) for item in command.messages)
        return replace(command, messages=items)
    if not _has_records(load) or load.rng.random() < 0.4:
        return command
    if type(command) is Ack:
        return AckWithResults(
            **asdict(command), results=_results(load, command.queue, command.deliveries)
        )
    if type(command) is AckReceiptRanges:
        results = _results(load, command.queue, command.expand().deliveries)
        return AckRangesWithResults(**asdict(command), results=results)
    if type(command) is Reject:
        return RejectWithResults(
            **asdict(command), results=_results(load, command.queue, command.deliveries)
        )
    if type(command) is Extend and command.started:
        before_start, at_most_once = (load.rng.random() < 0.5 for _ in range(2))
        return Start(**asdict(command), before_start=before_start, at_most_once=at_most_once)
    return command


def _as_task(message: Message) -> Message:
    """Add a task's headers. They depend only on the body, so a retried send has the same ones."""
    rng = random.Random(message.body)
    if ID_HEADER in (message.headers or {}) or rng.random() < 0.3:
        return message
    headers = _headers(rng)
    if rng.random() < 0.03:
        headers[KIND_HEADER] = "malformed"
    return replace(message, headers=(message.headers or {}) | headers)


def _headers(rng: random.Random) -> dict[str, str]:
    task_id = rng.choice(REPEATED_IDS) if rng.random() < 0.2 else f"{rng.getrandbits(128):032x}"
    return {ID_HEADER: task_id, KIND_HEADER: random.Random(task_id).choice(KINDS).header}


def _results(
    load: QueueWorkload, queue: str, receipts: Deliveries
) -> tuple[TaskResult | None, ...]:
    """Return results for most of the deliveries whose kind has them, or that have no kind."""
    rows = load.model.queues[queue].rows() if queue in load.model.queues else {}
    results = []
    for sequence, _ in receipts:
        ttl_ms = UNINDEXED_TTL_MS * (sequence not in load.model.keys)
        if sequence in rows and (task := rows[sequence].task):
            ttl_ms = task.kind.result_ttl_ms
            ttl_ms = WORKER_TTLS_MS.get(task.kind.name, ttl_ms)
        has_result = ttl_ms and load.rng.random() < 0.7
        results.append(TaskResult(load.next_body(), ttl_ms, "unindexed") if has_result else None)
    return tuple(results)


def sender(load: QueueWorkload) -> User:
    """Send tasks that are merged with others, and send some again later, as a rerun does."""
    rng = load.rng
    sent: list[tuple[str, dict[str, str]]] = []
    while True:
        yield 2 * load.think()
        queue = _queue(load)
        if queue is None or len(load.model.queues[queue].messages) > users.WAITING_MAX:
            continue
        headers = _headers(rng)
        is_repeated = bool(sent) and rng.random() < 0.3
        if is_repeated:
            queue, headers = rng.choice(sent[-20:])
        sent.append((queue, headers))
        item = MessageWithOptions(
            Message(load.next_body(), headers=headers),
            delay_ms=rng.choice([0, 0, 300]),
            dedup_id=rng.choice([None, None, f"merged-{len(sent) // 6}"]),
            unique_id=rng.choice(flow_users.UNIQUE_IDS),
        )
        if is_repeated and len(sent) % 2:
            yield SendUnique(queue, 1, (replace(item, unique_id=None, is_rerun=True),))
        elif item.dedup_id and len(sent) % 3 == 0:
            yield from _relay_and_hold(load, queue, item)
        else:
            yield SendUnique(queue, 1, (item,))


def _relay_and_hold(load: QueueWorkload, queue: str, item: MessageWithOptions) -> User:
    """Send an outbox's row as both its relay and its cancellation do, in either order."""
    headers = item.message.headers or {}
    for name in load.rng.sample([OUTBOX_HEADER, OUTBOX_HOLD_HEADER], 2):
        message = Message(load.next_body(), headers=headers | {name: headers[ID_HEADER]})
        yield SendUnique(queue, 1, (replace(item, message=message),))


def worker(load: QueueWorkload) -> User:
    """Start a task, at times stall beyond its lease, and end the attempt in every possible way."""
    rng = load.rng
    while True:
        yield load.think()
        if (queue := _queue(load)) is None:
            continue
        secret = SECRET_MIN + rng.randrange(SECRET_MIN)
        receive = Receive(queue, rng.choice([1, 1, 3]), LEASE_MS, secret=secret, provisional=True)
        status, taken = yield receive
        if status != 200 or not taken:
            continue
        receipts = tuple((one.sequence, one.receipt_number) for one in taken)
        yield rng.uniform(0.0, 80.0)
        if rng.random() < 0.15:
            yield from _cancel_meanwhile(load, queue, taken[0])
        if rng.random() < 0.8:
            before_start, at_most_once = rng.random() < 0.8, rng.random() < 0.5
            if before_start and not at_most_once and len(taken) > 1:
                yield Start(queue, receipts, LEASE_MS, before_start=True, is_check=True)
            yield Start(
                queue, receipts, LEASE_MS, before_start=before_start, at_most_once=at_most_once
            )
        yield rng.uniform(0.0, LEASE_MS) * rng.choice([0.5, 0.5, 3.0])
        if rng.random() < 0.2:  # An administrator finds the lost task before its worker resumes.
            yield Redrive(queue, (taken[0].sequence,))
        yield from _end_attempt(load, queue, taken, receipts)


def _cancel_meanwhile(load: QueueWorkload, queue: str, running: Delivered) -> User:
    """Cancel a leased task. At times let it outlast its tombstone, or rerun it, and then retry."""
    rng, tombstone_ms = load.rng, load.model.tasks.tombstone_ms
    yield CancelTasks(queue, (running.sequence,))
    if rng.random() < 0.5 or ID_HEADER not in (running.headers or {}):
        return
    if rng.random() < 0.5:
        yield Extend(queue, ((running.sequence, running.receipt_number),), 2 * tombstone_ms)
        yield rng.uniform(1.0, 3.5) * tombstone_ms
    else:
        yield _send_again(load, queue, running, {})
    yield _send_again(load, queue, running, {RETRY_HEADER: "1"})


def _send_again(load: QueueWorkload, queue: str, task: Delivered, further: dict[str, str]) -> Send:
    headers = {name: (task.headers or {})[name] for name in (ID_HEADER, KIND_HEADER)}
    return Send(queue, 1, (Message(load.next_body(), headers=headers | further),))


def _end_attempt(
    load: QueueWorkload, queue: str, taken: Sequence[Delivered], receipts: Deliveries
) -> User:
    rng = load.rng
    results = _results(load, queue, receipts)
    if rng.random() < 0.3 and ID_HEADER in (taken[0].headers or {}):
        yield _send_again(load, queue, taken[0], {RETRY_HEADER: "1"})
        yield rng.choice([0.0, 0.0, 150.0])  # The retry may end before this message does.
        yield Ack(queue, receipts[:1], ending=Ending(RETRIED))
        return
    outcome = rng.choice(list(ACK_OUTCOMES.values()))
    [command] = rng.choices(
        [
            AckWithResults(queue, receipts, ending=Ending(SUCCEEDED), results=results),
            Ack(queue, receipts, ending=Ending(outcome, rng.choice(["", "error"]))),
            RejectWithResults(queue, receipts, "fatal", results=results),
            Fail(queue, receipts, rng.choice([0, 100]), "transient"),
            Release(queue, receipts, unstarted=rng.random() < 0.5, snoozed=rng.random() < 0.3),
        ],
        [6, 2, 2, 1, 1],
    )
    for _ in range(rng.choice([1, 1, 2])):  # A worker retries after a lost response.
        yield command


def canceller(load: QueueWorkload) -> User:
    """Cancel tasks by their ids, and maintain tombstones as if for leases in other partitions."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 150.0
        if (queue := _queue(load)) is None:
            continue
        tasks = [one for one in load.model.queues[queue].messages.values() if one.task]
        running = [one for one in tasks if one.leased]
        chosen = rng.choice([running, running, tasks, []])
        task = rng.choice(chosen).task if chosen else None
        keys = (task.key if task else task_key(rng.choice(REPEATED_IDS)),)
        if rng.random() < 0.15:
            yield SetTombstones(queue, keys, remove=rng.random() < 0.5)
            continue
        command = CancelTasks(queue, keys=keys, leased=rng.random() < 0.9)
        status, body = yield command
        while status == 200 and body.more:
            status, body = yield command


def bulk_canceller(load: QueueWorkload) -> User:
    """Do as `task.cancel_many`, on a node that at times fails before it ends its hold."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 800.0
        if (queue := _queue(load)) is None:
            continue
        holder, kind = rng.randrange(3), rng.choice(KINDS)
        yield HoldDeliveries(queue, holder, rng.choice([50, 600]))
        yield rng.uniform(0.0, 100.0)
        messages = load.model.queues[queue].messages
        matches = [at for at, one in messages.items() if one.task and one.task.kind == kind]
        yield CancelTasks(queue, tuple(matches[:5]))
        if rng.random() < 0.6:
            yield HoldDeliveries(queue, holder, 0)


def leader(load: QueueWorkload) -> User:
    """Propose what a leader decides: trims, and whether the budget has room for results."""
    rng = load.rng
    while True:
        yield rng.expovariate(1.0) * 300.0
        if not _has_records(load):
            continue
        if rng.random() < (0.7 if load.model.tasks.refuses_results else 0.1):
            yield RefuseResults(not load.model.tasks.refuses_results)
        status, body = yield TrimRecords(rng.choice([1, 5, 50]) if rng.random() < 0.1 else 0)
        while status == 200 and body.more:
            status, body = yield TrimRecords(body.until)
