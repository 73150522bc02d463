"""Opaque pagination cursors for lock listings.

A cursor is a lock name with a checksum, so an invalid cursor can be rejected. Without the checksum,
an invalid cursor would be taken for a lock name, and could silently end the listing early.
"""

import base64
import binascii
from zlib import crc32

_CHECK_BYTES = 4


def encode_cursor(name: str) -> str:
    """Return the URL-safe cursor of the page that starts after the lock `name`."""
    data = name.encode()
    return base64.urlsafe_b64encode(crc32(data).to_bytes(_CHECK_BYTES) + data).decode().rstrip("=")


def decode_cursor(cursor: str) -> str | None:
    """Return the lock name in `cursor`, or None if `encode_cursor` did not produce it."""
    try:
        data = base64.b64decode(cursor + "=" * (-len(cursor) % 4), b"-_", validate=True)
        check, name = data[:_CHECK_BYTES], data[_CHECK_BYTES:]
        return name.decode() if crc32(name).to_bytes(_CHECK_BYTES) == check else None
    except binascii.Error, ValueError:
        return None
