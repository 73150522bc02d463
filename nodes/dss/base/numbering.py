"""Formats consecutive message ids and receipts in bulk, without a Python-level loop per number."""

from __future__ import annotations

from typing import Final

_PLAIN: Final = [str(number) for number in range(1_000)]
_PADDED: Final = [text.zfill(3) for text in _PLAIN]


def format_sequence(prefix: str, first: int, count: int, suffix: str = "") -> str:
    """Return `count` consecutive numbers, starting at `first`, as one space-separated string.

    Each number is wrapped in `prefix` and `suffix`.

    Example:
        assert format_sequence("3-", 999, 2, "-1") == "3-999-1 3-1000-1"
    """
    pieces = []
    while count > 0:
        thousands, rest = divmod(first, 1_000)
        head, tails = (f"{prefix}{thousands}", _PADDED) if thousands else (prefix, _PLAIN)
        digits = tails[rest : rest + count]
        pieces.append(head + f"{suffix} {head}".join(digits) + suffix)
        first += len(digits)
        count -= len(digits)
    return " ".join(pieces)
