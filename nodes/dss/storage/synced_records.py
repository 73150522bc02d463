"""SYNCED records, with which each WAL write states how much of its segment was already synced.

They let recovery tell corruption from a torn write, even if a power loss left the separately stored
durable position (durable_mark.py) out of date. If a SYNCED record after the damage covers the
damaged offset, the data had been synced and is corrupt. Only the latest write has no later record
to confirm it.

Normally each WAL record's CRC depends on the previous record's, but damage breaks that chain. Each
SYNCED record therefore has its own checksum, keyed with the CRC at the end of the segment's
preamble (its header and checkpoints). Stale records in a recycled file have a different key. A
client cannot imitate a record in its payload, because it does not know the key (except in segment
1, whose preamble is always the same).
"""

from __future__ import annotations

import struct
from typing import Final

from dss.storage.records import extend_crc

_MAGIC: Final = b"DSSSYNC\n"
_BODY: Final = struct.Struct("<8sQ")
_CRC: Final = struct.Struct("<I")
PAYLOAD_BYTES: Final = _BODY.size + _CRC.size


def encode(key: int, offset: int) -> bytes:
    """Return the payload of a SYNCED record: the segment is durable up to `offset`."""
    body = _BODY.pack(_MAGIC, offset)
    return body + _CRC.pack(extend_crc(key, body))


def decode(key: int, payload: bytes) -> int | None:
    """Return the durable offset that a SYNCED record states, or None if its checksum is wrong."""
    if len(payload) != PAYLOAD_BYTES or not payload.startswith(_MAGIC):
        return None
    body = payload[: _BODY.size]
    if _CRC.unpack_from(payload, _BODY.size)[0] != extend_crc(key, body):
        return None
    offset: int = _BODY.unpack(body)[1]
    return offset


def max_synced_offset(data: bytes, start: int, key: int) -> int:
    """Return the largest offset confirmed by a SYNCED record at or after `start`, or 0 if none."""
    best = 0
    at = data.find(_MAGIC, start)
    while at >= 0:
        offset = decode(key, data[at : at + PAYLOAD_BYTES])
        if offset is not None and best < offset <= at:
            best = offset
        at = data.find(_MAGIC, at + 1)
    return best
