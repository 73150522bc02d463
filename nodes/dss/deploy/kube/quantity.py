"""Parse Kubernetes quantities (`1Gi`, `500m`) and convert them to canonical form.

The API server stores quantities in canonical form. A quantity sent in any other form would look
like drift in every reconcile.
"""

import re
from fractions import Fraction
from math import ceil
from typing import Final

_BINARY: Final = ("", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei")
_DECIMAL: Final = {"n": -3, "u": -2, "m": -1, "": 0, "k": 1, "M": 2, "G": 3, "T": 4, "P": 5, "E": 6}
_QUANTITY_PATTERN: Final = re.compile(r"([0-9]+(?:\.[0-9]+)?)([a-zA-Z]*)")


def canonical(quantity: str | int) -> str:
    """Return the canonical form of a quantity: 1024Mi becomes 1Gi, and 1000m becomes 1.

    Raises:
        ValueError: the quantity is malformed.
    """
    value = value_of(quantity)
    if str(quantity).endswith("i") and value >= 1024:
        return _binary(ceil(value))
    return _decimal(ceil(value * 1000**3))


def value_of(quantity: str | int) -> Fraction:
    """Return the numeric value of a quantity in its base unit, such as bytes or cores.

    Raises:
        ValueError: the quantity is malformed.
    """
    match = _QUANTITY_PATTERN.fullmatch(str(quantity))
    if match is None:
        raise ValueError(f"invalid quantity: {quantity!r}")
    suffix = match[2]
    if suffix in _BINARY[1:]:
        unit = Fraction(1024) ** _BINARY.index(suffix)
    elif suffix in _DECIMAL:
        unit = Fraction(1000) ** _DECIMAL[suffix]
    else:
        raise ValueError(f"invalid quantity: {quantity!r}")
    return Fraction(match[1]) * unit


def _binary(value: int) -> str:
    power = 0
    while value % 1024 == 0 and power < len(_BINARY) - 1:
        value //= 1024
        power += 1
    return f"{value}{_BINARY[power]}"


def _decimal(nano: int) -> str:
    suffixes = list(_DECIMAL)
    power = 0
    if not nano:
        return "0"
    while nano % 1000 == 0 and power < len(suffixes) - 1:
        nano //= 1000
        power += 1
    return f"{nano}{suffixes[power]}"
