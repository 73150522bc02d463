"""The description of one stored message, which peeks and lookups exchange between nodes."""

from typing import Final

import msgspec
from msgspec.structs import replace

from dss.server.core.queues.commands import Message, decode_payload
from dss.server.core.queues.endings import CANCELLED
from dss.server.core.queues.failures import moved_death
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.records import (
    CAUSES,
    DEAD,
    ENDED,
    PROVISIONAL,
    READY,
    STATES,
    Record,
    with_dead_headers,
)
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.unix_clock import UnixClock
from dss.server.core.queues.workflows.runs import Run
from dss.server.services.queues.task_views import TaskView, task_of

UNREADABLE: Final = Message(b"", base64=True, headers={"dss-unreadable": "true"})
"""What a peek shows in place of a payload of which no replica has an intact copy."""


class Life(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message's Unix times, which are 0 if they are unknown, and how it ends."""

    sent_at_ms: int = 0
    started_at_ms: int = 0
    ended_at_ms: int = 0
    outcome: int = 0
    """See `Record.outcome`."""
    is_provisional: bool = False
    """True for a lease whose consumer has not recorded a start."""


class PeekedItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message or dead letter with its current state, as returned by a peek."""

    partition: int
    sequence: int
    state: str
    deliveries: int
    tries: int
    age_ms: int
    """The time since the message was sent."""
    body: bytes
    base64: bool = False
    headers: dict[str, str] | None = None
    key: str | None = None
    priority: int = 0
    due_ms: int | None = None
    """The time until the message's lease or delay ends, or None if it has neither."""
    dead_ms: int | None = None
    """The time since the message was dead-lettered, or None if that is unknown."""
    cause: str | None = None
    reason: str | None = None
    source: str | None = None
    """The queue in which the message failed, if it was moved to this dead-letter queue."""
    body_size: int | None = None
    """The length of the whole body, if `body` is only its beginning."""
    task: TaskView | None = None
    report: FailureReport | None = None
    retried: tuple[str, str] | None = None
    """The cause and reason of the last failed attempt of a message that is being retried."""
    throttled_by: str | None = None
    released: str | None = None
    """The reason that a consumer gave when it released the message."""
    life: Life = Life()
    is_suspended: bool = False
    """True for a delayed run that waits for children, a signal or a timer."""

    @property
    def id(self) -> str:
        return message_id(self.partition, self.sequence)


def with_task(item: PeekedItem) -> PeekedItem:
    """Return the item with its task decoded, if it has its whole body and that is a task."""
    if item.task is not None or item.body_size is not None:
        return item
    task = task_of(item.body, item.base64, item.headers or {}, item.id)
    return item if task is None else replace(item, task=task)


def item_of(
    machine: QueueMachine,
    queue: str,
    record: Record,
    payload: bytes | None,
    log_ms: int,
    clock: UnixClock,
) -> PeekedItem:
    """Describe a row as of log time `log_ms`."""
    message, failure = UNREADABLE, record.failure
    if payload is not None:
        message = with_dead_headers(decode_payload(payload), failure.headers)
    is_dead = record.state == DEAD
    moved = None if is_dead else moved_death(failure)
    cause = CAUSES[failure.cause]
    retried = (cause, failure.reason) if cause and not is_dead else None
    until_ms = machine.hidden_until_ms(record)
    life = _life(record, clock)
    age_ms = (clock.unix_ms(log_ms) if record.state == ENDED else log_ms) - record.sent_ms
    item = PeekedItem(
        machine.partition,
        record.sequence,
        "ended" if record.state == ENDED else STATES[record.state],
        record.deliveries,
        record.tries,
        max(0, age_ms),
        message.body,
        message.base64,
        message.headers,
        message.key,
        record.priority,
        due_ms=None if until_ms is None else max(0, until_ms - log_ms),
        dead_ms=max(0, log_ms - record.died_ms) if is_dead and record.died_ms else None,
        cause=moved.cause if moved else None if retried else cause,
        reason=(moved.reason if moved else failure.reason if is_dead else "") or None,
        source=moved.source if moved else None,
        report=failure.report,
        retried=retried,
        released=None if cause or is_dead or moved else failure.reason or None,
        throttled_by=machine.throttled_by(queue, record.key) if record.state == READY else None,
        life=life,
    )
    run = machine.workflows.runs.get(record.sequence)
    return (
        item
        if run is None or record.state in (DEAD, ENDED)
        else _of_run(item, run, clock.unix_ms(log_ms))
    )


def _of_run(item: PeekedItem, run: Run, now_ms: int) -> PeekedItem:
    if run.is_cancelled:
        item = replace(item, life=replace(item.life, outcome=CANCELLED))
    if item.state == "delayed" and run.wakes:
        due_ms = max(0, run.until_ms - now_ms) if run.until_ms else None
        item = replace(item, is_suspended=True, due_ms=due_ms)
    return item


def _life(record: Record, clock: UnixClock) -> Life:
    if record.state == ENDED:
        return Life(record.sent_ms, record.started_at_ms, record.due_ms, record.outcome)
    ended_at_ms = 0
    if record.state == DEAD and record.died_ms:
        ended_at_ms = clock.unix_ms(record.died_ms, record.sequence)
    return Life(
        clock.unix_ms(record.sent_ms, record.sequence), record.started_at_ms, ended_at_ms,
        record.outcome, record.lease_kind == PROVISIONAL,
    )  # fmt: skip
