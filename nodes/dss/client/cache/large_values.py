"""Stores the integrations' messages, results and cached values that exceed the nodes' size limit.

This is the claim-check pattern. The data is split into chunks, which are cache values with the keys
`OWNER/ID/0`, `OWNER/ID/1` and so on. A short reference then takes the place of the data. The chunks
are written first and never change, so a reader gets either all of the data or nothing.

A reference has no key in it. Its reader supplies the owner, so a forged reference cannot make the
reader fetch or delete unrelated keys.
"""

import os
from contextlib import suppress
from typing import Final

from dss.base.errors import DssError, TooLarge
from dss.base.large_references import CHUNK_BYTES as CHUNK_BYTES
from dss.base.large_references import chunk_keys as chunk_keys
from dss.base.large_references import is_reference as is_reference
from dss.base.limits import CACHE_TTL_MS_MAX, LARGE_VALUE_BYTES_MAX
from dss.base.task_formats import LARGE_VALUE_START
from dss.client.cache.cache import Cache

MARGIN_S: Final = 60.0
"""How much longer than their reference the chunks are kept, because they are written first."""


def new_reference(data: bytes, bytes_max: int = LARGE_VALUE_BYTES_MAX) -> bytes:
    """Return a unique reference for `data`, or raise TooLarge."""
    if len(data) > bytes_max:
        raise TooLarge(
            f"the data has {len(data):,} bytes, and DSS stores at most {bytes_max:,}. "
            "Compress it, or store it elsewhere and pass a reference",
            limit=bytes_max,
        )
    return b"%b%b %d\n" % (LARGE_VALUE_START, os.urandom(16).hex().encode(), len(data))


async def store(
    cache: Cache, owner: str, data: bytes, ttl_s: float | None, reference: bytes = b""
) -> bytes:
    """Write the chunks of `data`, and return its reference, which by default is a new one."""
    reference = reference or new_reference(data)
    try:
        for start, key in chunk_keys(owner, reference).items():
            await cache.set(key, data[start : start + CHUNK_BYTES], ttl=_with_margin(ttl_s))
    except DssError:
        await discard(cache, owner, reference)
        raise
    return reference


async def load(cache: Cache, owner: str, reference: bytes) -> bytes | None:
    """Return the data of a reference, or None if a chunk is missing."""
    chunks = []
    for key in chunk_keys(owner, reference).values():
        entry = await cache.entry(key)
        if entry is None or not isinstance(entry.value, bytes):
            return None
        chunks.append(entry.value)
    return b"".join(chunks) or None


async def touch(cache: Cache, owner: str, reference: bytes, ttl_s: float | None) -> None:
    """Set a new TTL on the chunks of a reference."""
    for key in chunk_keys(owner, reference).values():
        await cache.touch(key, _with_margin(ttl_s))


async def discard(cache: Cache, owner: str, reference: bytes) -> None:
    """Delete the chunks of a reference. If that fails, leave them to expire."""
    with suppress(DssError):
        await cache.delete_many(chunk_keys(owner, reference).values())


def _with_margin(ttl_s: float | None) -> float | None:
    if ttl_s is None or ttl_s + MARGIN_S > CACHE_TTL_MS_MAX / 1_000:
        return None
    return ttl_s + MARGIN_S
