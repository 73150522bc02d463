"""Peek: reading the messages and dead letters of all partitions without leasing them.

Each partition is read on its leader, or on this node's replica if the leader does not respond.
Every partition has its own clock, so times are reported as ages instead of timestamps.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from heapq import nsmallest
from itertools import islice
from typing import Final, TypeVar

import msgspec

from dss.base.errors import DssError
from dss.base.limits import RECEIVE_BYTES_MAX
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.records import CAUSES, STATES, DeadLetter, Record
from dss.services.queues.partitions import Partitions
from dss.transport.ports import Peer, Transport

PEEK: Final = "queue.look"
CALL_TIMEOUT_MS: Final = 5_000

Kind = TypeVar("Kind")

_encode = msgspec.msgpack.Encoder().encode


class PeekRequest(msgspec.Struct, frozen=True, array_like=True):
    """The body of the peek RPC: read up to `limit` items from each partition that the peer leads.

    With `dead`, the items are the dead letters after the cursor, ordered by partition and sequence
    number. Otherwise they are the oldest messages, or the newest if `newest` is set.
    """

    queue: str
    limit: int
    dead: bool = False
    newest: bool = False
    after: tuple[int, int] = (-1, 0)
    """The cursor for dead letters, as (partition, sequence)."""


class PeekedItem(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message or dead letter with its current state, as returned by a peek."""

    partition: int
    sequence: int
    state: str
    deliveries: int
    tries: int
    age_ms: int
    """The time since the message was sent."""
    body: bytes
    base64: bool = False
    headers: dict[str, str] | None = None
    key: str | None = None
    priority: int = 0
    due_ms: int | None = None
    """The time until the message's lease or delay ends, or None if it has neither."""
    dead_ms: int | None = None
    """The time since the message was dead-lettered, or None if that is unknown."""
    cause: str | None = None
    reason: str | None = None


Page = tuple[list[PeekedItem], bool]
"""The items read from one partition, and whether the partition has more."""

_decode_request = msgspec.msgpack.Decoder(PeekRequest).decode
_decode_pages = msgspec.msgpack.Decoder(dict[int, Page]).decode


class Peeker:
    """Reads messages and dead letters of all partitions, for clients and peers, without leasing."""

    def __init__(self, transport: Transport, partitions: Partitions) -> None:
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        self._transport.on_call(PEEK, self._on_peek)

    async def peek(self, queue: str, limit: int, newest: bool) -> list[PeekedItem]:
        """Return the `limit` oldest messages, or the newest if `newest`, sorted oldest first."""
        pages = await self._pages(PeekRequest(queue, limit, newest=newest))
        items = [one for partition in sorted(pages) for one in pages[partition][0]]
        items.sort(key=lambda one: -one.age_ms)
        return _within_bytes(items[-limit:] if newest else items[:limit])

    async def dead(
        self, queue: str, limit: int, after: tuple[int, int]
    ) -> tuple[list[PeekedItem], tuple[int, int] | None]:
        """Return up to `limit` dead letters after the cursor `after`, and the next cursor or None.

        A cursor is (partition, sequence number), and pages follow that order. Each page is then
        sorted by the time of dead-lettering, oldest first.
        """
        pages = await self._pages(PeekRequest(queue, limit, dead=True, after=after))
        items: list[PeekedItem] = []
        more = False
        for partition in sorted(pages):
            found, more = pages[partition]
            items += found
            if more:
                break
        kept = _within_bytes(items[:limit])
        more = more or len(kept) < len(items)
        last = (kept[-1].partition, kept[-1].sequence) if more and kept else None
        return sorted(kept, key=lambda one: -(one.dead_ms or one.age_ms)), last

    async def _pages(self, request: PeekRequest) -> dict[int, Page]:
        body = _encode(request)
        responses = await asyncio.gather(
            *(
                self._transport.call(node, PEEK, body, CALL_TIMEOUT_MS)
                for node in self._partitions.leaders()
            ),
            return_exceptions=True,
        )
        pages: dict[int, Page] = {}
        for response in responses:
            if isinstance(response, bytes):
                pages.update(_decode_pages(response))
            elif not isinstance(response, DssError):
                raise response
        led = self._partitions.led
        local = [p for p in self._partitions.machines if p in led or p not in pages]
        return pages | self._read_local(request, local)

    def _on_peek(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, _encode(self._read_local(_decode_request(body), self._partitions.led)))

    def _read_local(self, request: PeekRequest, partitions: Iterable[int]) -> dict[int, Page]:
        """Read a page of messages or dead letters from the local replica of each partition.

        The bodies in all pages together are limited to RECEIVE_BYTES_MAX.
        """
        pages: dict[int, Page] = {}
        bytes_left = RECEIVE_BYTES_MAX
        for partition in sorted(partitions):
            if request.dead and partition < request.after[0]:
                continue
            items, more = self._page(request, partition)
            fitting = _within_bytes(items, bytes_left) if bytes_left > 0 or not pages else []
            bytes_left -= sum(len(one.body) for one in fitting)
            pages[partition] = fitting, more or len(fitting) < len(items)
        return pages

    def _page(self, request: PeekRequest, partition: int) -> Page:
        machine = self._partitions.machines[partition]
        log_ms = self._partitions.log_ms(partition)
        if request.dead:
            after = request.after[1] if partition == request.after[0] else 0
            letters = _letters(machine, request.queue, after, request.limit + 1)
            items = [_from_letter(partition, letter, log_ms) for letter in letters]
        else:
            records = islice(machine.messages(request.queue, request.newest), request.limit + 1)
            items = [_from_record(partition, record, log_ms) for record in records]
        return items[: request.limit], len(items) > request.limit


def _letters(machine: QueueMachine, queue: str, after: int, count: int) -> list[DeadLetter]:
    later = (letter for letter in machine.letters(queue) if letter.sequence > after)
    return nsmallest(count, later, key=lambda letter: letter.sequence)


def _within_bytes(
    items: Iterable[PeekedItem], bytes_left: int = RECEIVE_BYTES_MAX
) -> list[PeekedItem]:
    """Return the leading messages whose bodies fit in `bytes_left`, and always at least one."""
    return list(_fitting(items, bytes_left))


def _fitting(items: Iterable[PeekedItem], bytes_left: int) -> Iterator[PeekedItem]:
    for number, one in enumerate(items):
        bytes_left -= len(one.body)
        if bytes_left < 0 and number:
            return
        yield one


def _from_letter(partition: int, letter: DeadLetter, log_ms: int) -> PeekedItem:
    message = letter.message
    return PeekedItem(
        partition,
        letter.sequence,
        "dead",
        letter.deliveries,
        letter.tries,
        max(0, log_ms - letter.sent_ms),
        message.body,
        message.base64,
        message.headers,
        message.key,
        letter.priority,
        dead_ms=max(0, log_ms - letter.died_ms) if letter.died_ms else None,
        cause=CAUSES[letter.cause],
        reason=letter.reason or None,
    )


def _from_record(partition: int, record: Record, log_ms: int) -> PeekedItem:
    message = record.message
    state = STATES[record.state]
    has_timer = state in ("leased", "delayed")
    return PeekedItem(
        partition,
        record.sequence,
        state,
        record.deliveries,
        record.tries,
        max(0, log_ms - record.sent_ms),
        message.body,
        message.base64,
        message.headers,
        message.key,
        record.options.priority if record.options is not None else 0,
        due_ms=max(0, record.due_ms - log_ms) if has_timer else None,
    )
