"""The requests on one queue that `Queue` and all consumers share.

A method behaves like the method of `Queue` that has its name. It may take further options of the
HTTP API, and creates no tracing span.
"""

import asyncio
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple

from dss.base.errors import Conflict, DssError, Indeterminate, Invalid
from dss.base.heartbeats import SNOOZED_REASON
from dss.base.levels import TASK_RECORDS_LEVEL
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, REASON_CHARS_MAX, WAIT_MS_MAX
from dss.client.affinity import in_direct_call, to_io_thread
from dss.client.checks import Duration, check_seconds, check_wait
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.batches import Result, checked, in_order, one_batch, slices
from dss.client.queues.messages import (
    Message,
    messages_of,
)
from dss.client.queues.settings import wire_settings, without_managed
from dss.client.queues.snooze import Delay, snooze_seconds
from dss.client.transport.base import LateResponseHandler, Response
from dss.client.transport.channel import Channel
from dss.client.transport.installation import Installation
from dss.client.transport.retries import BACKOFF
from dss.client.transport.stream import Stream

LATER_PAGE_ITEMS: Final = 500
"""A listing's first page is short, because many callers need no more. The others are longer,
because the node requests each from all leaders.
"""
_WAIT_S_MAX: Final = WAIT_MS_MAX / 1_000
_FLAGS: Final = ("unstarted", "snoozed", "draining", "before_start", "at_most_once")
"""The flags of a settlement that are sent only if they are set."""
_RESULTS_BYTES_MAX: Final = BODY_BYTES_MAX // 2
"""The size of the results in one request. A larger result gets a request of its own."""
_ATTEMPT_ITEMS_MAX: Final = 64
_ITEM_BYTES: Final = 192
"""An upper bound for a receipt, and for the framing of its result."""


class Ending(NamedTuple):
    """How a consumer has ended its work on a message, for the task's status and the history."""

    outcome: Literal["succeeded", "failed", "cancelled", "expired", "retried", "started"] | None
    reason: str = ""
    """The error of the attempt."""
    report: tuple[tuple[str, Any], ...] = ()
    """The items of a `report` as for a nack."""


class StoredResult(NamedTuple):
    """A task's result, which the ack or reject of its message stores in the task's record."""

    value_json: bytes
    """JSON text, which the nodes do not interpret."""
    ttl_ms: int
    name: str
    """The task's name, as `fitting_name` returns it. A message may lack the task headers."""


type _Settlement = tuple[str, StoredResult | None]
"""A receipt, and the result to store with it."""


class QueueRequests:
    """Receives and settles the messages of one queue, and reads and changes its settings."""

    def __init__(self, channel: Channel, name: str) -> None:
        self.name = name
        self.channel = channel
        self.leased_after_s = 0.0
        """A time on `clock_s` that precedes the leases of the `receive` that has just returned."""

    async def call(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Any:
        args = {"queue": self.name, **args}
        return (await self.channel.call(op, args, on_late_response=on_late_response))[1]

    @property
    def installation(self) -> Installation:
        return self.channel.stream.installation

    def stream(self) -> Stream | None:
        """Return the stream that carries the queue's settlements, if one does."""
        return self.channel.policy.interceptor.stream_for("ack", {"queue": self.name})

    def write_now(self) -> bool:
        """Write the queued requests. Return True if the queue's stream has written them all."""
        stream = self.stream()
        return stream is not None and stream.write_now()

    async def receive(
        self, args: dict[str, Any], wait: Duration | None, visibility: Duration | None
    ) -> list[Message]:
        end_s = clock_s() + check_wait(wait)
        if visibility is not None:
            args["visibility_ms"] = check_seconds("visibility", visibility)
        while True:
            sent_s = clock_s()
            left_s = min(_WAIT_S_MAX, end_s - sent_s)
            args["wait_ms"] = round(1_000 * left_s) if left_s > 0 else 0
            response = await self.call("receive", args, self._on_late_messages)
            try:
                # The response's arrival proves nothing: it may have waited in the network, or in
                # the socket of a paused process.
                self.leased_after_s = sent_s + response.get("waited_ms", 0) / 1_000
                messages = messages_of(response)
            except BaseException:
                if in_direct_call():  # A signal handler has interrupted the calling thread.
                    self.channel.post(self._on_late_messages, response)
                raise
            if messages or clock_s() >= end_s:
                return messages
            await to_io_thread()
            await asyncio.sleep(BACKOFF.initial_s)  # a node that is shutting down responds early

    def _on_late_messages(self, body: Any) -> None:
        """Requeue messages that arrived after their `receive` call was cancelled."""
        receipts = [message.receipt for message in messages_of(body)]
        if receipts:
            self.channel.run_in_background(self._release_late(receipts))

    async def _release_late(self, receipts: list[str]) -> None:
        with suppress(DssError):  # if this fails, the visibility timeout releases the messages
            await self.release(*receipts, unstarted=True)

    async def ack(
        self,
        *messages: Message | str,
        unstarted: bool = False,
        check: bool = True,
        ending: Ending | None = None,
        results: Sequence[StoredResult | None] = (),
    ) -> list[Result]:
        """Acknowledge messages. `results` is empty, or has one item for each message."""
        fields: dict[str, Any] = {}
        if ending is not None:
            fields = {"outcome": ending.outcome, **_failure(ending.reason, dict(ending.report))}
        return await self.settle("ack", messages, check, results, unstarted=unstarted, **fields)

    async def nack(
        self,
        *messages: Message | str,
        delay: Duration = 0.0,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        check: bool = True,
    ) -> list[Result]:
        more: dict[str, Any] = {"delay_ms": check_seconds("delay", delay)} if delay else {}
        return await self.settle("nack", messages, check, **more, **_failure(reason, report))

    async def reject(
        self,
        *messages: Message | str,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        unstarted: bool = False,
        check: bool = True,
        results: Sequence[StoredResult | None] = (),
    ) -> list[Result]:
        """Dead-letter messages. `results` is empty, or has one item for each message."""
        failure = _failure(reason, report)
        return await self.settle("reject", messages, check, results, unstarted=unstarted, **failure)

    async def release(
        self, *messages: Message | str, reason: str = "", check: bool = True, **options: Any
    ) -> list[Result]:
        return await self.settle("release", messages, check, **options, **_failure(reason))

    async def snooze(
        self, *messages: Message | str, delay: Delay, reason: str = "", check: bool = True
    ) -> list[Result]:
        delay_ms = check_seconds("delay", snooze_seconds(delay))
        return await self.release(
            *messages, snoozed=True, delay_ms=delay_ms, reason=reason or SNOOZED_REASON, check=check
        )

    async def extend(
        self, *messages: Message | str, visibility: Duration, check: bool = True
    ) -> list[Result]:
        visibility_ms = check_seconds("visibility", visibility)
        return await self.settle("extend", messages, check, visibility_ms=visibility_ms)

    async def pages(self, op: str, args: dict[str, Any]) -> AsyncIterator[list[Any]]:
        """Yield the items of each page of a listing."""
        while True:
            page = await self.call(op, args)
            yield page["items"]
            if page.get("next") is None:
                return
            args = args | {"cursor": page["next"], "limit": LATER_PAGE_ITEMS}

    async def settle(
        self,
        op: str,
        messages: Sequence[Message | str],
        check: bool,
        results: Sequence[StoredResult | None] = (),
        **more: Any,
    ) -> list[Result]:
        receipts = [
            message.receipt if isinstance(message, Message) else id_or_receipt(message)
            for message in messages
        ]
        for name in _FLAGS:
            if name in more and not more[name]:
                del more[name]
        if results and any(results):
            batches = _batches(list(zip(receipts, results, strict=True)))
            call = self._call_with_results
            return checked(await in_order(call, op, "receipts", messages, batches, **more), check)
        return await self.each(op, "receipts", receipts, messages, check, **more)

    async def _call_with_results(self, op: str, args: dict[str, Any]) -> Any:
        """Unzip the pairs in `receipts`. As pairs, they stay together when a batch is retried."""
        return await self.call(op, args | _unzipped(args["receipts"]))

    def can_attempt(self) -> bool:
        """Return True if the queue's requests take a connected stream."""
        stream = self.stream()
        return stream is not None and stream.loop is not None and not self.channel.policy.routes

    def attempt(self, op: str, args: dict[str, Any]) -> asyncio.Future[Response]:
        """Queue a request without an asyncio task, and thus without retries."""
        args["queue"] = self.name
        return asyncio.ensure_future(self.channel.policy.interceptor.request(op, args))

    def attempt_ack(
        self, settlements: Sequence[_Settlement], ending: Ending
    ) -> asyncio.Future[Response] | None:
        """Do as `attempt` for an ack that states just its outcome. Return None if it is large."""
        if len(settlements) > _ATTEMPT_ITEMS_MAX or any(
            result and len(result.value_json) > _RESULTS_BYTES_MAX // _ATTEMPT_ITEMS_MAX
            for _, result in settlements
        ):
            return None
        return self.attempt("ack", {"outcome": ending.outcome, **_unzipped(settlements)})

    async def each(
        self,
        op: str,
        field: str,
        args: Sequence[str],
        items: Sequence[Message | str],
        check: bool,
        **more: Any,
    ) -> list[Result]:
        if check and len(items) == 1:
            results = await one_batch(self.call, op, field, items, args, more)
        else:
            results = await in_order(self.call, op, field, items, slices(args), **more)
        return checked(results, check)

    async def create(self, **settings: Any) -> None:
        fields = wire_settings(settings)
        stored = await self.call("queue.change", {"settings": fields})
        without_managed(self.name, stored, fields)

    async def check_level(self) -> None:
        """Raise Conflict if the nodes are too old to keep the records and results of tasks."""
        try:
            # This is no message id, so the lookup does not depend on any partition's leader.
            await self.call("task.status", {"id": "none", "by": "message", "name": "-"})
        except DssError as error:
            # A node of release 0.4.0 does not know `name`.
            if error.code == "feature_level" or isinstance(error, Invalid):
                raise Conflict(
                    "feature_level",
                    f"this worker needs feature level {TASK_RECORDS_LEVEL}. Upgrade all nodes "
                    "first, remove FEATURE_LEVEL_MAX, and check the level with `dss status` "
                    f"({error.message})",
                ) from error
            if isinstance(error, (Indeterminate, *RETRYABLE)):
                raise

    async def settings(self) -> dict[str, Any]:
        return dict(await self.call("queue.get", {}))

    async def stats(self) -> dict[str, Any]:
        return dict(await self.call("queue.stats", {}))

    async def pause(self, duration: Duration, *, key: str | None = None) -> None:
        duration_ms = check_seconds("duration", duration)
        await self.call("pause", given(duration_ms=duration_ms, key=key))


def given(**args: Any) -> dict[str, Any]:
    """Return the arguments that are not None."""
    return {name: value for name, value in args.items() if value is not None}


def id_or_receipt(value: object) -> str:
    """Return an id or receipt that was given as a string, or raise TypeError."""
    if not isinstance(value, str):
        raise TypeError(
            f"{value!r:.60} is neither a message nor its id or receipt; name several as `*messages`"
        )
    return value


def _batches(pairs: Sequence[_Settlement]) -> Iterator[Sequence[_Settlement]]:
    """Split settlements into batches that fit into one request."""
    start = 0
    batch_bytes = 0
    for at, (_, result) in enumerate(pairs):
        size = _ITEM_BYTES
        if result is not None:
            size += len(result.value_json) + 4 * len(result.name)
        if at > start and (
            at - start == BATCH_ITEMS_MAX or batch_bytes + size > _RESULTS_BYTES_MAX
        ):
            yield pairs[start:at]
            start = at
            batch_bytes = 0
        batch_bytes += size
    yield pairs[start:]


def has_succeeded(attempt: asyncio.Future[Response]) -> bool:
    """Return True if a settlement's attempt, which has ended, has succeeded for all its items."""
    if attempt.cancelled() or attempt.exception() is not None:
        return False
    status, body = attempt.result()
    return status < 400 and ("done" in body or all(one.get("ok") for one in body["results"]))


def _unzipped(settlements: Sequence[_Settlement]) -> dict[str, Any]:
    """Return the fields `receipts` and, if there are any, `results`."""
    receipts = [receipt for receipt, _ in settlements]
    results = [
        one and {"value_json": one.value_json, "ttl_ms": one.ttl_ms, "name": one.name}
        for _, one in settlements
    ]
    return {"receipts": receipts, "results": results} if any(results) else {"receipts": receipts}


def _failure(reason: object, report: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Return the fields of a settlement that describe a failure."""
    fields: dict[str, Any] = {}
    if reason:
        # A reason that is too long, or is not valid UTF-8, would make the request fail.
        fields["reason"] = str(reason).encode(errors="backslashreplace").decode()[:REASON_CHARS_MAX]
    if report:
        fields["report"] = dict(report)
    return fields
