"""The hash slots of cache keys. Nodes and clients must compute the same slot for a key."""

from functools import lru_cache
from hashlib import blake2b
from typing import Final

SLOTS: Final = 1_024
"""The number of hash slots that cache keys map to. It is large enough to spread keys evenly over 9
nodes, and small enough that all slots can be listed.
"""
_RECENT_KEYS_MAX: Final = 256
"""A node needs a key's slot several times per request, so `slot_of` remembers recent keys."""


def point(data: bytes) -> int:
    """Hash `data` to a position on the ring, with 0 <= position < 2**64."""
    return int.from_bytes(blake2b(data, digest_size=8).digest(), "big")


@lru_cache(_RECENT_KEYS_MAX)
def slot_of(key: str) -> int:
    """Return the slot of a cache key: the BLAKE2b-64 hash of its UTF-8 form, modulo SLOTS."""
    return point(key.encode("utf-8", "surrogatepass")) % SLOTS
