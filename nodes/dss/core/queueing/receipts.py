"""What clients call a message and one delivery of it: ids and receipts."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from typing import Annotated

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import RECORD_BATCH_MESSAGES_MIN
from dss.base.numbering import format_sequence

_Number = Annotated[int, msgspec.Meta(le=2**63 - 1)]
_decode_deliveries = msgspec.json.Decoder(tuple[tuple[_Number, _Number], ...]).decode


def message_id(partition: int, sequence: int) -> str:
    """A message's id: unique for ever, as a partition never counts a sequence twice."""
    return f"{partition}-{sequence}"


def parse_id(text: str) -> tuple[int, int]:
    """(partition, sequence) of a message's id.

    Raises:
        Invalid: it is none.
    """
    numbers = _numbers(text, 2)
    if numbers is None:
        raise Invalid(f"{text[:64]!r} is not a message's id: use the one that send gave")
    return numbers[0], numbers[1]


def receipt(partition: int, sequence: int, deliveries: int) -> str:
    """The name of one delivery of one message. Clients that get brief answers write it, too."""
    return f"{partition}-{sequence}-{deliveries}"


def parse_receipt(text: str) -> tuple[int, int, int]:
    """(partition, sequence, deliveries) of a receipt.

    Raises:
        Invalid: it is none.
    """
    numbers = _numbers(text, 3)
    if numbers is None:
        raise Invalid(f"{text[:64]!r} is not a receipt: use the one that receive gave")
    return numbers[0], numbers[1], numbers[2]


def deliveries_of(texts: Sequence[str]) -> tuple[int, tuple[tuple[int, int], ...]] | None:
    """(partition, deliveries) of receipts, in one pass, if they are all of one partition and as
    `receipt` wrote them. None: `parse_receipt` has to look at each."""
    first = _numbers(texts[0], 3) if texts else None
    if first is None or "".join(texts).encode("ascii", "replace").translate(None, b"0123456789-"):
        return None
    # ";3-7-1;3-8-1" becomes "[[7,1],[8,1]]". A ";" that is left is no JSON.
    pairs = f";{';'.join(texts)}".replace(f";{first[0]}-", "],[").replace("-", ",")
    try:
        return first[0], _decode_deliveries(f"[{pairs.removeprefix('],')}]]")
    except msgspec.DecodeError:
        return None


def runs_of(texts: Sequence[str]) -> tuple[int, tuple[tuple[int, int], ...]] | None:
    """(partition, AckRuns.runs), if the receipts are of first deliveries in one partition, and
    mostly count up."""
    runs: list[tuple[int, int]] = []
    partition = at = 0
    while at < len(texts):
        if (
            len(runs)
            >= min(len(texts), 2 * RECORD_BATCH_MESSAGES_MIN + at) // RECORD_BATCH_MESSAGES_MIN
        ):
            return None
        numbers = _numbers(texts[at], 3)
        if numbers is None or (runs and numbers[0] != partition):
            return None
        partition, first, _ = numbers
        count = _counting_up(texts, at, partition, first)
        if not count or first + count > 2**63:
            return None
        runs.append((first, count))
        at += count
    return (partition, tuple(runs)) if runs else None


def _counting_up(texts: Sequence[str], at: int, partition: int, first: int) -> int:
    """How many from `at` on are the receipts of `first` and its followers; 0: it is not known."""

    def breaks(step: int) -> bool:
        return texts[at + step] != receipt(partition, first + step, 1)

    count = len(texts) - at
    if breaks(count - 1):
        count = bisect_left(range(count), True, key=breaks)
    right = format_sequence(f"{partition}-", first, count, "-1")
    return count if " ".join(texts[at : at + count]) == right else 0


def _numbers(text: str, count: int) -> list[int] | None:
    """The `count` numbers of an id or a receipt."""
    parts = text.split("-")
    if len(text) > 64 or len(parts) != count:
        return None
    try:
        numbers = [int(part) for part in parts]
    except ValueError:
        return None
    return numbers if min(numbers) >= 0 and max(numbers) < 2**63 else None
