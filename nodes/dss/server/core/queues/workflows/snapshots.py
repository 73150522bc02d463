"""The part of a snapshot that has a partition's runs and links."""

from collections.abc import Iterator, Sequence
from functools import cached_property
from itertools import batched, chain
from typing import Final

import msgspec

from dss.server.core.machine import array_header
from dss.server.core.queues.workflows.runs import ENTRY, Journal, Link, Run
from dss.server.core.queues.workflows.store import Images, WorkflowStore
from dss.server.core.queues.workflows.table import Table, encode

_CHUNK_ITEMS: Final = 1_000
_decode_runs: Final = msgspec.msgpack.Decoder(list[tuple[int, Run]]).decode
_decode_links: Final = msgspec.msgpack.Decoder(list[tuple[bytes, Link]]).decode
_decode_journal: Final = msgspec.msgpack.Decoder(Journal).decode
_split_items: Final = msgspec.msgpack.Decoder(list[tuple[msgspec.Raw, msgspec.Raw]]).decode


class WorkflowsState(msgspec.Struct, frozen=True, array_like=True):
    """See `WorkflowStore`. Each table is a list of encoded lists of its items."""

    closures: int
    forgotten: int
    closed: dict[bytes, int]
    images: dict[str, Images]
    runs: list[msgspec.Raw]
    links: list[msgspec.Raw]


def is_needed(store: WorkflowStore) -> bool:
    """Return False if a snapshot omits this part, as it always does below feature level 8."""
    has_images = any(images.size for images in store.images.values())
    return bool(store.runs.items or store.links.items or store.closures or has_images)


def pieces(store: WorkflowStore) -> Iterator[bytes]:
    """Yield an encoded `WorkflowsState`."""
    head = (store.closures, store.forgotten, store.closed, store.images)
    yield array_header(len(head) + 2) + b"".join(map(encode, head))
    yield from _table_pieces(store.runs)
    yield from _table_pieces(store.links)


def _table_pieces[Key: (int, bytes), Item: (Run, Link)](table: Table[Key, Item]) -> Iterator[bytes]:
    items = table.items
    yield array_header(len(range(0, len(items), _CHUNK_ITEMS)))
    for chunk in batched(items.items(), _CHUNK_ITEMS, strict=False):
        yield encode(
            [(key, msgspec.Raw(item) if isinstance(item, bytes) else item) for key, item in chunk]
        )


def load(saved: WorkflowsState) -> WorkflowStore:
    store = WorkflowStore()
    store.closures = saved.closures
    store.forgotten = saved.forgotten
    store.closed = saved.closed
    store.images = saved.images
    for chunk in saved.runs:
        for sequence, run in _decode_runs(chunk):
            store.runs.add(sequence, run)
            if run.first_sequence:
                store.continued[run.first_sequence] = sequence
        store.flush()
    for chunk in saved.links:
        for gather_id, link in _decode_links(chunk):
            store.links.add(gather_id, link)
        store.flush()
    return store


class EntryPayloads:
    """The payloads of some encoded journals. Like `RecordPayloads`, it is a part of `LiveBlocks`.

    It decodes the journals on demand, because it is created on the event loop.
    """

    def __init__(self, journals: Sequence[bytes]) -> None:
        self._journals = journals

    def sizes(self) -> list[tuple[int, int]]:
        entries = b"".join([journal.entries for journal in map(_decode_journal, self._journals)])
        return [(sequence, size) for sequence, size, _ in ENTRY.iter_unpack(entries)]

    @cached_property
    def _range(self) -> tuple[int, int]:
        sequences = [sequence for sequence, _ in self.sizes()]
        return min(sequences, default=0), max(sequences, default=0)

    def may_overlap(self, after: int, through: int) -> bool:
        low, high = self._range
        return after < high and low <= through


def live_payloads(store: WorkflowStore) -> Iterator[EntryPayloads]:
    journals = [
        item if type(item) is bytes else encode((item.queue, item.entries, item.size))  # type: ignore[union-attr]
        for item in chain(store.runs.items.values(), store.links.items.values())
    ]
    return map(EntryPayloads, batched(journals, _CHUNK_ITEMS, strict=False))


def saved_payloads(saved: WorkflowsState) -> Iterator[EntryPayloads]:
    for chunk in chain(saved.runs, saved.links):
        yield EntryPayloads([bytes(journal) for _, journal in _split_items(chunk)])
