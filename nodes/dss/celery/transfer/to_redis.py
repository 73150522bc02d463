"""Moves tasks from DSS to Redis.

A task is first recorded in Redis, where no worker sees it. It is then withdrawn from DSS, which
fails if a worker has received it meanwhile, and only then does it enter its list.
"""

from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from itertools import islice
from typing import Any, Final

import redis
from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE, worker_direct
from kombu.utils import json

from dss.base.errors import Conflict, DssError, Indeterminate, NotFound
from dss.base.limits import MESSAGE_PRIORITY_MAX
from dss.base.task_formats import NOTICE_HEADER, rerun_time_s
from dss.celery.envelope import Envelope, decode, early_eta
from dss.celery.transfer import outcomes
from dss.celery.transfer.redis_broker import RedisBroker
from dss.celery.transfer.selection import Candidate, Selection, prepared
from dss.celery.transfer.transit import Record, Transit
from dss.celery.waiters import MOVED_KEY, MOVED_S
from dss.client.cache import large_values
from dss.client.queues.messages import DeadLetter, PeekedMessage, dead_letter_of, peeked_of
from dss.client.queues.queue import requests_of

_PAGE_ITEMS: Final = 50
_ARRIVALS_MAX: Final = 1_000
"""How many messages are read beyond a queue's initial length, so that no sender prolongs a pass."""
_ETA_TOLERANCE: Final = timedelta(seconds=10)
"""A delay that ends at most this long after the ETA is the ETA's own, as measured a moment ago."""


class ToRedis:
    """One move from the channel of a DSS broker to a Redis broker."""

    def __init__(
        self, old: Any, new: RedisBroker, selection: Selection, report: outcomes.Report, force: bool
    ) -> None:
        self._run = old._run
        self._old = old.connection
        self._new = new
        self._selection = selection
        self._report = report
        self._force = force
        self._transit = Transit(new, self._old._prefix)
        self._refusals: dict[str, str] = {}
        """For each queue, the outcome of the tasks that Redis has refused."""

    def consumers(self) -> dict[str, int]:
        """Return the number of consumers of each selected queue."""
        counts = self._run(self._old.bindings._queues)
        return {queue: count for queue, count in counts.items() if self._selection.includes(queue)}

    def has_consumers(self) -> bool:
        """Return True if a process consumes one of the application's queues."""
        return any(count for queue, count in self.consumers().items() if not self._is_nested(queue))

    def move(self, *, has_default_priority: bool) -> None:
        """Move each task that can move."""
        with suppress(DssError):  # A caller must not take the withdrawal of its task for a purge.
            self._old.dss.cache.set(self._old._prefix + MOVED_KEY, True, ttl=MOVED_S)
        for record in self._transit.records():
            if self._selection.includes(record.queue):
                self._complete(record)
        for queue in self.consumers():
            with suppress(NotFound):  # A temporary queue has expired.
                self._move_queue(queue, has_default_priority)

    def report_remainder(self) -> None:
        """Report each message that DSS still holds, or that is still in transit."""
        for queue in self.consumers():
            with suppress(NotFound):
                for message in self._messages(queue):
                    obstacle = self._obstacle(message, self._candidate(queue, message))
                    self._report(queue, obstacle or self._refusals.get(queue, outcomes.ARRIVED), 1)
                if count := self._stats(queue)["dead"]:
                    self._report(queue, self._outcome_of_dead_letters(queue), count)
        for record in self._transit.records():
            if self._selection.includes(record.queue):
                self._report(record.queue, outcomes.IN_DOUBT, 1)

    # --- reading ----------------------------------------------------------------------------

    def _stats(self, queue: str) -> dict[str, Any]:
        return dict(self._run(self._old.queues[queue].stats))

    def _messages(self, queue: str) -> Iterator[PeekedMessage]:
        stats = self._stats(queue)
        length = sum(stats[state] for state in ("ready", "leased", "delayed", "behind"))
        return islice(self._peek(queue), length + _ARRIVALS_MAX)

    def _peek(self, queue: str) -> Iterator[PeekedMessage]:
        # Without a cursor, a peek omits unavailable partitions, and the queue could look empty.
        request: dict[str, Any] = {"limit": _PAGE_ITEMS, "cursor": "0-0"}
        while request["cursor"] is not None:
            page = self._run(requests_of(self._old.queues[queue]).call, "peek", request)
            request["cursor"] = page.get("next")
            yield from map(peeked_of, page["items"])

    def _is_nested(self, queue: str) -> bool:
        """Return True for a name such as `eu/celery`, which the namespace `shop/eu` has too."""
        return "/" in queue and queue not in self._selection.named

    def _outcome_of_dead_letters(self, queue: str) -> str:
        page = self._run(requests_of(self._old.queues[queue]).call, "dead.list", {"limit": 1})
        for letter in map(dead_letter_of, page["items"]):
            obstacle = self._selection.obstacle(self._candidate(queue, letter))
            if obstacle and not outcomes.is_unfinished(obstacle):
                return obstacle
        return outcomes.DEAD

    def _candidate(self, queue: str, message: PeekedMessage | DeadLetter) -> Candidate:
        envelope = self._decode(message)
        is_routed = envelope is not None and (
            queue in self._selection.named or self._is_routed(queue, envelope)
        )
        return Candidate(queue, envelope, is_routed, self._is_nested(queue))

    def _is_routed(self, queue: str, envelope: Envelope) -> bool:
        exchange = str(envelope.delivery_info.get("exchange") or "")
        routing_key = str(envelope.delivery_info.get("routing_key") or "")
        if not exchange:
            return routing_key == queue
        if exchange == WORKER_DIRECT_EXCHANGE.name:
            return bool(worker_direct(routing_key).name == queue)
        bindings = self._run(self._old.bindings.all_of, exchange)
        return any(binding.queue == queue and binding.matches(routing_key) for binding in bindings)

    def _decode(self, message: PeekedMessage | DeadLetter) -> Envelope | None:
        data = message.data
        if large_values.is_reference(data):
            data = self._run(self._old._large.load, message) or b""
        with suppress(ValueError):
            return decode(data)
        return None

    def _obstacle(self, message: PeekedMessage, candidate: Candidate) -> str:
        obstacle = self._selection.obstacle(candidate)
        if obstacle == outcomes.UNREADABLE and NOTICE_HEADER in message.headers:
            return outcomes.CANCELLED
        return obstacle or (outcomes.LEASED if message.state == "leased" else "")

    # --- moving -----------------------------------------------------------------------------

    def _move_queue(self, queue: str, has_default_priority: bool) -> None:
        """Move the tasks that have a priority, and then those with 0.

        The brokers order priorities in opposite directions, but 0 also stands for no priority. Such
        a task must go to Redis's main list, or every new task would overtake it. Priority 9 is no
        sign that the application uses priorities, because a move to DSS assigns it.
        """
        acked = self._stats(queue)["acked"]
        uses_priorities = has_default_priority
        for message in self._messages(queue):
            if message.priority:
                uses_priorities |= message.priority < MESSAGE_PRIORITY_MAX
                self._move_message(queue, message, MESSAGE_PRIORITY_MAX - message.priority, acked)
        for message in self._messages(queue):
            if not message.priority:
                priority = MESSAGE_PRIORITY_MAX if uses_priorities else 0
                self._move_message(queue, message, priority, acked)

    def _move_message(self, queue: str, message: PeekedMessage, priority: int, acked: int) -> None:
        if queue in self._refusals:  # Later tasks must not overtake the refused one.
            return
        candidate = self._candidate(queue, message)
        envelope = candidate.envelope
        if envelope is None or self._obstacle(message, candidate):
            outcome = ""
        elif self._is_revoked(envelope, message):
            outcome = self._withdraw(queue, message.id) or outcomes.REVOKED
        else:
            _set_eta(envelope, message)
            outcome = self._transfer(self._record(queue, message.id, envelope, priority, acked))
        if outcome in (outcomes.MOVED, outcomes.REVOKED):
            self._run(self._old._large.discard, message.data)
        is_gone = outcome in (outcomes.MOVED, outcomes.REVOKED, outcomes.TAKEN)
        self._report(queue, outcome, int(is_gone))

    def _is_revoked(self, envelope: Envelope, message: PeekedMessage) -> bool:
        revoked = self._run(self._old.revocations._look_up, [envelope.task_id], True)
        # A revocation does not apply to a later rerun.
        rerun_s = rerun_time_s(message.headers) or 0.0
        is_stored = any(revoked_s > rerun_s for revoked_s in revoked.values())
        return is_stored or self._selection.is_revoked(envelope)

    def _record(
        self, queue: str, message_id: str, envelope: Envelope, priority: int, acked: int
    ) -> Record:
        channel = self._new.channel
        message = prepared(channel, envelope, priority)
        channel._inplace_augment_message(message, "", queue)
        list_key = self._new.list_key(queue, priority)
        return Record(queue, message_id, list_key, json.dumps(message), acked)

    def _complete(self, record: Record) -> None:
        """Finish the transfer that an interrupted move has begun."""
        self._transit.add(record)
        outcome = self._finish(record, is_inherited=True)
        self._report(record.queue, outcome, int(outcome == outcomes.MOVED))

    def _transfer(self, record: Record) -> str:
        try:
            is_new = self._transit.add(record)
        except redis.ResponseError as error:
            is_full = "maxmemory" in str(error)
            self._refusals[record.queue] = (
                outcomes.FULL if is_full else outcomes.refused(str(error))
            )
            return ""
        return self._finish(record, is_inherited=not is_new)

    def _finish(self, record: Record, *, is_inherited: bool) -> str:
        try:
            obstacle = self._withdraw(record.queue, record.message_id)
        except DssError as error:
            if not (is_inherited or isinstance(error, Indeterminate)):
                self._transit.discard(record)
            raise
        if obstacle == outcomes.TAKEN and is_inherited:
            # Either an earlier move has withdrawn the task, or a worker has run it since.
            if not self._force and self._has_acknowledged_since(record):
                return outcomes.IN_DOUBT
        elif obstacle:
            self._transit.discard(record)
            return obstacle
        return outcomes.MOVED if self._transit.deliver(record) else outcomes.TAKEN

    def _has_acknowledged_since(self, record: Record) -> bool:
        with suppress(NotFound):
            return bool(self._stats(record.queue)["acked"] != record.acked)
        return True

    def _withdraw(self, queue: str, message_id: str) -> str:
        """Delete a message from DSS. Return "", or the outcome if another process was faster."""
        try:
            self._run(self._old.queues[queue].withdraw, message_id)
        except NotFound:
            return outcomes.TAKEN
        except Conflict as error:
            if error.code != "leased":
                raise
            return outcomes.LEASED
        return ""


def _set_eta(envelope: Envelope, message: PeekedMessage) -> None:
    """Make a task's ETA agree with the delay of its message, which Redis does not have."""
    if early_eta(envelope) is not None and message.state == "ready":  # after `dss queue run-now`
        envelope.headers["eta"] = None
    elif message.state == "delayed":
        due = datetime.now(UTC) + timedelta(seconds=message.due or 0)
        with suppress(KeyError, TypeError, ValueError):
            if datetime.fromisoformat(envelope.headers["eta"]) > due - _ETA_TOLERANCE:
                return
        envelope.headers["eta"] = due.isoformat()  # The task has snoozed, or waits for a retry.
