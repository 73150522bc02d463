"""The requests on one queue that `Queue` and all consumers share, with fallbacks for older nodes.

A method behaves like the method of `Queue` that has its name. It may take further options of the
HTTP API, and creates no tracing span.
"""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import Any, Final, Literal, NamedTuple

from dss.base.errors import DssError
from dss.base.heartbeats import SNOOZED_REASON
from dss.base.limits import REASON_CHARS_MAX, WAIT_MS_MAX
from dss.client.checks import Duration, check_seconds, check_wait
from dss.client.clock import clock_s
from dss.client.queues.batches import Result, checked, in_order, one_batch, slices
from dss.client.queues.messages import (
    Message,
    messages_of,
)
from dss.client.queues.settings import wire_settings, without_managed
from dss.client.queues.snooze import Delay, snooze_seconds
from dss.client.transport import older_nodes
from dss.client.transport.base import LateResponseHandler
from dss.client.transport.channel import Channel
from dss.client.transport.installation import Installation
from dss.client.transport.older_nodes import OlderNode
from dss.client.transport.retries import BACKOFF
from dss.client.transport.stream import Stream

_WAIT_S_MAX: Final = WAIT_MS_MAX / 1_000
_HINTS: Final = {
    "ack": ("unstarted",),
    "reject": ("unstarted",),
    "release": ("unstarted", "snoozed", "reason"),
    "extend": ("draining",),
}
"""The optional fields of each settlement that a node of an older release does not get."""
OLDER_NODE_S: Final = 60.0
"""How long a consumer does without a newer feature, after an older node has refused it."""


class Ending(NamedTuple):
    """How a consumer has ended its work on a message, for the task's status and the history."""

    outcome: Literal["succeeded", "failed", "cancelled", "expired", "retried", "started"] | None
    reason: str = ""
    """The error of the attempt."""
    report: tuple[tuple[str, Any], ...] = ()
    """The items of a `report` as for a nack."""


class QueueRequests:
    """Receives and settles the messages of one queue, and reads and changes its settings."""

    def __init__(self, channel: Channel, name: str) -> None:
        self.name = name
        self.channel = channel
        self._states_outcomes_from_s = 0.0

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

    def is_flushed(self) -> bool:
        """Return True if the queue's stream is connected and has written all requests."""
        stream = self.stream()
        return stream is not None and stream.is_flushed

    async def receive(
        self, args: dict[str, Any], wait: Duration | None, visibility: Duration | None
    ) -> list[Message]:
        end_s = clock_s() + check_wait(wait)
        if visibility is not None:
            args["visibility_ms"] = check_seconds("visibility", visibility)
        while True:
            left_s = min(_WAIT_S_MAX, end_s - clock_s())
            args["wait_ms"] = round(1_000 * left_s) if left_s > 0 else 0
            messages = messages_of(await self.call("receive", args, self._on_late_messages))
            if messages or clock_s() >= end_s:
                return messages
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
    ) -> list[Result]:
        if ending is not None and clock_s() >= self._states_outcomes_from_s:
            fields: dict[str, Any] = {"outcome": ending.outcome}
            if ending.reason:
                fields["reason"] = _sendable(ending.reason)
            if ending.report:
                fields["report"] = dict(ending.report)
            with suppress(OlderNode):
                return await self.settle("ack", messages, check, unstarted=unstarted, **fields)
            self._states_outcomes_from_s = clock_s() + OLDER_NODE_S
        return await self.settle("ack", messages, check, unstarted=unstarted)

    async def nack(
        self,
        *messages: Message | str,
        delay: Duration = 0.0,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        check: bool = True,
    ) -> list[Result]:
        more: dict[str, Any] = {"delay_ms": check_seconds("delay", delay)} if delay else {}
        if reason:
            more["reason"] = _sendable(reason)
        try:
            return await self._fail("nack", messages, check, report, **more)
        except OlderNode:  # older nodes do not store a reason
            more.pop("reason", None)
            return await self.settle("nack", messages, check, **more)

    async def reject(
        self,
        *messages: Message | str,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        unstarted: bool = False,
        check: bool = True,
    ) -> list[Result]:
        more = {"reason": _sendable(reason)} if reason else {}
        return await self._fail("reject", messages, check, report, unstarted=unstarted, **more)

    async def _fail(
        self,
        op: str,
        messages: Sequence[Message | str],
        check: bool,
        report: Mapping[str, Any] | None,
        **more: Any,
    ) -> list[Result]:
        """Nack or reject messages with a report, or without it on an older node."""
        if report:
            with suppress(OlderNode):
                return await self.settle(op, messages, check, report=dict(report), **more)
        return await self.settle(op, messages, check, **more)

    async def release(
        self, *messages: Message | str, check: bool = True, **options: Any
    ) -> list[Result]:
        with suppress(OlderNode):
            return await self.settle("release", messages, check, **options)
        if options.keys() - _HINTS["release"]:
            return await self.release(*messages, check=check)
        return await self.settle("nack", messages, check)

    async def snooze(
        self, *messages: Message | str, delay: Delay, reason: str = "", check: bool = True
    ) -> list[Result]:
        delay = snooze_seconds(delay)
        options = {"delay_ms": check_seconds("delay", delay), "reason": reason or SNOOZED_REASON}
        with suppress(OlderNode):
            results = await self.settle("release", messages, False, snoozed=True, **options)
            if not (results and all(_is_unsupported(result.error) for result in results)):
                return checked(results, check)
        return await self.nack(*messages, delay=delay, reason=reason, check=check)

    async def extend(
        self, *messages: Message | str, visibility: Duration, check: bool = True
    ) -> list[Result]:
        visibility_ms = check_seconds("visibility", visibility)
        return await self.settle("extend", messages, check, visibility_ms=visibility_ms)

    async def settle(
        self, op: str, messages: Sequence[Message | str], check: bool, **more: Any
    ) -> list[Result]:
        receipts = [
            message.receipt if isinstance(message, Message) else id_or_receipt(message)
            for message in messages
        ]
        hints = {name: value for name in _HINTS.get(op, ()) if (value := more.pop(name, None))}
        if hints:
            if "reason" in hints:
                hints["reason"] = _sendable(hints["reason"])
            with suppress(OlderNode):
                return await self.each(op, "receipts", receipts, messages, check, **more, **hints)
        return await self.each(op, "receipts", receipts, messages, check, **more)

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
        try:
            stored = await self.call("queue.change", {"settings": fields})
            without_managed(self.name, stored, fields)
        except OlderNode:
            await older_nodes.change(self.call, fields)

    async def settings(self) -> dict[str, Any]:
        return dict(await self.call("queue.get", {}))

    async def stats(self) -> dict[str, Any]:
        return dict(await self.call("queue.stats", {}))

    async def pause(self, duration: Duration, *, key: str | None = None) -> None:
        duration_ms = check_seconds("duration", duration)
        await self.call("pause", given(duration_ms=duration_ms, key=key))


def _is_unsupported(error: DssError | None) -> bool:
    return error is not None and error.code == "feature_level"


def given(**args: Any) -> dict[str, Any]:
    """Return the arguments that are not None. An older node refuses an unknown field."""
    return {name: value for name, value in args.items() if value is not None}


def id_or_receipt(value: object) -> str:
    """Return an id or receipt that was given as a string, or raise TypeError."""
    if not isinstance(value, str):
        raise TypeError(
            f"{value!r:.60} is neither a message nor its id or receipt; name several as `*messages`"
        )
    return value


def _sendable(reason: object) -> str:
    """Truncate a failure reason and make it valid UTF-8, so that it cannot make a request fail."""
    return str(reason).encode(errors="backslashreplace").decode()[:REASON_CHARS_MAX]
