"""The reference model's state for one queue.

It uses linear scans instead of heaps and counters, so that it is easy to verify by reading.
"""

import msgspec

from dss.server.core.queues.commands import QueueSettings
from dss.server.core.queues.reports import FailureReport
from simulation.queueing.flow_model import FlowModel
from simulation.queueing.history_model import ModelEntry
from simulation.queueing.task_model import ModelTask, QueueTasks


class ModelMessage(msgspec.Struct):
    """A message that is still in its queue.

    Attributes:
        until_ms: when the message's visibility timeout or delay ends, or 0 if it has neither.
        failed: the number of failed attempts. A delivery that the consumer returns unprocessed does
            not count.
        not_before_ms: the earliest delivery time that the producer requested. It is copied to
            `until_ms` once no earlier message with the same ordering key blocks this one.
        visible_at_ms: the Unix time at which a delay on the wall clock ends, or 0.
        secret: the secret of the message's latest delivery, or 0 if that had none.
        dead_headers: the headers that the message got when it moved to a dead-letter queue.
        unstarted: True if the latest lease is provisional, and its start was not reported.
        final_delivery: True if the latest lease's consumer has requested a final delivery.
        sent_ms, sent_at_ms: the log time of the send, and its Unix time if that was known then.
        cancelled: True if the message was cancelled during its current lease.
        started_at_ms, errors: see `ModelEntry`.
        aliases: the keys of the sends that were merged into this message.
        at_most_once: True if the current lease was started with that option.
        expired_receipt: the number of the receipt with which an ack is accepted late, or 0.
        is_counted: True if `failed` includes the attempt of that receipt.
        retried: the numbers of the retried attempts of a Django task.
    """

    body: bytes
    key: str | None = None
    until_ms: int = 0
    leased: bool = False
    deliveries: int = 0
    failed: int = 0
    not_before_ms: int = 0
    expires_ms: int = 0
    priority: int = 0
    dead_headers: dict[str, str] | None = None
    headers: dict[str, str] | None = None
    secret: int = 0
    visible_at_ms: int = 0
    unstarted: bool = False
    final_delivery: bool = False
    draining: bool = False
    lost_leases: int = 0
    interruptions: int = 0
    unique_id: str | None = None
    sent_ms: int = 0
    sent_at_ms: int = 0
    cancelled: bool = False
    started_at_ms: int = 0
    errors: tuple[str, ...] = ("",)
    task: ModelTask | None = None
    aliases: tuple[bytes, ...] = ()
    at_most_once: bool = False
    expired_receipt: int = 0
    is_counted: bool = False
    retried: tuple[int, ...] = ()

    @property
    def keys(self) -> tuple[bytes, ...]:
        """The task keys that lead to this message."""
        return (self.task.key, *self.aliases) if self.task else self.aliases

    @property
    def size(self) -> int:
        """The length of the body, key and headers, which the simulated users write in ASCII."""
        headers = (self.headers or {}) | (self.dead_headers or {})
        texts = [self.key or "", *headers, *headers.values()]
        return len(self.body) + sum(map(len, texts))


class ModelDeadLetter(msgspec.Struct, frozen=True):
    """A dead-lettered message, with the time and cause of its failure."""

    message: ModelMessage
    since_ms: int
    cause: str | None
    reason: str
    report: FailureReport | None = None


class QueueModel:
    """The messages, dead letters, history and dedup ids that one queue is expected to hold."""

    def __init__(self, name: str, incarnation: int, version: int, settings: QueueSettings) -> None:
        self.name = name
        self.incarnation = incarnation
        self.version = version
        self.settings = settings
        self.messages: dict[int, ModelMessage] = {}
        self.dead: dict[int, ModelDeadLetter] = {}
        self.history: dict[int, ModelEntry] = {}
        self.endings: dict[int, tuple[int, str] | None] = {}
        """How each message has last left the queue: the outcome, and the queue of a redrive.
        None for a message with a task id, which has a record instead.
        """
        self.returned: set[int] = set()
        """The messages that have left the queue, and have entered it again."""
        self.ids: dict[str, tuple[int, int]] = {}
        """Maps each dedup_id to its message's sequence number and send time (from the Raft log)."""
        self.restores: dict[str, int] = {}
        """The position that each recent restore has reached."""
        self._key_heads: dict[str, set[int]] = {}
        """In an ordered queue, the sequence numbers of each ordering key's unblocked messages. A
        key has several only if they were leased when the queue became ordered.
        """
        self.flow = FlowModel(self)
        self.tasks = QueueTasks()

    def add(self, sequence: int, message: ModelMessage, now_ms: int) -> None:
        self.messages[sequence] = message
        if sequence in self.endings:
            self.returned.add(sequence)
        if self.settings.ordered and message.key is not None:
            for first in self._key_heads.get(message.key, ()):
                other = self.messages[first]
                if other.leased or first < sequence:
                    return
                _suspend_delay(other)  # An earlier message was redriven, and goes first.
                self.flow.rotation.pop(message.key, None)
            self._key_heads[message.key] = {sequence}
        self._activate(message, now_ms)

    def _activate(self, message: ModelMessage, now_ms: int) -> None:
        message.until_ms = message.not_before_ms if message.not_before_ms > now_ms else 0
        self.flow.rank(message.key)

    def take(self, sequence: int, now_ms: int) -> ModelMessage:
        """Remove and return a message, and unblock the next one with the same ordering key."""
        message = self.messages.pop(sequence)
        self.flow.rank(message.key)
        if message.key is not None and sequence in self._key_heads.get(message.key, ()):
            self._advance(message.key, sequence, now_ms)
        return message

    def _advance(self, key: str, head: int, now_ms: int) -> None:
        self._key_heads[key].remove(head)
        if self._key_heads[key]:
            return
        if others := [at for at, other in self.messages.items() if other.key == key]:
            self._key_heads[key] = {min(others)}
            self._activate(self.messages[min(others)], now_ms)
        else:
            del self._key_heads[key]

    def block_if_behind(self, sequence: int, now_ms: int) -> bool:
        """Block a message whose lease has ended, if its key has an older or a leased message."""
        message = self.messages[sequence]
        if not self.settings.ordered or message.key is None:
            return False
        others = {at: other for at, other in self.messages.items() if other.key == message.key}
        if min(others) == sequence and not any(other.leased for other in others.values()):
            return False
        _suspend_delay(message)
        self.flow.rotation.pop(message.key, None)
        self._advance(message.key, sequence, now_ms)
        return True

    def order_changed(self, now_ms: int) -> bool:
        """Follow a change of `ordered`. Return True if a key now has several unblocked messages."""
        blocked = [at for at in sorted(self.messages) if self.is_blocked(at)]
        self._key_heads = {}
        for sequence in blocked:
            self._activate(self.messages[sequence], now_ms)
        if not self.settings.ordered:
            return False
        for key in {message.key for message in self.messages.values() if message.key is not None}:
            own = [at for at, message in self.messages.items() if message.key == key]
            self._key_heads[key] = {at for at in own if self.messages[at].leased} or {min(own)}
        for sequence in filter(self.is_blocked, sorted(self.messages)):
            _suspend_delay(self.messages[sequence])
            self.flow.rank(self.messages[sequence].key)
        return any(len(heads) > 1 for heads in self._key_heads.values())

    def rows(self) -> dict[int, ModelMessage]:
        """Return the messages and the dead letters."""
        return self.messages | {at: letter.message for at, letter in self.dead.items()}

    def ready(self) -> dict[int, ModelMessage]:
        """Return the messages that wait only for a consumer or for a limit."""
        return {
            sequence: message
            for sequence, message in self.messages.items()
            if not message.until_ms and not message.visible_at_ms and not self.is_blocked(sequence)
        }

    def due(self, now_ms: int) -> list[tuple[int, int, str]]:
        """Return (time, message sequence number, queue name) of each timer that is due.

        A timer is the end of a message's visibility timeout, delay or TTL.
        """
        return [
            (when, sequence, self.name)
            for sequence, message in self.messages.items()
            if (message.until_ms or message.expires_ms)
            and 0 < (when := event_ms(message)) <= now_ms
        ]

    def due_delays(self, wall_ms: int) -> list[tuple[int, int, str]]:
        """Like `due`, for the delays on the wall clock."""
        return [
            (message.visible_at_ms, sequence, self.name)
            for sequence, message in self.messages.items()
            if 0 < message.visible_at_ms <= wall_ms
        ]

    def is_blocked(self, sequence: int) -> bool:
        """Return True if the message waits for an earlier one with the same ordering key."""
        return sequence not in self._key_heads.get(self.messages[sequence].key or "", {sequence})


def _suspend_delay(message: ModelMessage) -> None:
    """Keep the rest of a blocked message's delay for when it is unblocked."""
    if message.until_ms:
        message.not_before_ms, message.until_ms = event_ms(message), 0


def ttl_is_next(message: ModelMessage) -> bool:
    """Return True if the message's next timed event is its expiry, not a lease or delay ending."""
    return not message.leased and message.expires_ms > 0 and event_ms(message) == message.expires_ms


def event_ms(message: ModelMessage) -> int:
    if message.leased or not message.expires_ms:
        return message.until_ms
    return min(message.until_ms or message.expires_ms, message.expires_ms)
