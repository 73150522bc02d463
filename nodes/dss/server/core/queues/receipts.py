"""The text form of message ids and receipts. A receipt identifies one delivery of a message.

A receipt is `partition-sequence-number`. The partition stores this *receipt number* with the lease,
and accepts no other number until the lease ends.

From feature level 4, the receipt number is a secret. The leader draws it at random and puts it into
the receive command, so it is replicated like any other state and depends on no key. The messages
that one command leases share its secret, which is safe because they all go to one client.

A lease from below that level has its message's delivery count as its receipt number, which anyone
who may peek can read.
"""

from bisect import bisect_left
from collections.abc import Sequence
from typing import Annotated, Final

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import COMPACT_BATCH_ITEMS_MIN

SECRET_MIN: Final = 2**62
"""A secret is this number plus 62 random bits. It therefore never equals a delivery count, and
older releases, which accept numbers below 2**63, can parse and forward its receipt.
"""

ReceiptRange = tuple[int, int, int]
"""The receipts of consecutive messages: (first sequence number, count, their receipt number)."""

_Number = Annotated[int, msgspec.Meta(le=2**63 - 1)]
_decode_deliveries = msgspec.json.Decoder(tuple[tuple[_Number, _Number], ...]).decode


def message_id(partition: int, sequence: int) -> str:
    """Format a message id. It is unique because a partition never reuses a sequence number."""
    return f"{partition}-{sequence}"


def parse_id(text: str) -> tuple[int, int]:
    """Parse a message id into (partition, sequence).

    Raises:
        Invalid: `text` is not a message id.
    """
    numbers = _numbers(text, 2)
    if numbers is None:
        raise Invalid(f"{text[:64]!r} is not a message id: use the id returned by send")
    return numbers[0], numbers[1]


def receipt(partition: int, sequence: int, number: int) -> str:
    """Format a receipt, the string with which a consumer acknowledges one delivery of a message.

    A client can ask for responses that omit receipts. It then builds them itself, so it depends on
    this format.
    """
    return f"{partition}-{sequence}-{number}"


def parse_receipt(text: str) -> tuple[int, int, int]:
    """Parse a receipt into (partition, sequence, receipt number).

    Raises:
        Invalid: `text` is not a receipt.
    """
    numbers = _numbers(text, 3)
    if numbers is None:
        raise Invalid(f"{text[:64]!r} is not a receipt: use the one returned by receive")
    return numbers[0], numbers[1], numbers[2]


def parse_receipts(texts: Sequence[str]) -> tuple[int, tuple[tuple[int, int], ...]] | None:
    """Parse receipts in a single pass, into (partition, [(sequence, receipt number), ...]).

    Return None if the receipts belong to several partitions, and possibly if they differ from the
    format of `receipt`. The caller then falls back to `parse_receipt`. With that alone, a queue
    whose batches are acknowledged out of order has 5% less throughput.
    """
    first = _numbers(texts[0], 3) if texts else None
    if first is not None and len(texts) == 1:
        return first[0], ((first[1], first[2]),)
    if first is None or "".join(texts).encode("ascii", "replace").translate(None, b"0123456789-"):
        return None
    # ";3-7-1;3-8-1" becomes "[[7,1],[8,1]]". A receipt of another partition leaves a ";" behind,
    # which the JSON decoder rejects.
    pairs = f";{';'.join(texts)}".replace(f";{first[0]}-", "],[").replace("-", ",")
    try:
        return first[0], _decode_deliveries(f"[{pairs.removeprefix('],')}]]")
    except msgspec.DecodeError:
        return None


def receipt_ranges(texts: Sequence[str]) -> tuple[int, tuple[ReceiptRange, ...]] | None:
    """Compress receipts into (partition, ranges).

    Return None unless all the messages are in one partition, and mostly form long ranges.
    """
    ranges: list[ReceiptRange] = []
    partition = at = 0
    while at < len(texts):
        if (
            len(ranges)
            >= min(len(texts), 2 * COMPACT_BATCH_ITEMS_MIN + at) // COMPACT_BATCH_ITEMS_MIN
        ):
            return None
        numbers = _numbers(texts[at], 3)
        if numbers is None or (ranges and numbers[0] != partition):
            return None
        partition, first, number = numbers
        count = _consecutive_count(texts, at, partition, first, number)
        if not count or first + count > 2**63:
            return None
        ranges.append((first, count, number))
        at += count
    return (partition, tuple(ranges)) if ranges else None


def _consecutive_count(
    texts: Sequence[str], at: int, partition: int, first: int, number: int
) -> int:
    """Count the receipts, starting at `texts[at]`, whose sequence numbers count up from `first`.

    They must all have the receipt number `number`. A binary search guesses where the range ends. If
    a full check of that range then finds a receipt that does not belong, the result is 0.
    """

    def breaks(step: int) -> bool:
        return texts[at + step] != receipt(partition, first + step, number)

    count = len(texts) - at
    if breaks(count - 1):
        count = bisect_left(range(count), True, key=breaks)
    prefix, suffix = f"{partition}-", f"-{number}"
    expected = [f"{prefix}{sequence}{suffix}" for sequence in range(first, first + count)]
    return count if list(texts[at : at + count]) == expected else 0


def _numbers(text: str, count: int) -> list[int] | None:
    """Parse `count` dash-separated numbers, or return None if `text` is malformed."""
    parts = text.split("-")
    if len(text) > 64 or len(parts) != count:
        return None
    try:
        numbers = list(map(int, parts))
    except ValueError:
        return None
    return numbers if min(numbers) >= 0 and max(numbers) < 2**63 else None
