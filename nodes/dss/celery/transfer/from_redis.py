"""Moves tasks from Redis to DSS.

A task is first reserved, so that no old worker can receive it. It is then sent to DSS, with the
reservation's tag as its deduplication id, and only then is the reservation removed.
"""

import time
from collections.abc import Iterator
from contextlib import suppress
from datetime import datetime
from itertools import chain
from typing import Any, Final

from dss.base.errors import DssError, Indeterminate, Invalid, NotFound, TooLarge
from dss.base.limits import MESSAGE_PRIORITY_MAX
from dss.celery.envelope import Envelope
from dss.celery.transfer import outcomes
from dss.celery.transfer.redis_broker import RedisBroker, decode_list_item, text_of
from dss.celery.transfer.selection import Candidate, Selection, prepared, priority_of
from dss.celery.transfer.unacked import Entry, Unacked

CLOCK_SKEW_S: Final = 10.0
"""How far the clock of a worker or a node may be ahead of this machine's."""
_PAGE_ITEMS: Final = 50


class FromRedis:
    """One move from a Redis broker to the channel of a DSS broker."""

    def __init__(
        self, old: RedisBroker, new: Any, selection: Selection, report: outcomes.Report, force: bool
    ) -> None:
        self._old = old
        self._new = new
        self._selection = selection
        self._report = report
        self._force = force
        self._unacked = Unacked(old)
        self._refusals: dict[str, str] = {}
        """For each queue, the outcome of the tasks that DSS has refused."""

    def move(self, *, has_remote_control: bool) -> None:
        """Move each task that can move."""
        for page in self._unacked.pages():
            # The count must follow the read, so that it includes the worker of each entry. Without
            # it, only remote control has shown that no worker is waiting for an ETA.
            readers = self._old.count_readers() if page else 0
            is_abandoned = has_remote_control if readers is None else readers == 0
            self._recover(page, is_abandoned)
        for key in self._lists():
            self._move_list(key)

    def report_remainder(self) -> None:
        """Report each message that Redis still holds."""
        for key in self._lists():
            for item in self._items(key):
                candidate = self._candidate(key, item)
                if self._selection.includes(candidate.queue):
                    refusal = self._refusals.get(candidate.queue, outcomes.ARRIVED)
                    self._report(candidate.queue, self._selection.obstacle(candidate) or refusal, 1)
        for entry in chain.from_iterable(self._unacked.pages()):
            self._report_unacked(entry)
        for key in self._old.keys(self._old.transit_prefix, "hash"):
            for field, _ in self._old.client.hscan_iter(key):
                if self._selection.includes(queue := text_of(field).partition(" ")[2]):
                    self._report(queue, outcomes.IN_TRANSIT, 1)

    # --- unacknowledged messages ------------------------------------------------------------

    def _recover(self, page: list[Entry], is_abandoned: bool) -> None:
        """Complete the reservations, and requeue the tasks that no worker can have started."""
        requeued = []
        for entry in page:
            if entry.envelope is None or not self._can_move(entry):
                continue
            if entry.is_reservation:
                self._complete(entry, entry.envelope)
            # Age proves nothing, because a task can run for longer than the visibility timeout.
            elif self._force or (is_abandoned and _is_due_later(entry.envelope)):
                requeued.append((entry, entry.envelope))
        waiting = self._waiting_copies([entry for entry, _ in requeued if len(entry.queues) > 1])
        for entry, envelope in requeued:
            keys = [key for key in self._list_keys(entry) if (key, _tag(envelope)) not in waiting]
            self._unacked.requeue(entry.tag, entry.item, *keys)
            self._report("", outcomes.MOVED, 0)

    def _can_move(self, entry: Entry) -> bool:
        return bool(entry.queues) and all(
            self._selection.includes(queue) and not self._obstacle(entry, queue)
            for queue in entry.queues
        )

    def _obstacle(self, entry: Entry, queue: str) -> str:
        return self._selection.obstacle(Candidate(queue, entry.envelope, is_routed=True))

    def _list_keys(self, entry: Entry) -> list[str]:
        priority = priority_of(entry.envelope) if entry.envelope else 0
        return [self._old.list_key(queue, priority) for queue in sorted(entry.queues)]

    def _waiting_copies(self, entries: list[Entry]) -> set[tuple[str, str]]:
        """Return the list and the delivery tag of each copy of these messages that still waits.

        The copies of a message in several queues share one entry, however many were received.
        """
        tags = {_tag(entry.envelope) for entry in entries if entry.envelope}
        return {
            (key, _tag(envelope))
            for key in {key for entry in entries for key in self._list_keys(entry)}
            for envelope in map(decode_list_item, self._items(key.encode()))
            if envelope is not None and _tag(envelope) in tags
        }

    def _complete(self, reservation: Entry, envelope: Envelope) -> None:
        """Send the task of an interrupted move again, if DSS would recognize a duplicate."""
        [queue] = reservation.queues
        if self._force or self._is_deduplicated(reservation, queue):
            outcome = self._send(queue, envelope, reservation.tag)
            if outcome == outcomes.MOVED:
                self._unacked.remove(reservation.tag)
                self._report(queue, outcome, 1)

    def _is_deduplicated(self, reservation: Entry, queue: str) -> bool:
        try:
            settings = self._new._run(self._new.connection.queues[queue].settings)
        except NotFound:
            return True  # The interrupted move has sent nothing.
        window_s = float(settings["dedup_window_ms"]) / 1_000
        return self._unacked.age_s(reservation.tag) + CLOCK_SKEW_S < window_s

    def _report_unacked(self, entry: Entry) -> None:
        if not entry.queues:
            outcome = outcomes.UNROUTABLE if entry.envelope else outcomes.UNREADABLE
            self._report(self._old.channel.unacked_key, outcome, 1)
        for queue in filter(self._selection.includes, entry.queues):
            if entry.is_reservation:
                outcome = self._refusals.get(queue, outcomes.IN_DOUBT)
            elif all(map(self._selection.includes, entry.queues)):
                outcome = outcomes.HELD
            else:
                outcome = outcomes.SHARED
            self._report(queue, self._obstacle(entry, queue) or outcome, 1)

    # --- lists ------------------------------------------------------------------------------

    def _lists(self) -> Iterator[bytes]:
        """Yield the keys of the lists that may be selected queues."""
        old = self._old
        known = self._selection.named | old.bound_queues
        for key in old.keys(old.prefix, "list"):
            name = text_of(key).removeprefix(old.prefix)
            queue = old.without_priority(name)
            if not (self._selection.includes(queue) or name in self._selection.named):
                continue
            ends = (decode_list_item(old.client.lindex(key, end)) for end in (0, -1))
            if known & {name, queue} or any(ends):
                yield key

    def _page(self, key: bytes, start: int) -> list[bytes]:
        """Return a list's items, oldest first, without the `start` oldest ones."""
        return list(reversed(self._old.client.lrange(key, -start - _PAGE_ITEMS, -start - 1)))

    def _items(self, key: bytes) -> Iterator[bytes]:
        for start in range(0, self._old.client.llen(key), _PAGE_ITEMS):
            yield from self._page(key, start)

    def _candidate(self, key: bytes, item: bytes) -> Candidate:
        old, envelope = self._old, decode_list_item(item)
        route = envelope.delivery_info if envelope else {}
        routes = old.routes(route.get("exchange"), route.get("routing_key")) if route else set()
        name = text_of(key).removeprefix(old.prefix)
        # With a `sep` such as ":", a queue's own name can end like the suffix for a priority.
        queue = name if name in routes else old.without_priority(name)
        is_nested = text_of(key).startswith(tuple(old.other_prefixes))
        return Candidate(
            queue, envelope, queue in routes, is_nested and queue not in old.bound_queues
        )

    def _move_list(self, key: bytes) -> None:
        kept = 0
        # The initial length ends the loop even if a sender is faster than the move.
        for _ in range(0, self._old.client.llen(key), _PAGE_ITEMS):
            for item in self._page(key, kept):
                candidate = self._candidate(key, item)
                outcome = self._move_item(key, item, candidate)
                is_gone = outcome in (outcomes.MOVED, outcomes.REVOKED, outcomes.TAKEN)
                kept += not is_gone
                self._report(candidate.queue, outcome, int(is_gone))

    def _move_item(self, key: bytes, item: bytes, candidate: Candidate) -> str:
        queue, envelope = candidate.queue, candidate.envelope
        if envelope is None or not self._selection.includes(queue):
            return ""
        if self._refusals.get(queue) == outcomes.FULL:  # Later tasks must not overtake this one.
            return outcomes.FULL
        if obstacle := self._selection.obstacle(candidate):
            return obstacle
        if self._selection.is_revoked(envelope):
            return outcomes.REVOKED if self._old.client.lrem(key, -1, item) else outcomes.TAKEN
        if (tag := self._unacked.reserve(key, item, queue)) is None:
            return outcomes.TAKEN
        try:
            outcome = self._send(queue, envelope, tag)
        except DssError as error:
            if not isinstance(error, Indeterminate):
                self._unacked.requeue(tag, item, key)
            raise
        if outcome == outcomes.MOVED:
            self._unacked.remove(tag)
        else:
            self._unacked.requeue(tag, item, key)
        return outcome

    def _send(self, queue: str, envelope: Envelope, tag: bytes) -> str:
        """Send a task to DSS, and return its outcome. Raise unless other tasks may succeed."""
        # The two brokers order priorities in opposite directions.
        priority = MESSAGE_PRIORITY_MAX - priority_of(envelope)
        message = prepared(self._new, envelope, priority, dedup_id=text_of(tag))
        try:
            self._new.basic_publish(message, exchange="", routing_key=queue)
        except TooLarge:
            self._refusals[queue] = outcomes.TOO_LARGE
        except Invalid as error:
            self._refusals[queue] = outcomes.refused(error.message)
        except DssError as error:
            if error.code != "queue_full":
                raise
            self._refusals[queue] = outcomes.FULL
        else:
            return outcomes.MOVED
        return self._refusals[queue]


def _tag(envelope: Envelope) -> str:
    return str(envelope.delivery_info["tag"])


def _is_due_later(envelope: Envelope) -> bool:
    """Return True if the task's ETA is certainly in the future."""
    with suppress(KeyError, OverflowError, TypeError, ValueError):
        eta = datetime.fromisoformat(envelope.headers["eta"])
        return eta.tzinfo is not None and eta.timestamp() > time.time() + CLOCK_SKEW_S
    return False
