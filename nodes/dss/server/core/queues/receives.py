"""The receive command, which leases messages by priority and then in FIFO or fair order."""

from bisect import bisect_right
from collections.abc import Iterable, Sequence
from itertools import accumulate, count, repeat
from operator import add
from typing import Final

import msgspec

from dss.base.levels import KEY_CONTROL_LEVEL, PAYLOAD_FILES_LEVEL, PROVISIONAL_LEVEL, QUEUES_LEVEL
from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues import blocks
from dss.server.core.queues.blocks import Lease
from dss.server.core.queues.commands import (
    DeadHeaders,
    Delivered,
    Message,
    OnDisk,
    Receive,
    decode_payload,
)
from dss.server.core.queues.dead_letters import DeadLetters
from dss.server.core.queues.fair_index import FairIndex, Rows
from dss.server.core.queues.index import Span
from dss.server.core.queues.partition import ROW_EFFORT, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import COUNTED, PROVISIONAL, with_dead_headers
from dss.server.core.queues.refunds import WHOLE_QUEUE
from dss.server.core.queues.timers import NEVER_MS

ABANDONED_MAX: Final = 1_000
"""The maximum number of timed-out or cancelled receive commands that a node tracks, in order to
release their messages if they are applied later. An outage adds one such command for each long poll
in progress, and most of them are never applied.
"""

_UNREAD: Final = Message(b"")
_ON_DISK: Final = OnDisk()


def with_payload(delivered: Delivered, payload: bytes) -> Delivered:
    """Complete a leased message whose payload was on disk."""
    assert delivered.on_disk is not None
    message = with_dead_headers(decode_payload(payload), delivered.on_disk.dead_headers)
    return Delivered(
        delivered.sequence, delivered.deliveries, message.body, message.base64, message.headers,
        message.key, delivered.tries, delivered.token, (), delivered.secret, None,
        delivered.lost_leases, delivered.interruptions,
    )  # fmt: skip


class Receives(DeadLetters):
    """Applies receive commands, and tracks those whose result this node no longer waits for."""

    def _receive(self, command: Receive) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        if queue.settings.paused or queue.paused_until_ms or queue.tasks.holds:
            return 200, []
        until_ms = self._log_ms + (command.visibility_ms or queue.settings.visibility_ms)
        secret = command.secret if self.level >= PAYLOAD_FILES_LEVEL else 0
        kind = PROVISIONAL if command.provisional and self.level >= PROVISIONAL_LEVEL else COUNTED
        flow, index, lease = queue.flow, queue.messages, (until_ms, secret, kind)
        wanted = command.max if flow is None else min(command.max, flow.allowance(self._log_ms))
        delivered: list[Delivered] = []
        result = None if self._is_replaying and command.mark not in self._abandoned else delivered
        if not isinstance(index, FairIndex):
            leased = self._lease_in_order(queue, wanted, command.bytes_max, lease, result)
        else:
            if wanted and flow is not None and self.level >= KEY_CONTROL_LEVEL:
                flow.share_rate(command.max, self._log_ms)
            leased = self._lease_fairly(queue, index, wanted, command.bytes_max, lease, result)
        if leased and flow is not None:
            if flow.meter.rate is not None and self.level >= KEY_CONTROL_LEVEL:
                headroom = flow.meter.headroom(flow.bucket, self._log_ms)
                queue.refunds.charge(WHOLE_QUEUE, leased, headroom)
            flow.take(len(leased), self._log_ms)
            self._schedule_refill(queue.name)
        self.effort += len(leased)
        if delivered and command.mark in self._abandoned:
            del self._abandoned[command.mark]
            self._orphaned.append((queue.name, delivered))
        return 200, delivered

    def _lease_in_order(
        self,
        queue: Queue,
        wanted: int,
        bytes_left: int,
        lease: Lease,
        result: list[Delivered] | None,
    ) -> list[int]:
        """Return the sequence numbers of the leased messages, and describe them in `result`."""
        until_ms, secret, kind = lease
        leased: list[int] = []
        while len(leased) < wanted:
            span = self._next_unexpired(queue, wanted - len(leased))
            if span is None:
                break
            sizes = self._sizes(span)
            # The first message is delivered whatever its size.
            fit = max(bisect_right(sizes, bytes_left), 0 if leased else 1)
            if not fit:
                break
            if fit < len(sizes):
                span = span.head(fit)
            queue.messages.lease(span, until_ms, secret, kind)
            leased += self._deliver(queue, span, lease, result)
            bytes_left -= sizes[fit - 1]
        return leased

    def _lease_fairly(
        self,
        queue: Queue,
        index: FairIndex,
        wanted: int,
        bytes_left: int,
        lease: Lease,
        result: list[Delivered] | None,
    ) -> list[int]:
        refunds = queue.refunds if self.level >= KEY_CONTROL_LEVEL else None
        leased: list[int] = []
        while len(leased) < wanted and (key := index.fair.next_key()) is not None:
            # Check each message only if it may be too large, or its TTL timer may be overdue.
            fit = min(wanted - len(leased), bytes_left // index.largest)
            if fit < 1 or (self._timers.log.bound_ms() or NEVER_MS) <= self._log_ms:
                fit, record = 1, index[key.next_sequence]
                if 0 < record.expires_ms <= self._log_ms:
                    if self._expire_early(queue, record.sequence):
                        continue
                    break
                if leased and record.size + record.metadata_size > bytes_left:
                    break
            rows = index.lease_next(fit, lease, self._log_ms, refunds)
            leased += self._deliver(queue, rows, lease, result)
            if len(leased) < wanted:
                bytes_left -= sum(rows.values(blocks.SIZE)) + sum(rows.values(blocks.METADATA_SIZE))
        self.effort += ROW_EFFORT * len(leased)
        return leased

    def _next_unexpired(self, queue: Queue, limit: int) -> Span | None:
        """Return up to `limit` adjacent messages that are next in delivery order, or None.

        Along the way, expire the messages whose TTL has passed but whose timer has not fired yet.
        From PAYLOAD_FILES_LEVEL, return None once this log entry has expired DUE_ITEMS_MAX of them.
        """
        while (span := queue.messages.next_ready(limit)) is not None:
            if not span.has(blocks.EXPIRES):
                return span
            expired = [0 < due_ms <= self._log_ms for due_ms in span.values(blocks.DUE)]
            if not expired[0]:
                return span.head(expired.index(True)) if True in expired else span
            if not self._expire_early(queue, span.values(blocks.SEQUENCE)[0]):
                break
        return None

    def _expire_early(self, queue: Queue, sequence: int) -> bool:
        """Expire a message ahead of its timer. Return False if the entry has reached its limit."""
        if self._expired_early >= DUE_ITEMS_MAX and self.level >= PAYLOAD_FILES_LEVEL:
            self._became_ready[queue.name] = None  # A waiting consumer must try again.
            return False
        self._expired_early += 1
        self.effort += ROW_EFFORT
        self._expire_message(queue, queue.messages[sequence])
        return True

    def _sizes(self, span: Span) -> list[int]:
        """Return the running total of the bytes that the messages count towards `bytes_max`.

        A message's body, key and headers count. Below feature level 3, only its body counts.
        """
        sizes: Iterable[int] = span.values(blocks.SIZE)
        if self.level >= QUEUES_LEVEL and span.has(blocks.METADATA_SIZE):
            sizes = map(add, sizes, span.values(blocks.METADATA_SIZE), strict=False)
        return list(accumulate(sizes))

    def _deliver(
        self, queue: Queue, span: Span | Rows, lease: Lease, result: list[Delivered] | None
    ) -> Sequence[int]:
        """Count newly leased messages, give them fencing tokens, and describe them in `result`."""
        _, secret, kind = lease
        sequences, attempts = span.values(blocks.SEQUENCE), span.values(blocks.TRIES)
        deliveries = span.deliveries(attempts)
        if queue.unique_ids.sequences:
            queue.unique_ids.free(sequences)
        queue.counters.received += len(sequences)
        queue.counters.redelivered += len(deliveries) - deliveries.count(1)
        tokens: Iterable[int] = repeat(0)
        if self.level >= QUEUES_LEVEL:
            tokens = count(self._token + 1)
            self._token += len(sequences)
        if result is None:
            return sequences
        messages = [_UNREAD] * len(sequences)
        if self.attaches_payloads:
            payloads = self.payloads.get(sequences)
            messages = [_UNREAD if each is None else decode_payload(each) for each in payloads]
        history: Iterable[tuple[int | None, int]] = repeat((None, 0))
        if kind == PROVISIONAL:
            losses = span.values(blocks.LOST_LEASES)
            history = zip(losses, span.values(blocks.INTERRUPTIONS), strict=True)
        rows = zip(sequences, deliveries, messages, attempts, tokens, history, strict=False)
        delivered = [
            Delivered(
                sequence, number, message.body, message.base64, message.headers, message.key, tries,
                token, (), secret, _ON_DISK if message is _UNREAD else None, lost, interruptions,
            )
            for sequence, number, message, tries, token, (lost, interruptions) in rows
        ]  # fmt: skip
        if span.has(blocks.FAILURE):
            for at, failure_id in enumerate(span.values(blocks.FAILURE)):
                if failure_id:
                    headers = queue.messages.failures[failure_id].headers
                    delivered[at] = _with_headers(delivered[at], messages[at], headers)
        result += delivered
        return sequences

    def abandon_receive(self, mark: int) -> None:
        """Record that this node no longer waits for the receive command whose id is `mark`.

        The command may still be applied. `take_orphaned` then returns the messages that it leased,
        so that they can be released.
        """
        self._abandoned[mark] = None
        if len(self._abandoned) > ABANDONED_MAX:
            del self._abandoned[next(iter(self._abandoned))]

    def take_orphaned(self) -> list[tuple[str, list[Delivered]]]:
        """Return and clear the messages that were leased after their caller had stopped waiting.

        Each item is (queue, messages). The caller should release them.
        """
        orphaned, self._orphaned = self._orphaned, []
        return orphaned


def _with_headers(delivered: Delivered, message: Message, headers: DeadHeaders | None) -> Delivered:
    if delivered.on_disk is not None:
        return msgspec.structs.replace(delivered, on_disk=OnDisk(headers))
    return msgspec.structs.replace(delivered, headers=with_dead_headers(message, headers).headers)
