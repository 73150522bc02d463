"""The encoding of the entries of a journal."""

from collections.abc import Iterator, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.errors import Unavailable
from dss.base.journals import Outcomes, Signal, Step
from dss.server.core.payloads import Payloads
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.commands import NewEntry
from dss.server.core.queues.workflows.runs import Entry
from dss.server.services.queues.payloads import PayloadLoader

INLINE_CHARS_MAX: Final = 256
"""A longer value is an entry of its own."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Step | Signal | Outcomes).decode


def new_entry(item: Step | Signal) -> NewEntry:
    if item.value is None or len(item.value) <= INLINE_CHARS_MAX:
        return NewEntry(_encode(item))
    return NewEntry(_encode(replace(item, value="")), item.value.encode())


async def read_entries(
    loader: PayloadLoader, machine: QueueMachine, sequences: Sequence[int]
) -> list[bytes]:
    """Return the payloads of entries. Raise Unavailable if one cannot be read."""
    buffered = machine.payloads.get(sequences)
    unread = [each for each, payload in zip(sequences, buffered, strict=True) if payload is None]
    found: Payloads = await loader.read(machine.partition, unread) if unread else {}
    if len(found) < len(unread):
        raise Unavailable(
            f"no replica of partition {machine.partition} has supplied a run's journal",
            retry_after_ms=1_000,
        )
    return [payload or found[each] for each, payload in zip(sequences, buffered, strict=True)]


def data_of(payload: bytes) -> memoryview:
    """Return an entry without its time."""
    return memoryview(payload)[runs.TIME.size :]


def decoded(
    entries: Sequence[Entry], payloads: Sequence[bytes], earlier_signals: int
) -> Iterator[Step | Signal | Outcomes]:
    """Yield the entries with their times, and with their values if `entries` has those."""
    value = None
    for entry, payload in zip(entries, payloads, strict=True):
        if entry.type == runs.VALUE:
            value = str(data_of(payload), "utf-8")
            continue
        changes: dict[str, object] = {"at_ms": runs.TIME.unpack_from(payload)[0]}
        if value is not None:
            changes["value"], value = value, None
        if entry.type == runs.SIGNAL:
            changes["number"] = earlier_signals
            earlier_signals += 1
        yield replace(_decode(data_of(payload)), **changes)
