"""Builds the pages of a key listing from the backing store.

Expired values are left out, and so are values that may be stale because the store has lost data.
"""

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dss.base import limits
from dss.base.slots import slot_of
from dss.server.backing_store.ports import KeyPage, ListedKey

SCANNED_KEYS_MAX: Final = 10 * limits.BATCH_ITEMS_MAX
"""The most keys that Redis scans for one page. This takes it a few milliseconds."""
BYTES_MAX: Final = 64 * limits.MIB
"""A SQLite page ends once its values total this size, because the scan reads through each value."""


class KeyQuery(msgspec.Struct, frozen=True, gc=False):
    """The arguments of a `ports.BackingStore.keys` call."""

    prefix: str
    after: str
    limit: int


class ScannedLine(msgspec.Struct, frozen=True, gc=False):
    """A key found by a scan of the backing store. Its value may be expired or stale."""

    key: str
    version: int
    expires_unix_ms: int
    content_type: str


def page(
    found: Iterable[ScannedLine], floors: Mapping[int, int], now_unix_ms: int, after: str
) -> KeyPage:
    """Build a page of a key listing from `found`, leaving out expired and possibly stale values.

    After the backing store has lost data, its remaining values may be stale. `floors` maps each
    hash slot to the highest value version that may be stale. If a slot is not in `floors`, all its
    keys are left out.
    """
    names = {}  # a dict, because Redis may return a key twice
    for line in found:
        floor = floors.get(slot_of(line.key))
        expired = 0 < line.expires_unix_ms <= now_unix_ms
        if floor is not None and line.version > floor and not expired:
            names[line.key] = ListedKey(line.key, line.content_type)
    return KeyPage(list(names.values()), after)
