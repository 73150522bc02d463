"""Decodes a setting that is a JSON array of objects, such as a peer list."""

import json
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

_MALFORMED: Final = re.compile(r"JSON is malformed: (.*) \(byte (\d+)\)")


class Fault(msgspec.Struct, frozen=True):
    """An error in a list. A syntax error has a 1-based line and column."""

    message: str
    line: int = 0
    column: int = 0


def show(value: object) -> str:
    """Format a value for an error message: as JSON, on one line, truncated to 60 characters."""
    if isinstance(value, list | dict):
        return "an array" if isinstance(value, list) else "an object"
    text = json.dumps(value)
    return text if len(text) <= 60 else text[:57] + "…"


def decode_entries[T: msgspec.Struct](
    text: str, kind: type[T], field_problem: Callable[[str, Any], str | None], *, chars_max: int
) -> tuple[list[T], list[Fault]]:
    """Return the valid entries of a JSON array, and the errors.

    The text may hold secrets, so only `field_problem(name, value)` can quote from it.
    """
    if len(text) > chars_max:
        return [], [Fault(f"expected at most {chars_max} characters, found {len(text)}")]
    try:
        data = text.encode()
        objects = msgspec.json.decode(data, type=list[dict[str, Any]])
        # msgspec keeps a repeated field's last value, so a missing "}, {" would drop an entry.
        json.loads(text, object_pairs_hook=_refuse_repeated_fields)
    except UnicodeEncodeError:
        return [], [Fault("expected UTF-8 text")]
    except RecursionError:
        return [], [Fault("expected a JSON array of objects, found too much nesting")]
    except msgspec.ValidationError as error:
        return [], [Fault(f"is not a JSON array of objects: {error}")]
    except msgspec.DecodeError as error:
        return [], [_syntax_fault(data, error)]
    except ValueError as error:
        return [], [Fault(str(error))]

    entries, faults = [], []
    for number, fields in enumerate(objects, 1):
        problems = _problems(fields, kind, field_problem)
        faults += [Fault(f"entry {number}: {problem}") for problem in problems]
        if not problems:
            entries.append(msgspec.convert(fields, kind))
    return entries, faults


def _refuse_repeated_fields(pairs: Sequence[tuple[str, Any]]) -> None:
    if len(dict(pairs)) < len(pairs):
        raise ValueError("an object has the same field twice: expected each field once")


def _syntax_fault(data: bytes, error: msgspec.DecodeError) -> Fault:
    found = _MALFORMED.fullmatch(str(error))
    reason, offset = (found[1], int(found[2])) if found else ("it ends too early", len(data))
    lines = data[:offset].decode(errors="replace").split("\n")
    return Fault(f"invalid JSON: {reason}", len(lines), len(lines[-1]) + 1)


def _problems(
    fields: dict[str, Any],
    kind: type[msgspec.Struct],
    field_problem: Callable[[str, Any], str | None],
) -> list[str]:
    known = {field.name: field.required for field in msgspec.structs.fields(kind)}
    problems = []
    if missing := [name for name, required in known.items() if required and name not in fields]:
        problems.append(f"the object lacks {', '.join(map(show, missing))}")
    for number, (name, value) in enumerate(fields.items(), 1):
        if name not in known:
            problems.append(f"field {number} is unknown: expected {', '.join(known)}")
        elif problem := field_problem(name, value):
            problems.append(problem)
    return problems
