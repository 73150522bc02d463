"""Settlement of leased messages: ack, nack, reject, release and extend.

Each receipt gets its own outcome. It is 409 `stale_receipt` if the lease has expired or the message
was already settled, so all of these operations are safe to retry.
"""

from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from functools import lru_cache
from typing import Final

from msgspec import Struct

from dss.base.limits import COMPACT_BATCH_ITEMS_MIN, NAME_BYTES_MAX, VISIBILITY_MS_MAX
from dss.server.common.internal_limits import CONSUMERS_MAX
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    Ack,
    AckRangesWithResults,
    AckReceiptRanges,
    AckWithResults,
    Extend,
    Fail,
    Nack,
    Reject,
    RejectWithResults,
    Release,
    Results,
    Settled,
    Start,
    Started,
)
from dss.server.core.queues.endings import ACK_OUTCOMES, ACKNOWLEDGED, Ending
from dss.server.core.queues.receipts import parse_receipt, parse_receipts, receipt_ranges
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.retries import without_retries
from dss.server.services.queues.receive.consumers import Client
from dss.server.services.queues.registry import Registry
from dss.server.services.queues.replicas.partitions import Partitions, gather_results
from dss.server.services.queues.scheduler import Scheduler
from dss.server.services.queues.types import (
    DONE,
    Counts,
    Outcome,
    as_kind,
    count_succeeded,
    group_by_partition,
)

Deliveries = tuple[tuple[int, int], ...]
"""The messages to settle in one partition, as (sequence number, receipt number) pairs."""
_Share = tuple[Sequence[tuple[int, int]], Sequence[int]]
"""The receipts of a request that belong to one partition: their (sequence number, receipt number)
pairs, and their positions in the request.
"""

_STALE: Final = Outcome(
    409,
    {
        "code": "stale_receipt",
        "message": "the lease has expired, the message was already settled, or the receipt is not "
        "the one returned by receive. The message may have been redelivered with a new receipt",
    },
)
_CANCELLED: Final = Outcome(
    409, {"code": "cancelled", "message": "the task was cancelled, and has ended. Do not start it"}
)


@lru_cache(maxsize=CONSUMERS_MAX)
def _identity(name: str, process: str, address: str) -> FailureReport:
    """Describe a consumer, given the `host:pid` that it has sent, if any."""
    host, _, pid = process.rpartition(":")
    if not (host and pid.isascii() and pid.isdigit() and len(pid) < 10):
        host, pid = process or address, "0"
    return FailureReport(worker=name[:NAME_BYTES_MAX], host=host[:NAME_BYTES_MAX], pid=int(pid))


class Settlements:
    """Executes the operations on leased messages: ack, nack, reject, release and extend.

    Args:
        counts: each queue's operation counts, which this object updates.
        used: resets the idle timer of a queue.
        limit_reason: returns the text to store as the reason of a nack or a reject.
        confirm: records that the responses with these receipts have reached their client.
        before_results: is called with a partition, just before results are proposed to it.
    """

    def __init__(
        self,
        partitions: Partitions,
        registry: Registry,
        scheduler: Scheduler,
        counts: defaultdict[str, Counts],
        used: Callable[[QueueEntry], None],
        limit_reason: Callable[[str], str],
        confirm: Callable[[Sequence[str]], None],
        before_results: Callable[[int], None],
    ) -> None:
        self._before_results = before_results
        self._confirm = confirm
        self._partitions = partitions
        self._registry = registry
        self._scheduler = scheduler
        self._counts = counts
        self._used = used
        self._limit_reason = limit_reason

    async def ack(
        self,
        queue: str,
        receipts: Sequence[str],
        unstarted: bool = False,
        ending: Ending | None = None,
        *,
        immediate: bool = True,
        results: Results | None = None,
    ) -> list[Outcome]:
        """Acknowledge messages, which deletes them or moves them to the queue's history.

        Args:
            ending: from `ending_of`.
            immediate: False if the consumer does not wait for the response. The ack may then be
                delayed briefly, to share the next log write. A queue that is ordered or has a
                concurrency limit never delays an ack, because other messages wait for it.
            results: one item for each receipt, with at most BODY_BYTES_MAX in total.
        """
        if results is not None:
            outcomes = await self._ack_with_results(queue, receipts, unstarted, ending, results)
            self._counts[queue].acked += count_succeeded(outcomes)
            return outcomes
        if unstarted:
            outcomes = await self._submit(
                queue, receipts, lambda deliveries: Ack(queue, deliveries, True, ending)
            )
            self._counts[queue].acked += count_succeeded(outcomes)
            return outcomes
        settings = (await self._registry.get(queue)).settings
        slots = len(receipts) if settings.limits_concurrency else 0
        piggyback = not (immediate or settings.ordered or slots)
        ranged = self._range_ack(queue, receipts, ending)
        outcomes = await self._settle(
            queue,
            receipts,
            lambda partition, deliveries: self._scheduler.propose_ack(
                partition, ranged[1] if ranged else Ack(queue, deliveries, ending=ending), slots
            ),
            piggyback,
            (ranged[0], ()) if ranged else None,
        )
        self._counts[queue].acked += count_succeeded(outcomes)
        return outcomes

    async def _ack_with_results(
        self,
        queue: str,
        receipts: Sequence[str],
        unstarted: bool,
        ending: Ending | None,
        results: Results,
    ) -> list[Outcome]:
        """Acknowledge without any delay, because callers wait for the results."""
        settings = (await self._registry.get(queue)).settings
        slots = len(receipts) if settings.limits_concurrency and not unstarted else 0
        ranged = None if unstarted else self._range_ack(queue, receipts, ending)

        def propose(partition: int, deliveries: Deliveries, own: Results) -> Awaitable[Result]:
            self._before_results(partition)
            command: AckWithResults | AckRangesWithResults
            if ranged:
                command = AckRangesWithResults(queue, ranged[1].ranges, ending=ending, results=own)
            else:
                command = AckWithResults(queue, deliveries, unstarted, ending, own)
            return self._scheduler.propose_ack(partition, command, slots)

        parsed = (ranged[0], ()) if ranged else None
        return await self._settle(queue, receipts, propose, parsed=parsed, results=results)

    def ending_of(
        self,
        entry: QueueEntry | None,
        client: Client,
        outcome: str | None,
        reason: str,
        report: FailureReport | None,
    ) -> Ending | None:
        """Return what an ack stores about its attempts. A history or a record keeps it."""
        code = ACK_OUTCOMES[outcome] if outcome else ACKNOWLEDGED
        if not code and (entry is None or entry.settings.history_ms is None):
            return None
        if reason or report:
            reason, report = self._limit_failure(reason, report)
        return Ending(code, reason, report or _identity(client.name, client.process, client.host))

    def _range_ack(
        self, queue: str, receipts: Sequence[str], ending: Ending | None
    ) -> tuple[int, AckReceiptRanges] | None:
        """Return (partition, one compact command that acknowledges all `receipts`), if possible."""
        found = receipt_ranges(receipts) if len(receipts) >= COMPACT_BATCH_ITEMS_MIN else None
        if found is None:
            return None
        partition, ranges = found
        if partition not in self._partitions.machines:
            return None
        return partition, AckReceiptRanges(queue, ranges, ending=ending)

    async def nack(
        self,
        queue: str,
        receipts: Sequence[str],
        delay_ms: int,
        reason: str = "",
        report: FailureReport | None = None,
    ) -> list[Outcome]:
        """Report that processing failed, so that the messages are redelivered after `delay_ms`.

        A message that has no attempts left is dead-lettered instead.
        """
        reason, report = self._limit_failure(reason, report)

        def fail(deliveries: Deliveries) -> Nack | Fail:
            if delay_ms <= VISIBILITY_MS_MAX and not reason and report is None:
                return Nack(queue, deliveries, delay_ms)
            return Fail(queue, deliveries, delay_ms, reason, report)

        outcomes = await self._submit(queue, receipts, fail)
        self._counts[queue].nacked += count_succeeded(outcomes)
        return outcomes

    async def reject(
        self,
        queue: str,
        receipts: Sequence[str],
        reason: str,
        report: FailureReport | None = None,
        unstarted: bool = False,
        *,
        results: Results | None = None,
    ) -> list[Outcome]:
        """Dead-letter messages immediately, even if they have attempts left."""
        reason, report = self._limit_failure(reason, report)

        def propose(partition: int, deliveries: Deliveries, own: Results = ()) -> Awaitable[Result]:
            command = Reject(queue, deliveries, reason, report, unstarted)
            if own:
                self._before_results(partition)
                command = RejectWithResults(queue, deliveries, reason, report, unstarted, own)
            return self._partitions.submit(partition, command)

        outcomes = await self._settle(queue, receipts, propose, results=results)
        self._counts[queue].rejected += count_succeeded(outcomes)
        return outcomes

    def _limit_failure(
        self, reason: str, report: FailureReport | None
    ) -> tuple[str, FailureReport | None]:
        """Return the reason and the report to store. A node that is out of memory keeps neither."""
        report = without_retries(report)
        text = reason or ("no reason" if report else "")
        if self._limit_reason(text) == text:
            return reason, report
        is_exhausted = report is not None and report.exhausted
        return self._limit_reason(reason), FailureReport(exhausted=True) if is_exhausted else None

    async def release(
        self,
        queue: str,
        receipts: Sequence[str],
        delay_ms: int = 0,
        interrupted: bool = False,
        unstarted: bool = False,
        snoozed: bool = False,
        reason: str = "",
    ) -> list[Outcome]:
        """Make unprocessed messages visible after `delay_ms`, without counting an attempt."""
        reason = reason and self._limit_reason(reason)
        outcomes = await self._submit(
            queue,
            receipts,
            lambda deliveries: Release(
                queue,
                deliveries,
                delay_ms,
                interrupted,
                unstarted=unstarted,
                snoozed=snoozed,
                reason=reason,
            ),
        )
        self._counts[queue].released += count_succeeded(outcomes)
        return outcomes

    async def extend(
        self,
        queue: str,
        receipts: Sequence[str],
        visibility_ms: int,
        started: bool = False,
        final_delivery: bool = False,
        draining: bool = False,
        before_start: bool = False,
        at_most_once: bool = False,
        check_cancelled: bool = False,
    ) -> list[Outcome]:
        """Reset the visibility timeout of leased messages to `visibility_ms` from now."""
        started = started or draining

        def extend(deliveries: Deliveries) -> Extend:
            if before_start or at_most_once:
                return Start(
                    queue, deliveries, visibility_ms, True, final_delivery, draining=draining,
                    before_start=before_start, at_most_once=at_most_once,
                )  # fmt: skip
            if check_cancelled and not started:
                return Start(queue, deliveries, visibility_ms, before_start=True, is_check=True)
            return Extend(
                queue, deliveries, visibility_ms, started, final_delivery, draining=draining
            )

        outcomes = await self._submit(queue, receipts, extend)
        self._counts[queue].extended += count_succeeded(outcomes)
        return outcomes

    async def _submit(
        self, queue: str, receipts: Sequence[str], command: Callable[[Deliveries], Struct]
    ) -> list[Outcome]:
        submit = self._partitions.submit
        return await self._settle(
            queue, receipts, lambda partition, deliveries: submit(partition, command(deliveries))
        )

    async def _settle(
        self,
        queue: str,
        receipts: Sequence[str],
        settle: Callable[..., Awaitable[Result]],
        piggyback: bool = False,
        parsed: tuple[int, Deliveries] | None = None,
        results: Results | None = None,
    ) -> list[Outcome]:
        """Call `settle` once per partition in `receipts`, and return one outcome per receipt.

        `settle` submits the command, such as an ack or a nack. If the caller knows that all
        receipts belong to one partition, `parsed` gives the arguments for `settle`. With
        `results`, it gets the partition's share of them as a third argument.
        """
        self._confirm(receipts)
        self._used(await self._registry.get(queue))
        outcomes, shares = self._split_by_partition(receipts, parsed or parse_receipts(receipts))
        if piggyback and (delay := self._scheduler.delay_ack(shares)) is not None:
            await delay
        if results is None:
            pending = [settle(p, tuple(deliveries)) for p, (deliveries, _) in shares.items()]
        else:
            pending = [
                settle(p, tuple(deliveries), tuple([results[place] for place in positions]))
                for p, (deliveries, positions) in shares.items()
            ]
        responses = await gather_results(pending)
        for (_, positions), (status, body) in zip(shares.values(), responses, strict=True):
            if status >= 400:
                for position in positions:
                    outcomes[position] = Outcome(status, body)
                continue
            settled = body if isinstance(body, Settled) else as_kind(Started, body)
            for offset in settled.stale:
                outcomes[positions[offset]] = _STALE
            for offset in settled.cancelled if type(settled) is Started else ():
                outcomes[positions[offset]] = _CANCELLED
        return outcomes

    def _split_by_partition(
        self, receipts: Sequence[str], parsed: tuple[int, Deliveries] | None
    ) -> tuple[list[Outcome], dict[int, _Share]]:
        """Group receipts by partition. Return (one provisional outcome per receipt, the groups).

        A malformed receipt's outcome is an error; all others start as successes. If all receipts
        belong to one partition, the caller may pass them already parsed in `parsed`.
        """
        if parsed is not None and parsed[0] < self._partitions.count:
            return [DONE] * len(receipts), {parsed[0]: (parsed[1], range(len(receipts)))}
        outcomes, groups = group_by_partition(receipts, parse_receipt, self._partitions.count)
        return outcomes, {
            partition: ([(one[0], one[1]) for _, one in group], [place for place, _ in group])
            for partition, group in groups.items()
        }
