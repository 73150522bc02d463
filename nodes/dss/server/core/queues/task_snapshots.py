"""The part of a snapshot that has a partition's ended records, aliases, tombstones and holds."""

from collections.abc import Iterable, Iterator, Mapping
from itertools import batched, chain
from operator import attrgetter
from typing import Final

import msgspec

from dss.base.task_ids import TaskKind
from dss.server.core.machine import array_header
from dss.server.core.queues.page_groups import (
    PAGE_ROW_BYTES,
    PageGroup,
    pack_kept,
    unpack_kept,
    unpack_pages,
)
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import RecordStore
from dss.server.core.queues.task_records import decode_head
from dss.server.core.queues.task_tables import TaskTables

_CHUNK_ITEMS: Final = 2_000
_parts: Final = attrgetter("pages", "kept", "fingerprints", "owners", "offsets")
_encode: Final = msgspec.msgpack.Encoder().encode
_decode_pairs: Final = msgspec.msgpack.Decoder(list[tuple[bytes, int]]).decode
_decode_ended: Final = msgspec.msgpack.Decoder(list[tuple[int, tuple[bytes, int]]]).decode


class GroupState(msgspec.Struct, frozen=True, array_like=True):
    """A `PageGroup` whose bytes are still in the snapshot."""

    dropped: int
    low: int
    pages: memoryview
    kept: memoryview
    fingerprints: memoryview
    owners: memoryview
    offsets: memoryview


class SeriesState(msgspec.Struct, frozen=True, array_like=True):
    queue: str
    retention_class: int
    opened_at_ms: int
    highs: list[int]
    open: list[bytes]
    groups: list[GroupState]


class TablesState(msgspec.Struct, frozen=True, array_like=True):
    """See `TaskTables`. Each of the large tables is a list of encoded lists of its items."""

    queue: str
    holds: dict[int, int]
    aliases: list[msgspec.Raw]
    ended: list[msgspec.Raw]
    tombstones: list[msgspec.Raw]


class TasksState(msgspec.Struct, frozen=True, array_like=True):
    newest: int
    refuses_results: bool
    series: list[SeriesState]
    tables: list[TablesState]
    outlasted: list[tuple[str, TaskKind, int]]


def is_needed(records: RecordStore, queues: Iterable[Queue]) -> bool:
    """Return False if a snapshot omits this part, as it always does below feature level 8."""
    has_tables = any(queue.tasks.memory for queue in queues)
    return bool(records.newest or records.refuses_results or has_tables)


def pieces(records: RecordStore, queues: Iterable[Queue]) -> Iterator[bytes]:
    """Yield an encoded `TasksState`. The large parts of a group are yielded without a copy."""
    all_series = records.in_order()
    yield array_header(5) + _encode(records.newest) + _encode(records.refuses_results)
    yield array_header(len(all_series))
    for queue, number, series in all_series:
        head = (queue, number, series.opened_at_ms, series.highs, series.open)
        yield array_header(6) + b"".join(map(_encode, head)) + array_header(len(series.groups))
        for group in series.groups:
            yield array_header(7) + _encode(group.dropped) + _encode(group.low)
            for data in _parts(group):
                yield b"\xc6" + len(data).to_bytes(4)  # The header of a byte string.
                yield data
    with_tables = [queue for queue in queues if queue.tasks.memory]
    yield array_header(len(with_tables))
    for each in with_tables:
        tables = each.tasks
        yield array_header(5) + _encode(each.name) + _encode(tables.holds)
        for table in (tables.aliases, tables.ended, tables.tombstones):
            yield array_header(len(range(0, len(table), _CHUNK_ITEMS)))
            yield from map(_encode, batched(table.items(), _CHUNK_ITEMS, strict=False))
    outlasted = records.outlasted.items()
    yield _encode(sorted((name, *item) for name, kinds in outlasted for item in kinds.items()))


def load_records(saved: TasksState, spilled: int, current: RecordStore) -> RecordStore:
    """Build the records of a snapshot.

    No budget has memory for a second index. The groups therefore share all equal parts with
    `current`, which may change meanwhile. To make up for its other parts, as many bytes stay in the
    snapshot until `finish_loading`.
    """
    known = _groups_by_last_page(current)
    groups = [[_group(group, known) for group in state.groups] for state in saved.series]
    shared_bytes = sum([_own_bytes(group) for group in chain.from_iterable(groups)])
    obsolete_bytes = sum([group.size for group in known.values()]) - shared_bytes
    records = RecordStore()
    records.newest = saved.newest
    records.refuses_results = saved.refuses_results
    for state, series_groups in zip(saved.series, groups, strict=True):
        series = records.series(state.queue, state.retention_class)
        series.highs = state.highs
        for group in series_groups:
            series.load_group(group if obsolete_bytes > 0 else _copied(group))
            obsolete_bytes -= group.size - _own_bytes(group)
        kept_bytes = sum([decode_head(encoded).payload_bytes for encoded in state.open])
        series.append(state.open, kept_bytes, state.opened_at_ms)
        for sequence in filter(spilled.__lt__, series.kept_payloads()):
            records.keep(sequence)
    for queue, kind, until_ms in saved.outlasted:
        records.outlast(queue, kind, until_ms)
    return records


def finish_loading(records: RecordStore, replaced: RecordStore) -> None:
    """Free the index of `replaced`, and then copy the parts of `records` that are still views.

    This copies much only if many records have expired while the replica was behind.
    """
    for _, _, series in replaced.in_order():
        series.groups = []
    for _, _, series in records.in_order():
        series.groups = list(map(_copied, series.groups))


def _groups_by_last_page(records: RecordStore) -> dict[bytes, PageGroup]:
    # Each `list` takes an atomic copy, because the event loop may be changing `records`.
    all_series = [
        one for classes in list(records.queues.values()) for one in list(classes.values())
    ]
    return {
        group.pages[-PAGE_ROW_BYTES:]: group
        for series in all_series
        for group in list(series.groups)
    }


def _group(saved: GroupState, known: Mapping[bytes, PageGroup]) -> PageGroup:
    """Return a group whose parts are those of a known group, or else views of the snapshot."""
    old = known.get(bytes(saved.pages[-PAGE_ROW_BYTES:]), PageGroup())
    pairs = zip(_parts(old), _parts(saved), strict=True)
    parts = [part if part == bytes(view) else view for part, view in pairs]
    return PageGroup(saved.dropped, saved.low, *parts)


def _own_bytes(group: PageGroup) -> int:
    """Return the size of those parts of a group that are no views."""
    return sum([len(part) for part in _parts(group) if isinstance(part, bytes)])


def _copied(group: PageGroup) -> PageGroup:
    return PageGroup(group.dropped, group.low, *map(bytes, _parts(group)))


def load_tables(tables: TaskTables, saved: TablesState) -> None:
    tables.holds = saved.holds
    for key, sequence in chain.from_iterable(map(_decode_pairs, saved.aliases)):
        tables.add_alias(key, sequence)
    tables.ended = dict(chain.from_iterable(map(_decode_ended, saved.ended)))
    tables.tombstones = dict(chain.from_iterable(map(_decode_pairs, saved.tombstones)))
    tables.count_memory()


class RecordPayloads(msgspec.Struct, frozen=True):
    """Some closed pages, and the payloads that records keep, as `PageGroup` encodes them."""

    pages: bytes
    kept: bytes

    def sizes(self) -> list[tuple[int, int]]:
        """Return (sequence number, size) of all these payloads."""
        pages = [(page.sequence, page.size) for page in unpack_pages(self.pages)]
        return [*pages, *unpack_kept(self.kept)]

    def may_overlap(self, after: int, through: int) -> bool:
        """Return False if no payload is in a range of sequence numbers."""
        if not self.pages:
            return True
        group = PageGroup(pages=self.pages)
        # A kept payload is older than its page.
        is_early = bool(self.kept) or group.page(0).sequence <= through
        return is_early and after < group.page(-1).sequence


def live_payloads(records: RecordStore) -> Iterator[RecordPayloads]:
    for _, _, series in records.in_order():
        yield RecordPayloads(b"", pack_kept(series.open_heads()))
        yield from (RecordPayloads(group.pages, group.kept) for group in series.groups)


def saved_payloads(saved: TasksState) -> Iterator[RecordPayloads]:
    for series in saved.series:
        yield RecordPayloads(b"", pack_kept(list(map(decode_head, series.open))))
        yield from (RecordPayloads(bytes(one.pages), bytes(one.kept)) for one in series.groups)
