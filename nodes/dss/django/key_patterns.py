"""Redis's glob-style key patterns: `*`, `?`, `[a-c]`, `[^a]`, and `\\` before a literal."""

import re
from itertools import takewhile
from typing import Final

from dss.base.limits import NAME_BYTES_MAX

_TOKEN: Final = re.compile(r"\\.|\[(?:\\.|[^\]\\])*\]|.", re.DOTALL)
_CLASS_ITEM: Final = re.compile(r"\\?(.)(?:-\\?(.))?", re.DOTALL)
_HASH: Final = re.compile(r"#[0-9a-f]{64}\Z")
_HEAD_BYTES: Final = NAME_BYTES_MAX - 65
"""The most bytes of a long key that `fitting_key` keeps."""


def escape(text: str) -> str:
    """Return a pattern that matches only `text`."""
    return re.sub(r"[*?\[\\]", r"\\\g<0>", text)


def shortened_head(key: str) -> str | None:
    """Return the start of a key whose end was replaced by a hash, or None for a complete key."""
    found = _HASH.search(key)
    # Up to three bytes of a split character are missing.
    return key[: found.start()] if found and len(key.encode()) >= NAME_BYTES_MAX - 3 else None


class KeyPattern:
    """A parsed pattern.

    Attributes:
        prefix: a text with which all matching cache keys start.
        is_prefix: True if all keys with that prefix match.
    """

    def __init__(self, pattern: str) -> None:
        tokens = _TOKEN.findall(pattern)
        literal = "".join(token[-1] for token in takewhile(_is_literal, tokens))
        self.prefix = literal.encode()[:_HEAD_BYTES].decode(errors="ignore")
        self.is_prefix = tokens[len(self.prefix) :] == ["*"]
        segments: list[list[str]] = [[]]
        for token in tokens:
            if token == "*":  # noqa: S105 - not a password
                segments.append([])
            else:
                segments[-1].append(_regex(token))
        self._start = segments[0]
        self._has_star = len(segments) > 1
        first, *rest = map("".join, segments)
        # Atomic groups keep a pattern with many stars from backtracking exponentially.
        middle = "".join(f"(?>.*?{segment})" for segment in rest[:-1])
        self._whole = re.compile(first + middle + (f".*{rest[-1]}" if rest else ""), re.DOTALL)

    def matches(self, key: str) -> bool:
        """Return True if a cache key matches. For a shortened key, return True if it may match."""
        head = shortened_head(key)
        if head is None:
            return self._whole.fullmatch(key) is not None
        if not self._has_star and len(self._start) <= len(head):
            return False
        return re.match("".join(self._start[: len(head)]), head, re.DOTALL) is not None


def _is_literal(token: str) -> bool:
    return token not in ("*", "?") and (token[0] != "[" or len(token) == 1)


def _regex(token: str) -> str:
    """Return the regular expression for a token that matches one character."""
    if _is_literal(token):
        return re.escape(token[-1])
    if token in ("?", "[^]"):
        return "."
    items = _CLASS_ITEM.findall(token[1:-1].removeprefix("^"))
    ranges = ["-".join(map(re.escape, sorted((low, high or low)))) for low, high in items]
    return f"[{'^' * token.startswith('[^')}{''.join(ranges)}]" if ranges else "(?!)"
