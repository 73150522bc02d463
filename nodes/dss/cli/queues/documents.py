"""Recognizes pretty-printed JSON in the input of `dss queue send -`, whose lines are fragments."""

import json
import re
from collections.abc import Iterator, Sequence
from itertools import chain, islice
from typing import Final

from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX

_START_LINES_MAX: Final = 10
"""A document must start within this many non-blank lines, which leaves room for a title or a
comment. JSON further down is part of a text, such as a log.
"""
_ONLY_OPENS: Final = re.compile(r"[\[{][\[{\s]*((//|/\*|#).*)?")
_ADVICE: Final = {
    "[": ("array", "To send each element, pipe the input through jq -c '.[]', or through jq -c . "
                   "to send the array as one message"),
    "{": ("object", "Pipe the input through jq -c . to put each object on one line"),
}  # fmt: skip


def refusing_documents(lines: Iterator[str]) -> Iterator[str]:
    """Return the same lines, or raise Invalid if they start with JSON that spans several lines."""
    head: list[str] = []
    filled: list[tuple[int, str]] = []
    for number, line in enumerate(islice(lines, BATCH_ITEMS_MAX), 1):
        head.append(line)
        if len(line) > BODY_BYTES_MAX:  # It arrives in pieces, and is refused for its length.
            break
        # UTF-16 without a byte order mark has been decoded with a NUL beside each character.
        if text := line.replace("\0", "").replace("\ufeff", "").strip():
            filled.append((number, text))
        if len(filled) > _START_LINES_MAX:
            break
    _check(filled)
    return chain(head, lines)


def _check(filled: Sequence[tuple[int, str]]) -> None:
    for index in range(len(filled) - 1):
        number, text = filled[index]
        _, following = filled[index + 1]
        # A first line of only brackets also reveals a document that has comments or mistakes.
        if (index == 0 and _ONLY_OPENS.fullmatch(text)) or _continues(text, following):
            kind, advice = _ADVICE[text[0]]
            raise Invalid(
                f"line {number:,} starts a JSON {kind} that spans several lines, but each line "
                f"is one message: nothing was sent. {advice}. To send the lines as they are, use "
                "--format text"
            )


def _continues(first: str, second: str) -> bool:
    """Return True if `first` opens a JSON array or object, and `second` is a valid part of it."""
    if first[0] not in _ADVICE:
        return False
    both = f"{first}\n{second}"
    try:
        _, end = json.JSONDecoder().raw_decode(both)
    except json.JSONDecodeError as error:
        return error.pos == len(both)
    except ValueError, RecursionError:  # too many digits, or nested too deeply
        return False
    return end > len(first)
