"""Parses the sizes that users write, in options of the SDK and of the command line."""

import re
from typing import Final

_SIZE: Final = re.compile(r"([0-9]{1,15})(?:\.([0-9]{1,9}))?\s*(?:([kmgt])(i?))?b?", re.IGNORECASE)


def parse_size(text: str) -> int | None:
    """Parse `1000`, `64MiB` (powers of 1024) or `1.5 GB` (powers of 1000), or return None."""
    found = _SIZE.fullmatch(text.strip())
    if found is None:
        return None
    digits, decimals, prefix, binary = found.groups("")
    if not prefix:
        return None if decimals.strip("0") else int(digits)
    unit: int = (1024 if binary else 1000) ** ("kmgt".index(prefix.lower()) + 1)
    scale: int = 10 ** len(decimals)
    return int(digits + decimals) * unit // scale
