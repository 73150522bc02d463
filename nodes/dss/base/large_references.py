"""The stored format of a reference to a large value. See client/cache/large_values.py."""

import re
from typing import Final

from dss.base.limits import CHUNKED_VALUE_BYTES_MAX, KIB
from dss.base.names import fitting_key
from dss.base.task_formats import LARGE_VALUE_START

CHUNK_BYTES: Final = 512 * KIB
"""Part of the stored format. One chunk is in flight at a time, so other requests can pass."""

_REFERENCE: Final = re.compile(LARGE_VALUE_START + rb"([0-9a-f]{32}) ([0-9]{1,9})\n")


def is_reference(value: object) -> bool:
    """Return True if the value starts with a reference. The owner may append data of its own."""
    return isinstance(value, bytes) and _REFERENCE.match(value) is not None


def chunk_keys(owner: str, reference: bytes) -> dict[int, str]:
    """Return the key of each chunk, by its offset in the data."""
    found = _REFERENCE.match(reference)
    if found is None or int(found[2]) > CHUNKED_VALUE_BYTES_MAX:
        return {}
    starts = enumerate(range(0, int(found[2]), CHUNK_BYTES))
    return {start: fitting_key(f"{owner}/{found[1].decode()}/{n}") for n, start in starts}
