"""Stores a value's hints (see `typed_values`) after its JSON text, where others ignore them.

A cached value has no field for them: its content type has at most 256 characters, and older
clients and other languages parse the whole value as JSON. All that JSON allows after a value is
whitespace. The trailer is therefore a line feed, and then the deflated hints with a space for each
0 bit and a tab for each 1 bit.
"""

import zlib
from functools import lru_cache
from typing import Any, Final

import msgspec

from dss.base.limits import VALUE_BYTES_MAX

HINTS_BYTES_MAX: Final = 4 * VALUE_BYTES_MAX
"""Bounds what a forged trailer can inflate to, and thus the time and memory of a read."""

_TO_BLANKS: Final = bytes.maketrans(b"01", b" \t")
_TO_BITS: Final = bytes.maketrans(b" \t", b"01")
_SHORT_BLANKS_MAX: Final = 2_048
"""The values of one type mostly have the same short trailer, so its hints are remembered."""
_ENDS: Final = (b" ", b"\t")


def with_trailer(text: bytes, hints: Any) -> bytes | None:
    """Append any hints. Return None if the text fits in the cache only without them."""
    if hints is None or len(text) > VALUE_BYTES_MAX:
        return text
    encoded = msgspec.json.encode(hints)
    if len(encoded) > HINTS_BYTES_MAX:
        return None
    packed = zlib.compress(encoded, wbits=-zlib.MAX_WBITS)
    bits = f"{int.from_bytes(packed):0{8 * len(packed)}b}"
    data = b"%b\n%b" % (text, bits.encode().translate(_TO_BLANKS))
    return data if len(data) <= VALUE_BYTES_MAX else None


def hints_in(data: bytes) -> Any:
    """Return the hints in a stored value, or None. Any other trailing whitespace has no meaning."""
    if data[-1:] not in _ENDS:
        return None
    blanks = data.rpartition(b"\n")[2]
    return _parse(blanks) if len(blanks) > _SHORT_BLANKS_MAX else _parse_short(blanks)


def _parse(blanks: bytes) -> Any:
    if blanks.strip(b" \t") or len(blanks) % 8:
        return None
    packed = int(blanks.translate(_TO_BITS), 2).to_bytes(len(blanks) // 8)
    try:
        text = zlib.decompressobj(-zlib.MAX_WBITS).decompress(packed, HINTS_BYTES_MAX)
        return msgspec.json.decode(text, type=dict)
    except zlib.error, msgspec.DecodeError, RecursionError:
        return None


_parse_short: Final = lru_cache(maxsize=256)(_parse)
