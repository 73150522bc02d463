"""Keeps a consumer's messages leased for as long as it works on them.

Leases are short, and one request extends them all. A job can therefore take hours, while the
messages of a process that dies are redelivered within seconds.
"""

import asyncio
import logging
import math
from _thread import RLock  # unlike that of `threading`, gevent does not replace it
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, Final
from weakref import WeakKeyDictionary

from dss.base.errors import DssError, Indeterminate, Invalid
from dss.base.limits import VISIBILITY_MS_MAX
from dss.base.tasks import PeriodicTimer
from dss.client.checks import Duration, check_seconds, seconds_of
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, Closed
from dss.client.queues.batches import Result
from dss.client.queues.messages import Message
from dss.client.queues.requests import Ending, QueueRequests, StoredResult
from dss.client.queues.task_logs import label_of, log_task
from dss.client.transport.base import Response

LEASE_S: Final = 15.0
"""The default length of a message's lease (its visibility timeout), which is how soon a dead
process's messages are redelivered. An event loop that is blocked for more than two thirds of this
time may lose its leases.
"""
LEASE_S_MIN: Final = 1.0
"""The shortest message lease. A shorter one could expire during an ordinary network delay."""
ROUNDS: Final = 3
"""How many times a message's lease is extended per lease duration, so that the lease survives one
lost extension. The client also treats a lease as expired one extension interval early, because the
lease started at the node before the message arrived.
"""
OUTAGE_S: Final = 1.0
"""The delay between attempts while no queue node is available."""
OUTAGE_WARNING_S: Final = 10.0
"""The interval between the warnings about an outage, however many calls wait for its end."""
LATE_SHARE: Final = 0.05
"""A timer that is late by this share of a lease shows that a task has frozen the process."""
CATCH_UP_S: Final = 1.0
"""How long a start waits for an extension, so that one queue's outage does not stop the others."""
FRESH_S: Final = 0.1
"""For how long after it was leased a task may start without a check for a cancellation."""
EXPIRED_MAX: Final = 50_000
"""How many started messages with an expired lease are remembered, for their late outcomes."""

_OUTAGE: Final = (Indeterminate, *RETRYABLE)
"""The errors that mean that the queue nodes are temporarily unavailable or overloaded."""


_receipt_of: Final = attrgetter("receipt")
_log = logging.getLogger("dss.client")
_next_warning_s: Final = WeakKeyDictionary[asyncio.AbstractEventLoop, float]()
"""When an outage is logged again, by the event loop to which a client belongs."""


def lease_seconds(lease: Duration | None) -> float:
    """Validate the `lease` option and return it in seconds. None selects the default, LEASE_S."""
    if lease is None:
        return LEASE_S
    lease = seconds_of("lease", lease)
    if not 1_000 * LEASE_S_MIN <= check_seconds("lease", lease) <= VISIBILITY_MS_MAX:
        raise Invalid(f"lease is {LEASE_S_MIN:g} to {VISIBILITY_MS_MAX // 1_000} s, not {lease:g}")
    return lease


async def retry_during_outage[T](queue: str, call: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `call`, retrying for as long as the queue's nodes are unavailable.

    A send to a full queue is not retried. The caller may be that queue's consumer, and the queue
    would never drain while its consumer waits here.
    """
    while True:
        try:
            return await call()
        except _OUTAGE as error:
            if is_full(error):
                raise
            await _wait_out(queue, error)


def is_full(error: BaseException | None) -> bool:
    """Return True if a send was refused for lack of capacity."""
    return isinstance(error, DssError) and error.code in (
        "queue_full",
        "dedup_full",
        "results_full",
    )


async def _wait_out(queue: str, outage: DssError) -> None:
    loop = asyncio.get_running_loop()
    if clock_s() >= _next_warning_s.get(loop, -math.inf):
        _next_warning_s[loop] = clock_s() + OUTAGE_WARNING_S
        _log.warning("queue %r: waiting for its nodes: %s", queue, outage)
    await asyncio.sleep(OUTAGE_S)


class Leases:
    """Extends the leases of received messages, from `start` until `end`.

    Args:
        queue: the queue that the messages come from.
        seconds: the length of a lease; default: LEASE_S.
        provisional: False if the consumer does not call `record_start`.
    """

    def __init__(
        self, queue: QueueRequests, seconds: float | None = None, *, provisional: bool = True
    ) -> None:
        self.seconds = seconds or LEASE_S
        self.queue = queue
        self.unstarted: set[str] = set()
        """The receipts of the messages that have not started. Settling one refunds its token."""
        self.usual_ending: Ending | None = None
        """The outcome that an ack states, unless `end_as` has set another for its message."""
        self._endings: dict[str, Ending] = {}
        self._results: dict[str, StoredResult] = {}
        self._expired: dict[str, Message] = {}
        """The started messages whose lease has expired. The nodes may still accept an outcome."""
        self.runs_tasks = False
        """True if a message must not start after its cancellation. See `is_fresh`."""
        self._fresh_s: dict[str, float] = {}
        self.start_mutex = RLock()
        """Keeps other threads from starting a message while it is being released."""
        self.throttled: set[str] = set()
        """The receipts of the messages that pass through a framework's own rate limit."""
        self._fresh_until_s = math.inf
        """Until this time, all leases would survive a stall of two thirds of their length."""
        self._reports_starts = provisional
        self._held: dict[str, Message] = {}
        self._safe_s = self.seconds * (1 - 1 / ROUNDS)
        self._until_s: dict[str, float] = {}
        """Maps each message's receipt to the time until which its lease is certainly valid."""
        self._settling: dict[str, Callable[[Message], Awaitable[Any]]] = {}
        """Maps a message's receipt to its ack, nack or reject that the node has not confirmed."""
        # A timer drives the extensions, so that no task is left pending if the event loop closes
        # while leases outlast `end`.
        self._timer = PeriodicTimer(self._on_timer, self._next_extension_s)
        self._due_s = 0.0
        self._stalls = 0
        """How many times the lease extension timer fired a whole interval late, which shows that
        the process had stalled.
        """
        self._freezes = 0
        """The same count for a timer that was late by LATE_SHARE of a lease."""
        self._needs_extension = False
        """True if the extension in flight, if any, must be followed by another."""
        self._extending: asyncio.Task[Any] | None = None
        self._catching_up: asyncio.Task[None] | None = None
        self._ended = False

    def __contains__(self, message: Message) -> bool:
        return message.receipt in self._held

    def start(self) -> None:
        """Start extending the leases of received messages."""
        self._timer.start()

    def _next_extension_s(self) -> float:
        interval_s = self.seconds / ROUNDS
        self._due_s = clock_s() + interval_s
        return interval_s

    async def end(self, running: Collection[str] = ()) -> None:
        """Shut down, and requeue the messages that the consumer has not finished.

        An ack, nack or reject that no node has confirmed yet is sent once more.

        Args:
            running: receipts of messages that are still being processed. These messages are not
                requeued. They stay leased until they are acked, nacked or rejected, or the client
                is closed.
        """
        self._ended = True
        if not running:
            self._timer.stop()
            if self._extending is not None:
                self._extending.cancel()
                await asyncio.wait([self._extending])
        held = self._held
        late = [(held[receipt], call(held[receipt])) for receipt, call in self._settling.items()]
        rest = [
            one for one in held.values() if not (self.is_settling(one) or one.receipt in running)
        ]
        await asyncio.gather(self.release(*rest), *[self._settled(*each) for each in late])

    async def receive(self, max: int, wait: Duration | None) -> list[Message]:
        """Receive messages and keep them leased. If `wait` is None, retry while nodes are down."""
        call = partial(self._receive, max, wait)
        stalls, freezes = self._stalls, self._freezes
        messages = await (retry_during_outage(self.queue.name, call) if wait is None else call())
        # If the process stalled, the response may have waited for longer than the lease.
        until_s = clock_s() + self._safe_s if stalls == self._stalls else 0.0
        held, untils_s = self._held, self._until_s
        if messages and not held:
            self._fresh_until_s = clock_s() + self.seconds / ROUNDS
        if self._reports_starts:
            receipts = [message.receipt for message in messages]
            self.unstarted.update(receipts)
            if self.runs_tasks:
                fresh_s = self.queue.leased_after_s + FRESH_S
                self._fresh_s.update(dict.fromkeys(receipts, fresh_s))
        for message in messages:
            receipt = message.receipt
            held[receipt], untils_s[receipt] = message, until_s
        if messages and (freezes != self._freezes or self._is_timer_late()):
            # The response may have waited during a freeze, and a second one would end its leases.
            self._fresh_until_s, self._needs_extension = 0.0, True
            self.catch_up()
        return messages

    def _is_timer_late(self) -> bool:
        return self._timer.is_running and clock_s() > self._due_s + LATE_SHARE * self.seconds

    async def _receive(self, max: int, wait: Duration | None) -> list[Message]:
        args = {"max": max, "provisional": True} if self._reports_starts else {"max": max}
        return await self.queue.receive(args, wait, self.seconds)

    @property
    def in_progress(self) -> int:
        """The number of leased messages."""
        return len(self._held)

    def count_active(self, running: set[str]) -> int:
        """Count the messages without an outcome, and those in `running` whose lease has ended."""
        return self.in_progress - len(self._settling) + len(running.difference(self._held))

    def unsettled(self, receipts: Iterable[str]) -> list[Message]:
        """Return the messages with these receipts that are leased, and have no outcome yet."""
        held, settling = self._held, self._settling
        return [held[one] for one in receipts if one in held and one not in settling]

    def is_fresh(self, message: Message, now_s: float) -> bool:
        """Return True if the message was certainly leased or checked within the last FRESH_S."""
        return now_s < self._fresh_s.get(message.receipt, 0.0)

    async def check_cancellations(self, messages: Iterable[Message]) -> None:
        """Drop those unstarted messages that have been cancelled, and make the others fresh."""
        if not (unstarted := self.unsettled(message.receipt for message in messages)):
            return
        fresh_s = clock_s() + FRESH_S
        visibility_ms = round(1_000 * self.seconds)
        request = self.queue.settle(
            "extend", unstarted, check=False, visibility_ms=visibility_ms, check_cancelled=True
        )
        refused = await self._await_extension(request)
        for message in unstarted:
            if message in self and message.receipt not in refused:
                self._fresh_s[message.receipt] = fresh_s

    async def record_start(
        self,
        messages: Sequence[Message],
        *,
        before_start: bool = False,
        at_most_once: bool = False,
        final_delivery: bool = False,
        draining: bool = False,
    ) -> dict[str, DssError]:
        """Make provisional leases count as attempts. During an outage, keep retrying.

        Args:
            before_start: True if the work waits for this call. The partition then ends a message
                that has been cancelled, and this call drops it.
            at_most_once: make the message a dead letter if its lease expires.

        Returns:
            The errors of the starts that the nodes have refused, by receipt.
        """
        extend = partial(
            self.queue.settle, "extend", check=False, visibility_ms=round(1_000 * self.seconds),
            started=True, before_start=before_start, at_most_once=at_most_once,
            final_delivery=final_delivery, draining=draining,
        )  # fmt: skip
        receipts = [one.receipt for one in messages]
        errors: dict[str, DssError] = {}
        while messages := self.unsettled(receipts):
            refused = await self._await_extension(extend(messages))
            receipts = [one for one in refused if isinstance(refused[one], _OUTAGE)]
            errors |= {one: error for one, error in refused.items() if one not in receipts}
            if receipts:
                await asyncio.sleep(OUTAGE_S)
        return errors

    def attempt_start(self, message: Message) -> asyncio.Future[Response]:
        """Queue the first attempt of `record_start`. If it fails, call that method."""
        args = {"receipts": [message.receipt], "visibility_ms": round(1_000 * self.seconds)}
        return self.queue.attempt("extend", args | {"started": True})

    async def record_draining(self) -> None:
        """Record that an expiry of the running messages' leases is due to a shutdown."""
        await self.record_start(self.unsettled(self._held.keys() - self.unstarted), draining=True)

    def is_extension_due(self, now_s: float) -> bool:
        """Return True if a message that blocks the process now could make leases expire."""
        return now_s >= self._fresh_until_s and bool(self._held) and not self._ended

    def catch_up(self) -> asyncio.Task[None]:
        """Extend all leases. Return a task that ends with the response, or after CATCH_UP_S."""
        if self._extending is None or self._extending.done():
            self._extending = asyncio.create_task(self._extend_until_idle(), name="dss-leases")
        if self._catching_up is None or self._catching_up.done():
            self._catching_up = asyncio.create_task(self._catch_up(self._extending, clock_s()))
        return self._catching_up

    async def _catch_up(self, extending: asyncio.Task[Any], began_s: float) -> None:
        interval_s = self.seconds / ROUNDS
        await asyncio.wait([extending], timeout=min(CATCH_UP_S, interval_s / 2))
        self._fresh_until_s = began_s + interval_s

    def valid_until_s(self, message: Message) -> float:
        """Return the time on `clock_s` before which the message's lease cannot expire."""
        return self._until_s.get(message.receipt, 0.0)

    def is_certainly_leased(self, message: Message, now_s: float) -> bool:
        """Return True if the message's lease cannot have expired by `now_s`. Send no request."""
        return now_s < self._until_s.get(message.receipt, 0.0)

    async def is_leased(self, message: Message) -> bool:
        """Return True if the message's lease is still valid. If in doubt, try to extend it first.

        Call this before processing the message.

        Raises:
            DssError: the queue was deleted, or its nodes refuse this client.
        """
        while message.receipt in self._held:
            if self.is_certainly_leased(message, clock_s()):
                return True
            # this process was stalled, or the nodes were unavailable
            refused = await self._extend()
            error = refused.get(message.receipt)
            if error is not None:
                if not isinstance(error, _OUTAGE):
                    raise error
                await asyncio.sleep(OUTAGE_S)
        return False

    def drop(self, *messages: Message) -> None:
        """Stop extending the leases of messages that were acked, nacked, rejected or requeued."""
        for message in messages:
            receipt = message.receipt
            if self._held.pop(receipt, None) is not None:
                del self._until_s[receipt]
                self.unstarted.discard(receipt)
                self.throttled.discard(receipt)
                self._settling.pop(receipt, None)
                if self._fresh_s:
                    self._fresh_s.pop(receipt, None)
            elif self._expired:
                self._expired.pop(receipt, None)
            if self._endings:
                self._endings.pop(receipt, None)
            if self._results:
                self._results.pop(receipt, None)

    def take_unstarted(self, is_selected: Callable[[Message], bool]) -> list[Message]:
        """Drop and return some of the messages that have not started. They cannot start later."""
        with self.start_mutex:
            taken = list(filter(is_selected, self.unsettled(self.unstarted.copy())))
            self.drop(*taken)
        return taken

    def release(self, *messages: Message) -> Coroutine[Any, Any, None]:
        """Drop messages now, and return the request that requeues them without using an attempt."""
        unstarted = [one for one in messages if one.receipt in self.unstarted]
        started = [one for one in messages if one in self and one.receipt not in self.unstarted]
        self.drop(*messages)
        return self._release(unstarted, started)

    async def _release(self, unstarted: list[Message], started: list[Message]) -> None:
        refused: dict[str, DssError] = {}
        if unstarted:
            refused |= _refused(await self.queue.release(*unstarted, unstarted=True, check=False))
        if started:
            refused |= _refused(await self.queue.release(*started, check=False))
        if refused:
            first = next(one for one in unstarted + started if one.receipt in refused)
            log_task(
                _log, logging.WARNING, label_of(self.queue.name, first),
                "%s of queue %r%s will be redelivered in %g s, because the release has failed: %s",
                self.queue.name, _and_others(len(refused)), self.seconds, refused[first.receipt],
            )  # fmt: skip

    async def settle(
        self, settle: Callable[..., Awaitable[Any]], message: Message, **more: Any
    ) -> None:
        """Ack, nack or reject a message. During an outage, keep it leased and keep retrying.

        If this call is cancelled, `Leases.end` retries the request once more at shutdown.

        A reject, or an ack with an outcome, is sent even if the lease has expired since the start.
        """
        receipt = message.receipt
        if receipt in self.unstarted and settle != self.queue.nack:
            more["unstarted"] = True
        if receipt in self._results and settle in (self.queue.ack, self.queue.reject):
            more["results"] = [self._results[receipt]]
        call = partial(settle, **more)
        if receipt in self._held:
            self._settling[receipt] = call
        elif not (receipt in self._expired and self._states_outcome(settle, receipt, more)):
            self.drop(message)
            return
        await self._settled(message, retry_during_outage(self.queue.name, partial(call, message)))

    def _states_outcome(self, settle: object, receipt: str, more: dict[str, Any]) -> bool:
        if settle == self.ack:
            return self._endings.get(receipt, self.usual_ending) is not None
        return settle == self.queue.reject or more.get("ending") is not None

    def end_as(self, message: Message, ending: Ending) -> None:
        """Set the outcome that the message's ack will state. Call it on the event loop."""
        if message.receipt in self._held or message.receipt in self._expired:
            self._endings[message.receipt] = ending

    def set_result(self, message: Message, result: StoredResult) -> None:
        """Set the result that the message's ack or reject will store. Call it on the event loop."""
        if message.receipt in self._held or message.receipt in self._expired:
            self._results[message.receipt] = result

    def ack(self, message: Message, **more: Any) -> Awaitable[list[Result]]:
        """Acknowledge one message with its outcome and result. Pass this method to `settle`."""
        ending = self._endings.get(message.receipt, self.usual_ending)
        return self.queue.ack(message, ending=ending, results=self._results_of([message]), **more)

    def _results_of(self, messages: Iterable[Message]) -> list[StoredResult | None]:
        return [self._results.get(one.receipt) for one in messages]

    def mark_processed(self, messages: Iterable[Message]) -> None:
        """Record that messages wait for their ack, so that `end` does not requeue them."""
        receipts = [one.receipt for one in messages if one.receipt in self._held]
        self._settling.update(dict.fromkeys(receipts, self.ack))

    def attempt_ack(self, messages: Sequence[Message]) -> asyncio.Future[Response] | None:
        """Queue the first attempt of `acknowledge`, or return None if the acks are unusual."""
        receipts = [one.receipt for one in messages]
        if self.usual_ending is None or any(
            one in self._endings or one not in self._held for one in receipts
        ):
            return None
        self.mark_processed(messages)
        settlements = [(one, self._results.get(one)) for one in receipts]
        return self.queue.attempt_ack(settlements, self.usual_ending)

    async def acknowledge(self, messages: Sequence[Message]) -> None:
        """Acknowledge messages in one request, and retry those that fail during an outage."""
        # Threads finish in any order, but a node deletes consecutive messages in one step.
        messages = sorted(messages, key=_receipt_of)
        while True:
            held = {one.receipt: one for one in messages if one.receipt in self._held}
            self._settling.update(dict.fromkeys(held, self.ack))
            if self._expired:
                held |= self._late_acks(messages)
            if not held:
                return
            if self._endings or self._results:
                results = await self._ack_by_ending(held.values())
            else:
                results = await self.queue.ack(
                    *held.values(), check=False, ending=self.usual_ending
                )
            self.drop(*[result.item for result in results if result.error is None])
            outage = None
            for result in results:
                if result.error is None:
                    continue
                if isinstance(result.error, _OUTAGE):
                    outage = result.error
                else:
                    self._on_refusal(result.item, result.error)
            if outage is None:
                return
            await _wait_out(self.queue.name, outage)

    def _late_acks(self, messages: Sequence[Message]) -> dict[str, Message]:
        """Return the expired messages whose ack states an outcome, and drop the other ones."""
        expired = [one for one in messages if one.receipt in self._expired]
        self.drop(*[one for one in expired if not self._states_outcome(self.ack, one.receipt, {})])
        return {one.receipt: one for one in expired if one.receipt in self._expired}

    async def _ack_by_ending(self, messages: Iterable[Message]) -> list[Result]:
        """Send one request for each distinct outcome."""
        groups: dict[Ending | None, list[Message]] = {}
        for message in messages:
            ending = self._endings.get(message.receipt, self.usual_ending)
            groups.setdefault(ending, []).append(message)
        acks = [
            self.queue.ack(*group, check=False, ending=ending, results=self._results_of(group))
            for ending, group in groups.items()
        ]
        if len(acks) == 1:  # A task would delay the request by one event-loop iteration.
            return await acks[0]
        return [result for results in await asyncio.gather(*acks) for result in results]

    def is_settling(self, message: Message) -> bool:
        """Return True if the node has yet to confirm the message's ack, nack or reject."""
        return message.receipt in self._settling

    async def _settled(self, message: Message, response: Awaitable[Any]) -> None:
        try:
            await response
        except DssError as error:
            self._on_refusal(message, error)
        else:
            self.drop(message)

    def _on_refusal(self, message: Message, error: DssError) -> None:
        if _is_stale(error):
            self._warn_if_expired([message])
            self.drop(message)
            return
        queue, text = self.queue.name, "%s of queue %r will be redelivered: %s"
        log_task(_log, logging.ERROR, label_of(queue, message), text, queue, error)
        self.drop(message)

    def _on_stale(self, messages: Sequence[Message]) -> None:
        """Stop extending leases that have ended. Keep what a started message's late ack needs."""
        self._warn_if_expired(messages)
        for message in messages:
            receipt = message.receipt
            if receipt not in self._held:
                continue
            has_started = receipt not in self.unstarted
            ending = self._endings.get(receipt)
            result = self._results.get(receipt)
            self.drop(message)
            if has_started:
                self._expired[receipt] = message
                if ending is not None:
                    self._endings[receipt] = ending
                if result is not None:
                    self._results[receipt] = result
        while len(self._expired) > EXPIRED_MAX:
            self.drop(next(iter(self._expired.values())))

    def _warn_if_expired(self, messages: Sequence[Message]) -> None:
        """Log a warning about messages with a stale receipt, if their leases may have expired.

        Otherwise, the application has settled the message itself, or a user has cancelled it.
        """
        now_s = clock_s()
        lost = [each for each in messages if self._until_s.get(each.receipt, now_s + 1) <= now_s]
        if lost:
            log_task(
                _log, logging.WARNING, label_of(self.queue.name, lost[0]),
                "%s of queue %r%s may be redelivered: this process did not extend its "
                "leases for %g s, because of an outage or a stall. Move code that "
                "blocks the event loop to a thread with asyncio.to_thread. For a task that holds "
                "the GIL, use the worker's `processes` option or a longer `lease`",
                self.queue.name, _and_others(len(lost)), self.seconds,
            )  # fmt: skip

    def _on_timer(self) -> None:
        if self._ended and not self._held:
            self._timer.stop()
            return
        if clock_s() > self._due_s + self.seconds / ROUNDS:
            self._stalls += 1
        self._freezes += self._is_timer_late()
        self._needs_extension = True
        if self._held:
            self.catch_up()

    async def _extend_until_idle(self) -> None:
        while self._held:
            self._needs_extension = False
            refused = await self._extend()
            if self._ended and any(isinstance(error, Closed) for error in refused.values()):
                self.drop(*self._held.values())
            if not self._needs_extension:
                return

    async def _extend(self) -> dict[str, DssError]:
        """Extend all leases, and return the errors by receipt."""
        request = self.queue.extend(*self._held.values(), visibility=self.seconds, check=False)
        return await self._await_extension(request)

    async def _await_extension(self, request: Awaitable[list[Result]]) -> dict[str, DssError]:
        until_s = clock_s() + self._safe_s
        results = await request
        for result in results:
            if result.ok and result.item.receipt in self._held:
                self._until_s[result.item.receipt] = until_s
        self._on_stale([result.item for result in results if _is_stale(result.error)])
        refused = _refused(results)
        if refused:
            first = next(one for one in results if one.item.receipt in refused)
            log_task(
                _log, logging.WARNING, label_of(self.queue.name, first.item),
                "the lease of %s of queue %r%s was not extended: %s",
                self.queue.name, _and_others(len(refused)), first.error,
            )  # fmt: skip
        return refused


def _and_others(messages: int) -> str:
    return f" and {messages - 1} more" if messages > 1 else ""


def _refused(results: Iterable[Result]) -> dict[str, DssError]:
    """Return the errors of a batch's failed items by receipt, except `stale_receipt` errors."""
    return {
        result.item.receipt: result.error
        for result in results
        if result.error is not None and not _is_stale(result.error)
    }


def _is_stale(error: DssError | None) -> bool:
    return error is not None and error.code in ("stale_receipt", "cancelled")
