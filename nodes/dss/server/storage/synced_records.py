"""SYNCED records, with which each WAL write states how much of its segment was already synced.

Recovery uses these records to tell corruption from a torn write. A separate file stores the same
information (durable_mark.py), but a power loss can leave that file out of date. When recovery finds
a damaged record, it searches the rest of the segment for SYNCED records. If one of them states that
the damaged offset had been synced, the damage is corruption. Only the latest write cannot be
checked this way, because no SYNCED record follows it.

Each WAL record's CRC depends on the previous record's CRC, so ordinary records after the damage
cannot be verified. Each SYNCED record therefore has an additional, independent checksum. The key of
that checksum is the last CRC of the header and metadata records that start the segment. Stale
SYNCED records in a reused segment file have a different key, so they are ignored. A client cannot
forge a SYNCED record inside its own data, because it does not know the key. The exception is
segment 1, which always starts with the same records.
"""

import struct
from typing import Final

from dss.server.storage.records import extend_crc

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
    """Search `data` from `start` for SYNCED records, and return the largest offset they state.

    Each such record states that the segment was durable up to an offset. Return 0 if none is found.
    """
    best = 0
    at = data.find(_MAGIC, start)
    while at >= 0:
        offset = decode(key, data[at : at + PAYLOAD_BYTES])
        if offset is not None and best < offset <= at:
            best = offset
        at = data.find(_MAGIC, at + 1)
    return best
