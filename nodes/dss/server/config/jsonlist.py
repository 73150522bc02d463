"""A strict parser for JSON arrays of objects that reports the position of every error.

The standard decoder reports the position of a syntax error, but not of an invalid field. This
parser handles the array and its objects itself, and uses the standard decoder only for values.
"""

import json
import re
from typing import Any, ClassVar, Final

import msgspec

_SPACE: Final = " \t\r\n"
_TYPE_NAMES: Final = {"[": "an array", "{": "an object", '"': "a string"}

Fields = dict[str, tuple[Any, int]]
"""A parsed object: maps each field name to its value and the value's offset in the text."""


class Fault(msgspec.Struct, frozen=True):
    """A parse or validation error, with its 1-based line and column."""

    line: int
    column: int
    message: str


class _ParseAborted(Exception):
    """Raised internally when a syntax error makes further parsing impossible."""


class _DuplicateField(Exception):
    """Raised internally when a nested object has the same field twice."""


def _unique_fields(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    fields = dict(pairs)
    if len(fields) < len(pairs):
        raise _DuplicateField
    return fields


_DECODER: Final = json.JSONDecoder(object_pairs_hook=_unique_fields)


def show(value: object) -> str:
    """Format a value for an error message: as JSON, on one line, truncated to 60 characters."""
    text = json.dumps(value)
    return text if len(text) <= 60 else text[:57] + "…"


class ListReader:
    """Base class that parses one JSON array. Subclasses validate and collect its objects.

    Attributes:
        fields: the names of the fields that every object must have.
        optional: the names of the other fields that an object may have.
        nested: the fields whose value may be an array or an object.
        noun: what to call one object in messages, such as `node`.
        secret: if True, messages never quote values from the text.
    """

    fields: ClassVar[tuple[str, ...]]
    optional: ClassVar[tuple[str, ...]] = ()
    nested: ClassVar[tuple[str, ...]] = ()
    noun: ClassVar[str]
    secret: ClassVar[bool] = False

    def __init__(self, text: str) -> None:
        self.text = text
        self.at = 0
        self.faults: list[Fault] = []

    def check(self, name: str, value: Any, at: int) -> None:
        """Validate one field, whose value is at offset `at`, and record any errors."""
        raise NotImplementedError

    def accept(self, fields: Fields) -> None:
        """Store one parsed object, or record an error, for example if it duplicates an earlier one.

        Subclasses implement this. It is called only for objects whose fields are all valid.
        """
        raise NotImplementedError

    def read(self, *, chars_max: int) -> bool:
        """Parse the whole text. Return False if it is too long or has a syntax error."""
        if len(self.text) > chars_max:
            self.fault(0, f"expected at most {chars_max} characters, found {len(self.text)}")
            return False
        try:
            self._array()
        except _ParseAborted:
            return False
        return True

    def fault(self, at: int, message: str) -> None:
        """Record an error at offset `at`."""
        before = self.text[:at]
        line = before.count("\n") + 1
        self.faults.append(Fault(line, at - (before.rfind("\n") + 1) + 1, message))

    def _stop(self, at: int, message: str) -> _ParseAborted:
        self.fault(at, message)
        return _ParseAborted()

    def _peek(self) -> str:
        """Skip whitespace and return the next character, or '' at the end of the text."""
        while self.at < len(self.text) and self.text[self.at] in _SPACE:
            self.at += 1
        return self.text[self.at : self.at + 1]

    def _found(self) -> str:
        """Describe the token at the current position, for an error message."""
        mark = self._peek()
        if mark in _TYPE_NAMES:
            return _TYPE_NAMES[mark]
        if not mark:
            return "the end"
        if self.text.startswith(("#", "//", "/*"), self.at):
            return "a comment, which JSON does not allow"
        if self.secret and mark not in "]},":
            return "something else"
        word = re.match(r"[-+.\w]+", self.text[self.at :])
        return show(word.group()[:40] if word else mark)

    def _array(self) -> None:
        if self._peek() != "[":
            raise self._stop(
                self.at,
                f"expected a JSON array of {self.noun}s, starting with '[', found {self._found()}",
            )
        self.at += 1
        if self._peek() == "]":
            self.at += 1
        else:
            while True:
                self._element()
                mark = self._peek()
                if mark not in (",", "]"):
                    raise self._stop(
                        self.at, f"expected ',' or ']' after the object, found {self._found()}"
                    )
                self.at += 1
                if mark == "]":
                    break
        if self._peek():
            raise self._stop(
                self.at, f"expected nothing after the closing ']', found {self._found()}"
            )

    def _element(self) -> None:
        if self._peek() != "{":
            raise self._stop(
                self.at, f"expected an object {{…}} for a {self.noun}, found {self._found()}"
            )
        start, faults_before = self.at, len(self.faults)
        fields = self._object()
        missing = [name for name in self.fields if name not in fields]
        if missing:
            names = ", ".join(f'"{name}"' for name in missing)
            self.fault(start, f"the object lacks {names}")
        for name, (value, at) in fields.items():
            self.check(name, value, at)
        if len(self.faults) == faults_before:
            self.accept(fields)

    def _object(self) -> Fields:
        """Parse the object at the current position and return its fields."""
        self.at += 1
        fields: Fields = {}
        if self._peek() == "}":
            self.at += 1
            return fields
        while True:
            if self._peek() != '"':
                raise self._stop(
                    self.at, f"expected a field name in double quotes, found {self._found()}"
                )
            name_at = self.at
            name = self._value("a field name")
            shown = show(name)
            if self._peek() != ":":
                raise self._stop(
                    self.at, f"expected ':' after the field name {shown}, found {self._found()}"
                )
            self.at += 1
            self._peek()
            value_at = self.at
            value = self._value(f"a value for {shown}", nested=name in self.nested)
            known = self.fields + self.optional
            if name in fields:
                self.fault(name_at, f"the field {shown} appears twice in the object")
            elif name not in known:
                self.fault(name_at, f"unknown field {shown}: expected {', '.join(known)}")
            else:
                fields[name] = (value, value_at)
            mark = self._peek()
            if mark not in (",", "}"):
                raise self._stop(
                    self.at,
                    f"expected ',' or '}}' after the value of {shown}, found {self._found()}",
                )
            self.at += 1
            if mark == "}":
                return fields

    def _value(self, expected: str, *, nested: bool = False) -> Any:
        mark = self._peek()
        if mark in ("[", "{") and not nested:
            raise self._stop(
                self.at, f"expected {expected} (a string or a number), found {self._found()}"
            )
        if mark and mark not in '[{"-0123456789tfn':
            raise self._stop(self.at, f"expected {expected}, found {self._found()}")
        try:
            value, self.at = _DECODER.raw_decode(self.text, self.at)
        except json.JSONDecodeError as error:
            if "escape" in error.msg.lower():
                message = "a string has an invalid escape after '\\'"
            elif error.msg.startswith("Unterminated"):
                message = "the string that starts here has no closing '\"'"
            elif error.msg.startswith("Invalid control"):
                message = "a string has a line break or a control character"
            elif mark in ("[", "{"):
                message = f"expected {expected}, found invalid JSON: {error.msg.lower()}"
            else:
                message = f"expected {expected}, found {self._found()}"
            raise self._stop(error.pos, message) from None
        except _DuplicateField:
            raise self._stop(self.at, f"expected {expected}, found a field twice") from None
        except RecursionError:
            raise self._stop(self.at, f"expected {expected}, found too much nesting") from None
        except ValueError:  # the number exceeds Python's limit on digits
            raise self._stop(
                self.at, f"expected {expected}, found a number that is too long"
            ) from None
        return value
