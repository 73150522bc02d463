"""Builds the pages of a key listing, leaving out values that have expired or count as lost."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from dss.base import limits
from dss.core.ring.ring import slot_of
from dss.memory.ports import KeyPage, ListedKey

SCANNED_KEYS_MAX: Final = 10 * limits.BATCH_ITEMS_MAX
"""The most keys that Redis scans for one page. This takes it a few milliseconds."""
BYTES_MAX: Final = 64 * limits.MIB
"""A SQLite page ends once its values total this size, because the scan reads through each value."""


class KeyQuery(msgspec.Struct, frozen=True, gc=False):
    """The arguments of a `ports.Memory.keys` call."""

    prefix: str
    after: str
    limit: int


class ScannedLine(msgspec.Struct, frozen=True, gc=False):
    """The metadata of a stored value, before it is checked for expiry and loss."""

    key: str
    version: int
    expires_unix_ms: int
    content_type: str


def page(
    found: Iterable[ScannedLine], floors: Mapping[int, int], now_unix_ms: int, after: str
) -> KeyPage:
    """Return a page with those lines in `found` that have a live value.

    `floors` has an entry for each slot with a record in the store. Values in other slots count as
    missing.
    """
    names = {}  # a dict, because Redis may return a key twice
    for line in found:
        floor = floors.get(slot_of(line.key))
        expired = 0 < line.expires_unix_ms <= now_unix_ms
        if floor is not None and line.version > floor and not expired:
            names[line.key] = ListedKey(line.key, line.content_type)
    return KeyPage(list(names.values()), after)
