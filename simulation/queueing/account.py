"""A reference model of a partition, which predicts the result of every command in log order.

The model sees each committed command once. It predicts which messages a receive gets, with their
delivery and attempt counts; which receipts are stale; which messages are dead-lettered, and why;
and which sends are duplicates. Each queue's state is in queue_model.py.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from dss.base.levels import BASE_LEVEL
from dss.core.machine import Result, Wake
from dss.core.queueing.commands import (
    Ack,
    AckRanges,
    BulkResult,
    Configure,
    Delivered,
    DropDead,
    Expire,
    Extend,
    Fail,
    MessageWithOptions,
    Nack,
    Purge,
    Receive,
    Redrive,
    Reject,
    Release,
    Send,
    SendBodies,
    SendWithOptions,
    Sent,
    SentWithOptions,
    Settled,
    Withdraw,
    Withdrawn,
)
from dss.core.queueing.records import BACKLOG_LEVEL, QUEUES_LEVEL
from simulation.queueing.book import Book, Dead, Kept, lapses

Settling = Ack | Nack | Fail | Reject | Release | Extend


class Account:
    """Checks every result against the model, raising AssertionError. Implements witness.EntryChecks."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.books: dict[str, Book] = {}
        self.acked: dict[int, bytes] = {}
        self.given_up: dict[int, bytes] = {}
        """The bodies of expired, withdrawn and purged messages, and of dropped dead letters."""
        self._level = BASE_LEVEL
        self._newest = 0
        self._token = 0
        self._now_ms = 0

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Do nothing. Leases end by log time, which stands still without a leader."""

    def level_raised(self, index: int, log_ms: int, level: int) -> None:
        self._level = level

    def kept(self) -> int:
        """Return the number of messages in all queues, excluding dead letters."""
        return sum(len(book.kept) for book in self.books.values())

    def applied(
        self, index: int, log_ms: int, steps: Sequence[tuple[Any, Result, Sequence[Wake]]]
    ) -> None:
        assert log_ms >= self._now_ms, f"log time goes back at {index}"
        self._now_ms = log_ms
        for book in list(self.books.values()):
            self._time(book)
        for command, (status, body), _ in steps:
            self.counts[type(command).__name__] += 1
            if isinstance(command, Expire):
                continue
            if isinstance(command, Configure):
                self._configure(command)
            elif not self._known(command):
                assert status in (404, 503), f"{command}: {status}, and there is no queue"
            else:
                expected = _RIGHT[type(command)](self, self.books[command.queue], command)
                assert (status, body) == (200, expected), f"{command}: {body}, not {expected}"

    def _known(self, command: Any) -> bool:
        target = command.to if isinstance(command, Redrive) else None
        return command.queue in self.books and (target is None or target in self.books)

    def _time(self, book: Book) -> None:
        while (event := book.next_event(self._now_ms)) is not None:
            sequence = event[1]
            kept = book.kept[sequence]
            if lapses(kept):
                self._lapse(book, sequence)
            else:
                self._returns(book, sequence, "expired" if kept.leased else "nacked")

    def _lapse(self, book: Book, sequence: int) -> None:
        """Expire a message. A failed attempt must leave a dead letter behind."""
        if book.kept[sequence].failed and self._level >= BACKLOG_LEVEL:
            self._dies(book, sequence, "ttl", "expired after a failed attempt")
        else:
            self._give_up(book, sequence)
            self.counts["lapsed"] += 1

    def _give_up(self, book: Book, sequence: int) -> None:
        self.given_up[sequence] = book.take(sequence, self._now_ms).body

    def _returns(
        self, book: Book, sequence: int, cause: str, delay_ms: int = 0, reason: str = ""
    ) -> None:
        """End a message's lease or delay, and dead-letter it if it has no attempts left."""
        kept = book.kept[sequence]
        kept.failed += kept.leased
        kept.leased, kept.until_ms = False, 0
        if kept.failed >= book.settings.max_deliveries:
            self._dies(book, sequence, cause, reason)
        elif delay_ms:
            kept.until_ms = self._now_ms + delay_ms

    def _dies(self, book: Book, sequence: int, cause: str, reason: str) -> None:
        self.counts[f"dead_{cause}"] += 1
        kept = book.take(sequence, self._now_ms)
        target = self.books.get(book.settings.dead_letter_queue or "")
        if target is not None and kept.story is None:
            self.counts["moved"] += 1
            kept.story = {
                "dss-dead-queue": book.name,
                "dss-dead-cause": cause,
                "dss-dead-reason": reason,
                "dss-dead-tries": str(kept.failed),
            }
            self._again(target, sequence, kept)
        elif self._level < QUEUES_LEVEL:
            book.dead[sequence] = Dead(kept, 0, None, "")
        else:
            book.dead[sequence] = Dead(kept, self._now_ms, cause, reason)

    def _again(self, book: Book, sequence: int, kept: Kept) -> None:
        """Add a message to `queue` as if it were new, but keep its delivery count."""
        new = Kept(kept.body, kept.key, deliveries=kept.deliveries, story=kept.story)
        new.priority = 0 if book.settings.ordered else kept.priority
        book.add(sequence, new, self._now_ms)

    # --- command handlers ---

    def _configure(self, command: Configure) -> None:
        book = self.books.get(command.queue)
        if book is None:
            self.books[command.queue] = Book(command.queue, command.version, command.settings)
        elif command.version > book.version:
            ordered = book.settings.ordered  # This setting is fixed at creation.
            settings = msgspec.structs.replace(command.settings, ordered=ordered)
            book.version, book.settings = command.version, settings

    def _add(self, book: Book, planned: MessageWithOptions) -> int:
        self._newest += 1
        message, now_ms = planned.message, self._now_ms
        delay_ms = planned.delay_ms or message.delay_ms
        kept = Kept(
            message.body,
            message.key,
            not_before_ms=now_ms + delay_ms if delay_ms else 0,
            expires_ms=now_ms + planned.ttl_ms if planned.ttl_ms else 0,
            priority=planned.priority,
        )
        book.add(self._newest, kept, now_ms)
        return self._newest

    def _send(self, book: Book, command: Send) -> Sent:
        first = self._newest + 1
        for message in command.messages:
            self._add(book, MessageWithOptions(message))
        return Sent(first)

    def _send_planned(self, book: Book, command: SendWithOptions) -> SentWithOptions:
        sequences, duplicates = [], []
        for position, planned in enumerate(command.messages):
            known = book.ids.get(planned.dedup_id or "")
            if known and known[1] > self._now_ms - book.settings.dedup_window_ms:
                sequences.append(known[0])
                duplicates.append(position)
                continue
            sequences.append(self._add(book, planned))
            if planned.dedup_id is not None:
                book.ids[planned.dedup_id] = (sequences[-1], self._now_ms)
        self.counts["duplicates"] += len(duplicates)
        return SentWithOptions(tuple(sequences), tuple(duplicates))

    def _receive(self, book: Book, command: Receive) -> list[Delivered]:
        """Lease visible messages, highest priority first and then oldest first."""
        visibility_ms = command.visibility_ms or book.settings.visibility_ms
        given: list[Delivered] = []
        while len(given) < command.max and (sequence := book.first()) is not None:
            kept = book.kept[sequence]
            # Requeued in this entry, after its TTL passed. Expiring it unblocks its key.
            if 0 < kept.expires_ms <= self._now_ms:
                self._lapse(book, sequence)
                continue
            kept.leased, kept.until_ms = True, self._now_ms + visibility_ms
            kept.deliveries += 1
            self._token += self._level >= QUEUES_LEVEL
            given.append(
                Delivered(
                    sequence,
                    kept.deliveries,
                    kept.body,
                    headers=kept.story,
                    key=kept.key,
                    tries=kept.failed + 1,
                    token=self._token,
                )
            )
        self.counts["delivered"] += len(given)
        return given

    def _settle(self, book: Book, command: Settling) -> Settled:
        """Settle deliveries. One is stale if its lease has ended or it is listed twice."""
        stale = []
        seen: dict[int, None] = {}
        for position, (sequence, delivery) in enumerate(command.deliveries):
            kept = book.kept.get(sequence)
            good = kept is not None and kept.leased and kept.deliveries == delivery
            if kept is None or not good or sequence in seen:
                stale.append(position)
                continue
            seen[sequence] = None
            self._settle_one(book, command, sequence, kept)
        self.counts["stale"] += len(stale)
        return Settled(tuple(stale))

    def _settle_one(self, book: Book, command: Settling, sequence: int, kept: Kept) -> None:
        if isinstance(command, Ack):
            self.acked[sequence] = book.take(sequence, self._now_ms).body
        elif isinstance(command, Extend):
            kept.until_ms = self._now_ms + command.visibility_ms
        elif isinstance(command, Release):
            kept.leased, kept.until_ms = False, 0
        elif isinstance(command, Reject):
            kept.failed += 1
            self._dies(book, sequence, "rejected", command.reason)
        else:
            reason = command.reason if isinstance(command, Fail) else ""
            self._returns(book, sequence, "nacked", command.delay_ms, reason)

    def _withdraw(self, book: Book, command: Withdraw) -> Withdrawn:
        missing, leased = [], []
        for position, sequence in enumerate(command.sequences):
            if sequence not in book.kept:
                missing.append(position)
            elif book.kept[sequence].leased:
                leased.append(position)
            else:
                self._give_up(book, sequence)
                self.counts["withdrawn"] += 1
        return Withdrawn(tuple(missing), tuple(leased))

    def _purge(self, book: Book, command: Purge) -> BulkResult:
        found = [sequence for sequence, kept in book.kept.items() if not kept.leased]
        for sequence in found:
            self._give_up(book, sequence)
        return BulkResult(len(found), False, self._newest)

    def _letters(
        self, book: Book, command: Redrive | DropDead
    ) -> tuple[dict[int, Dead], BulkResult]:
        if command.sequences:
            found = {at: book.dead.pop(at) for at in command.sequences if at in book.dead}
            return found, BulkResult(len(found))
        found, book.dead = book.dead, {}
        return found, BulkResult(len(found), False, self._now_ms)

    def _redrive(self, book: Book, command: Redrive) -> BulkResult:
        """Requeue dead letters, and return messages in a dead-letter queue to their origin."""
        letters, answer = self._letters(book, command)
        again = {sequence: letter.kept for sequence, letter in letters.items()}
        for sequence, kept in list(book.kept.items()):
            named = not command.sequences or sequence in command.sequences
            goes = self._goes_to(book, command, kept) is not book
            if named and goes and kept.story is not None and not kept.leased:
                again[sequence] = book.take(sequence, self._now_ms)
        for sequence, kept in sorted(again.items()):
            target = self._goes_to(book, command, kept)
            kept.story = kept.story if target is book else None
            self._again(target, sequence, kept)
            self.counts["redriven"] += 1
        return BulkResult(len(again), False, answer.until)

    def _goes_to(self, book: Book, command: Redrive, kept: Kept) -> Book:
        if command.to is not None:
            return self.books[command.to]
        return self.books[kept.story["dss-dead-queue"]] if kept.story is not None else book

    def _drop_dead(self, book: Book, command: DropDead) -> BulkResult:
        letters, answer = self._letters(book, command)
        self.given_up.update({at: letter.kept.body for at, letter in letters.items()})
        return answer


_RIGHT: Final[dict[type[msgspec.Struct], Callable[[Account, Book, Any], Any]]] = {
    Send: Account._send,
    SendBodies: lambda account, book, command: account._send(book, command.expand()),
    AckRanges: lambda account, book, command: account._settle(book, command.expand()),
    SendWithOptions: Account._send_planned,
    Receive: Account._receive,
    Withdraw: Account._withdraw,
    Purge: Account._purge,
    Redrive: Account._redrive,
    DropDead: Account._drop_dead,
    **dict.fromkeys((Ack, Nack, Fail, Reject, Release, Extend), Account._settle),
}
