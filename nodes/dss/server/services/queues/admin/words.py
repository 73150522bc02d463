"""Finds the words of a search in texts. docs/reference/tasks.md#search states the rules.

A search is a list of terms, all of which must be found. A term is one word, or a phrase of words
that follow each other with only punctuation or spaces between them. Each term becomes a regular
expression that starts with a literal, so that a long text is scanned without being split.
"""

import asyncio
import re
import unicodedata
from collections.abc import Container, Sequence
from functools import lru_cache
from typing import Final

_UNSPACED: Final = (
    "\u0e00-\u0eff\u1000-\u109f\u1780-\u17ff\u3040-\u30ff\u3400-\u9fff\uac00-\ud7af"
    "\U00020000-\U0003ffff"
)
"""Scripts such as Chinese and Thai, where spaces do not end words. Each character is a word."""
_MARKS: Final = "\u0300-\u036f\u0900-\u0963\u0966-\u0dff"
"""Accents, and the Indic scripts, whose vowel signs `re` does not count as letters."""
_LETTER: Final = rf"(?:[^\W_{_UNSPACED}]|[{_MARKS}])"
_IS_LETTER: Final = re.compile(_LETTER)
_WORD: Final = re.compile(
    rf"(?:(?<![^\W_])-(?=\d))?{_LETTER}+(?:(?<=\d)[.:-](?=\d){_LETTER}+)*|[{_UNSPACED}]"
)
"""A word includes a minus sign, and the punctuation inside 4.2, 3-42 or 12:42."""
_TERM: Final = re.compile(r'(?:"[^"]*"|[:=]\s+|\S)+')
"""A space ends a term, except in quotes, and in a pasted pair such as `"order": 42`."""
_DATE_OR_TIME: Final = re.compile(r"\d{4}-\d\d(-\d\d)?(t[\d:]+)?|\d\d:\d\d(:\d\d)?")
_ADDRESS: Final = re.compile(r"\w[\w.+'-]*@[\w-]+(?:\.[\w-]+)+")
_UUID: Final = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}")
_UUID_CHARS: Final = 36
_PUNCTUATION: Final = "\"'`()[]{}<>,;."
"""What may surround a pasted id or address."""
_CODE_ESCAPE: Final = re.compile(r"(\\(?:u[0-9a-fA-F]{4}(?:\\u[0-9a-fA-F]{4})*|x[0-9a-fA-F]{2}))")
_SEPARATOR: Final = r"[\W_]{0,24}"
_MATCH_CHARS_MAX: Final = 4_096
"""The length of the longest phrase that a search can have, with the longest separators."""
_STEP_CHARS: Final = 16_384
"""How much of a text is scanned before the event loop runs. That usually takes 0.1 ms."""


def folded(text: str) -> str:
    """Return the form in which texts are compared, without differences of case or composition."""
    if text.isascii():
        return text.lower()
    # The lower case of a Turkish İ has a second dot, which nobody types.
    return unicodedata.normalize("NFKC", text).casefold().replace("i\u0307", "i")


def unescaped(text: str) -> str:
    r"""Resolve the escapes of JSON or of Python's `repr`, so that `\n42` has the word 42."""
    if "\\" not in text:
        return text
    text = text.replace("\\\\", " ")  # A backslash itself only separates words.
    for letter in "bfnrt":
        text = text.replace(f"\\{letter}", " ")
    # A text repeats few escapes, and a call for each occurrence would block the event loop.
    parts = _CODE_ESCAPE.split(text)
    characters = {escape: _character(escape) for escape in set(parts[1::2])}
    parts[1::2] = map(characters.__getitem__, parts[1::2])
    return "".join(parts)


def _character(text: str) -> str:
    if text[1] == "u":
        return bytes.fromhex(text.replace("\\u", "")).decode("utf-16-be", errors="replace")
    return chr(int(text[2:], 16))


class _Term:
    """A word, a phrase, an e-mail address, or symbols without any word."""

    def __init__(self, text: str) -> None:
        self.text = text.strip(_PUNCTUATION) or text
        words = _WORD.findall(text)
        self.has_words = bool(words)
        self.literal: str = max(words, key=len, default=self.text)
        """A text that each match contains."""
        if _ADDRESS.fullmatch(self.text):
            # As a phrase, ann@example.com would find mary.ann@example.com.au.
            address = re.escape(self.text)
            pattern = rf"{address}(?<![a-z0-9_.+-]{address})(?![a-z0-9-]|\.[a-z0-9])"
        else:
            pattern = _SEPARATOR.join(map(_word_pattern, words)) or re.escape(self.text)
        self._pattern = re.compile(pattern)

    async def is_in(self, texts: Sequence[str]) -> bool:
        for text in texts:
            for position in range(0, len(text), _STEP_CHARS):
                if position:
                    await asyncio.sleep(0)
                if self._starts_in(text, position, position + _STEP_CHARS):
                    return True
        return False

    def _starts_in(self, text: str, position: int, limit: int) -> bool:
        """Return True if a match starts at or after `position`, and before `limit`."""
        while found := self._pattern.search(text, position, limit + _MATCH_CHARS_MAX):
            start, end = found.span()
            if start >= limit:  # The end of the scanned part may have cut its last word.
                break
            if not (_splits(text, start) or _splits(text, end) or _is_in_uuid(text, start, end)):
                return True
            position = start + 1
        return False


def _word_pattern(word: str) -> str:
    """Return an expression for `word`, unless it is a part of a longer ASCII word or number.

    Other scripts are left to `_splits`, because their ranges take milliseconds to compile.
    """
    literal = re.escape(word)
    if _DATE_OR_TIME.fullmatch(word):  # It may be a part of a timestamp.
        return rf"{literal}(?<!\d{literal})(?!\d)"
    if not _IS_LETTER.match(word[-1]):
        return literal
    before = ["[a-z0-9]"]
    after = ["[a-z0-9]"]
    if word[0].isdecimal():
        before += [r"\d[.-]", r"(?<![^\W_])-"]
    if word[-1].isdecimal():
        after.append(r"[.-]\d")
    if len(word) == 2 and word.isdecimal():  # It may be the hour or minute of a time.
        before.append(r"\d\d:")
        after.append(r":\d\d")
    behind = "".join(f"(?<!{each}{literal})" for each in before)
    return f"{literal}{behind}(?!{'|'.join(after)})"


def _splits(text: str, position: int) -> bool:
    """Return True if `position` is between two letters, of which one is not ASCII."""
    pair = text[max(0, position - 1) : position + 1]
    return len(pair) == 2 and not pair.isascii() and all(map(_IS_LETTER.match, pair))


def _is_in_uuid(text: str, start: int, end: int) -> bool:
    if end - start >= _UUID_CHARS:
        return False
    return _UUID.search(text, max(0, end - _UUID_CHARS), start + _UUID_CHARS) is not None


def _terms_of(search: str) -> list[_Term]:
    text = folded(search).replace("“", '"').replace("”", '"')
    terms = [_Term(term) for term in dict.fromkeys(_TERM.findall(text))]
    # Punctuation between words, such as a dash, is not searched for.
    return [term for term in terms if term.has_words or not term.text.isascii()] or terms


class Words:
    """A parsed search. All texts that its methods take must be `folded`."""

    def __init__(self, search: str) -> None:
        self._whole = folded(search).strip()
        # A backslash may be meant literally, or may be pasted from a listing with its escape.
        self._readings = [_terms_of(text) for text in {search, unescaped(search)}]

    def may_be_in(self, text: str) -> bool:
        """Return False if no part of `text` can match. This is far cheaper than `are_in`."""
        return any(all(term.literal in text for term in terms) for terms in self._readings)

    async def are_in(self, texts: Sequence[str], ids: Container[str] = ()) -> bool:
        """Return True if each term is in one of `texts`, or is one of the `ids` as a whole."""
        if self._whole in ids:
            return True
        for terms in self._readings:
            for term in terms:
                if not (term.text in ids or await term.is_in(texts)):
                    break
            else:
                return True
        return False


@lru_cache(maxsize=16)
def words_of(search: str) -> Words:
    """Parse a search once for all of its steps and pages."""
    return Words(search)
