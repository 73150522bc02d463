"""`client.queue(name)`: send, receive, say what became of it, and look after the queue.

What many tasks ask for in one loop iteration leaves as one message, which the node carries out as
one batch. Times are seconds here, and milliseconds on their way.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

from dss.base.errors import DssError, NotFound
from dss.base.limits import REASON_CHARS_MAX, VISIBILITY_MS_DEFAULT, WAIT_MS_MAX
from dss.client.checks import check_seconds, check_wait
from dss.client.clock import clock_s
from dss.client.queues.batches import Result, checked, each, one_batch, slices
from dss.client.queues.consumer import Consumer
from dss.client.queues.messages import (
    DeadLetter,
    Message,
    PeekedMessage,
    dead_letter_of,
    messages_of,
    peeked_of,
)
from dss.client.queues.new_messages import (
    NewMessage,
    arguments_of,
    bare_bodies,
    body_arguments,
    in_batches,
    listed,
)
from dss.client.transport import older_nodes
from dss.client.transport.base import LateResponseHandler
from dss.client.transport.channel import Channel
from dss.client.transport.older_nodes import OlderNode
from dss.client.transport.retries import BACKOFF

LEASE_S: Final = VISIBILITY_MS_DEFAULT / 1_000
_WAIT_S_MAX: Final = WAIT_MS_MAX / 1_000
_IN_SECONDS: Final = ("visibility", "dedup_window", "expires")
"""Settings that have a name with `_ms` at the nodes."""


class Queue:
    """One queue. Get it from `client.queue(name)`; it holds no connection of its own.

    Methods that take many messages return a `Result` for each, in order. If some failed, they raise
    the first one's error, whose `extra["failed"]` has the places of all; with `check=False` they
    return all the same.

    Example:
        queue = client.queue("mails")
        print(await queue.send({"to": "a@example.org"}, key="a"))
        await queue.ack(*await queue.receive(10, wait=1))
    """

    def __init__(self, channel: Channel, name: str) -> None:
        self.name = name
        self._channel = channel

    # --- messages go in -------------------------------------------------------------------

    async def send(
        self,
        body: Any,
        *,
        key: str | None = None,
        delay: float = 0.0,
        at: datetime | float | None = None,
        ttl: float | None = None,
        priority: int = 0,
        dedup_id: str | None = None,
        headers: dict[str, str] | None = None,
        **more: Any,
    ) -> str:
        """Send one message; returns its id once a quorum has it on disk.

        Args:
            body: any JSON-able value, or bytes. Dates, UUID and Decimal arrive as text.
            key: messages of one key keep their order.
            delay: seconds before it can be received, up to a year.
            at: a time instead of a delay: a datetime, or Unix time in seconds.
            ttl: seconds after which it is not delivered any more.
            priority: 0 to 9; higher ones are received first.
            dedup_id: a repeat with the same one adds nothing within the queue's `dedup_window`, so
                a send whose outcome is unknown is repeated for you.
            more: further members of the API, under their own names.

        Raises:
            ValueError: NaN or Infinity is in the body.
            TypeError: bytes are inside the body, or what has no form in JSON.
        """
        if delay or priority or (key, at, ttl, dedup_id, headers) != (None,) * 5:
            args = NewMessage(
                body, key=key, delay=delay, at=at, ttl=ttl, priority=priority, dedup_id=dedup_id,
                headers=headers,
            ).arguments()  # fmt: skip
        else:
            args = body_arguments(body)
        args["queue"] = self.name
        if more:
            args.update(more)
        return str((await self._channel.call("send", args))[1]["id"])

    async def send_many(
        self, messages: Iterable[NewMessage | Any], *, check: bool = True
    ) -> list[Result]:
        """Send any number, each a body or a `NewMessage`; a result for each, with its id."""
        items = listed(messages)
        if (bare := bare_bodies(items)) is not None:
            results = None
            with suppress(OlderNode):
                results = await each(self._ask, "send", bare[0], items, [bare[1]])
            if results and not all(isinstance(result.error, OlderNode) for result in results):
                return checked(results, check)
        batches = in_batches(arguments_of(items))
        return checked(await each(self._ask, "send", "messages", items, batches), check)

    async def withdraw(self, *ids: Message | str, check: bool = True) -> list[Result]:
        """Take back what was sent, unless somebody has it (409 `leased`) or had it (404)."""
        return await self._each("withdraw", "ids", [_id(one) for one in ids], ids, check)

    # --- and out --------------------------------------------------------------------------

    async def receive(
        self, max: int = 1, *, wait: float | None = 0.0, visibility: float | None = None
    ) -> list[Message]:
        """Up to `max` messages; waits up to `wait` seconds for the first, None for ever.

        Cancel it whenever you like (`asyncio.timeout`, Ctrl-C): the node then takes no message for
        it any more, and one that was on its way goes back, which is no try.

        Args:
            visibility: seconds until an unacknowledged message is delivered again.
        """
        end_s = clock_s() + check_wait(wait)
        args: dict[str, Any] = {"max": max}
        if visibility is not None:
            args["visibility_ms"] = check_seconds("visibility", visibility)
        while True:
            left_s = min(_WAIT_S_MAX, end_s - clock_s())
            args["wait_ms"] = round(1_000 * left_s) if left_s > 0 else 0
            messages = messages_of(await self._ask("receive", args, self._give_back))
            if messages or clock_s() >= end_s:
                return messages
            await asyncio.sleep(BACKOFF.initial_s)  # a node that stops may answer early

    def _give_back(self, body: Any) -> None:
        """Messages for a caller who was cancelled: others need not wait for their visibility."""
        receipts = [message.receipt for message in messages_of(body)]
        if receipts:
            self._channel.run_in_background(self._release_late(receipts))

    async def _release_late(self, receipts: list[str]) -> None:
        with suppress(DssError):  # nobody waits for it, and their leases end by themselves
            await self.release(*receipts)

    async def ack(self, *messages: Message | str, check: bool = True) -> list[Result]:
        """Done with these messages (or receipts), for good. Refused (409) if a lease was over."""
        return await self._settle("ack", messages, check)

    async def nack(
        self, *messages: Message | str, delay: float = 0.0, reason: str = "", check: bool = True
    ) -> list[Result]:
        """A try failed: deliver these again after `delay` seconds, unless it was the last.

        Args:
            reason: its first 1,024 characters are kept with the dead letter.
        """
        more: dict[str, Any] = {"delay_ms": check_seconds("delay", delay)} if delay else {}
        if reason:
            more["reason"] = _sendable(reason)
        try:
            return await self._settle("nack", messages, check, **more)
        except OlderNode:  # it keeps no reasons
            more.pop("reason", None)
            return await self._settle("nack", messages, check, **more)

    async def reject(
        self, *messages: Message | str, reason: str = "", check: bool = True
    ) -> list[Result]:
        """These are dead letters now, whatever tries they have left."""
        more = {"reason": _sendable(reason)} if reason else {}
        return await self._settle("reject", messages, check, **more)

    async def release(self, *messages: Message | str, check: bool = True) -> list[Result]:
        """Give these back that you have not begun with: others get them at once, and it is no try.

        While nodes of an older release are in the cluster, it counts as one.
        """
        try:
            return await self._settle("release", messages, check)
        except OlderNode:
            return await self._settle("nack", messages, check)

    async def extend(
        self, *messages: Message | str, visibility: float = LEASE_S, check: bool = True
    ) -> list[Result]:
        """The leases of these end `visibility` seconds from now, sooner or later than before."""
        visibility_ms = check_seconds("visibility", visibility)
        return await self._settle("extend", messages, check, visibility_ms=visibility_ms)

    async def _settle(
        self, op: str, messages: Sequence[Message | str], check: bool, **more: Any
    ) -> list[Result]:
        receipts = [one.receipt if isinstance(one, Message) else _text(one) for one in messages]
        return await self._each(op, "receipts", receipts, messages, check, **more)

    async def _each(
        self,
        op: str,
        field: str,
        args: Sequence[str],
        items: Sequence[Message | str],
        check: bool,
        **more: Any,
    ) -> list[Result]:
        if check and len(items) == 1:
            results = await one_batch(self._ask, op, field, items, args, more)
        else:
            results = await each(self._ask, op, field, items, slices(args), **more)
        return checked(results, check)

    def consume(self, prefetch: int = 32, *, idle: float | None = None) -> Consumer:
        """`async for message in queue.consume()`: leased while you work on it, then acknowledged.

        Args:
            prefetch: so many are received at once, and wait here for their turn. Take 1 for long
                work, so that no message waits behind it.
            idle: the loop ends when nothing has come for so many seconds; None: never.
        """
        return Consumer(self, prefetch, idle, self._channel.run_in_background)

    # --- the queue itself -----------------------------------------------------------------

    async def create(self, **settings: Any) -> None:
        """Make the queue, or change settings of it; those that are not named stay as they are.

        Args:
            settings: `visibility`: seconds that a received message is hidden (default 30);
                `max_deliveries`: tries before it becomes a dead letter (default 20);
                `max_length`: messages in the queue; `max_bytes`: bytes of its bodies, headers and
                keys, including dead letters; `max_dead_letters`: beyond, the oldest go;
                `dead_letter_queue`: the queue where they go instead;
                `ordered`: only one message of a key at a time, fixed when the queue is made;
                `dedup_window`: seconds that a `dedup_id` is remembered (default 300);
                `expires`: seconds without any use after which the queue is deleted.
                A setting's name at the nodes (`visibility_ms`) will do as well.
        """
        for name in _IN_SECONDS:
            if name in settings:
                seconds = settings.pop(name)
                ms = None if seconds is None else check_seconds(name, seconds)
                settings[f"{name}_ms"] = ms
        try:
            await self._ask("queue.change", {"settings": settings})
        except OlderNode:
            await older_nodes.change(self._ask, settings)

    async def settings(self) -> dict[str, Any]:
        """All of them, by their names at the nodes; `version` rises with each change."""
        return dict(await self._ask("queue.get", {}))

    async def pause(self) -> None:
        """Deliver nothing until `resume`; sends and acknowledgements go on."""
        await self._pause(True)

    async def resume(self) -> None:
        """Deliver again."""
        await self._pause(False)

    async def _pause(self, paused: bool) -> None:
        await self.settings()  # a change would make the queue
        await self._ask("queue.change", {"settings": {"paused": paused}})

    async def stats(self) -> dict[str, Any]:
        """How many messages are `ready`, `leased`, `delayed`, `dead`, and what was done so far."""
        return dict(await self._ask("queue.stats", {}))

    async def peek(self, limit: int = 10, *, newest: bool = False) -> list[PeekedMessage]:
        """Look at the oldest messages, or the newest; none is taken."""
        body = await self._ask("peek", {"limit": limit, "newest": newest})
        return [peeked_of(one) for one in body["items"]]

    async def purge(self) -> int:
        """Delete all that nobody has; how many. Leased messages and dead letters stay."""
        return int((await self._ask("purge", {}))["count"])

    async def delete(self) -> bool:
        """Delete the queue and all that is in it; False when there was none."""
        try:
            await self._ask("queue.delete", {})
        except NotFound:
            return False
        return True

    # --- dead letters ---------------------------------------------------------------------

    async def dead_letters(self) -> AsyncIterator[DeadLetter]:
        """All of them, read a page at a time."""
        cursor: dict[str, Any] = {}
        while True:
            page = await self._ask("dead.list", cursor)
            for one in page["items"]:
                yield dead_letter_of(one)
            if page.get("next") is None:
                return
            cursor = {"cursor": page["next"]}

    async def redrive(
        self, letters: Iterable[DeadLetter | str] | None = None, *, to: str | None = None
    ) -> int:
        """Send dead letters (or ids) again, all unless some are named; how many were.

        Args:
            to: another queue.
        """
        return await self._dead("dead.redrive", letters, {"to": to} if to is not None else {})

    async def drop_dead(self, letters: Iterable[DeadLetter | str] | None = None) -> int:
        """Delete dead letters (or ids), all unless some are named; how many were."""
        return await self._dead("dead.drop", letters, {})

    async def _dead(
        self, op: str, letters: Iterable[DeadLetter | str] | None, more: dict[str, Any]
    ) -> int:
        if letters is None:
            return int((await self._ask(op, {"all": True, **more}))["count"])
        chosen = [letters] if isinstance(letters, DeadLetter | str) else letters
        ids = [_id(one) for one in chosen]
        return sum([(await self._ask(op, {"ids": part, **more}))["count"] for part in slices(ids)])

    async def _ask(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Any:
        args = {"queue": self.name, **args}
        return (await self._channel.call(op, args, on_late_response=on_late_response))[1]


def _id(one: Message | DeadLetter | str) -> str:
    return one.id if isinstance(one, Message | PeekedMessage | DeadLetter) else _text(one)


def _text(one: object) -> str:
    """An id or a receipt."""
    if not isinstance(one, str):
        raise TypeError(
            f"{one!r:.60} is neither a message nor its id or receipt; name several as `*messages`"
        )
    return one


def _sendable(reason: object) -> str:
    """No text of an exception keeps its message from being settled, be it long or not UTF-8."""
    return str(reason).encode(errors="backslashreplace").decode()[:REASON_CHARS_MAX]
