"""Expand `$X` and `${X…}` in `.env` values as Docker Compose does.

| syntax | X has a value | X is empty | X is unset |
|---|---|---|---|
| `$X`, `${X}` | the value | empty | empty, and Compose warns |
| `${X:-word}`, `${X-word}` | the value | word, empty | word |
| `${X:+word}`, `${X+word}` | word | empty, word | empty |
| `${X:?word}`, `${X?word}` | the value | error, empty | error |

`$$` is a literal dollar sign, as is a `$` that starts no reference. `word` may contain references
itself. The rules follow compose-go's `template/template.go`.
"""

import re
from collections.abc import Callable
from typing import Final

_NAME: Final = r"[A-Za-z_][A-Za-z0-9_]*"
_REFERENCE: Final = re.compile(rf"\$(?:(\$)|({_NAME})|\{{({_NAME})(:?[-+?]|\}})|\{{)")


class BadReference(Exception):
    """A variable reference that Compose would reject."""


def substitute(text: str, find: Callable[[str], str | None], unset: list[str]) -> str:
    """Return `text` with its variable references expanded.

    Args:
        find: returns a variable's value, or None if the variable is unset.
        unset: receives the names of referenced variables that are unset and have no default.
    """
    parts: list[str] = []
    at = 0
    while match := _REFERENCE.search(text, at):
        parts.append(text[at : match.start()])
        at = match.end()
        dollar, plain, braced, operator = match.groups()
        if dollar:
            parts.append("$")
        elif plain or operator == "}":
            name = plain or braced
            value = find(name)
            if value is None:
                unset.append(name)
            parts.append(value or "")
        elif operator is None:
            raise BadReference("expected ${NAME} after '${'; a literal dollar sign is $$")
        else:
            end = _closing_brace(text, match.start())
            parts.append(
                _expand_operator(find(braced), braced, operator, text[at:end], find, unset)
            )
            at = end + 1
    return "".join(parts) + text[at:]


def _expand_operator(
    value: str | None,
    name: str,
    operator: str,
    word: str,
    find: Callable[[str], str | None],
    unset: list[str],
) -> str:
    """Return the expansion of `${name<operator>word}`."""
    given = bool(value) if operator[0] == ":" else value is not None
    unset_there: list[str] = []
    word = substitute(word, find, unset_there)  # an error in `word` counts even if it is unused
    if operator[-1] == "?" and not given:
        raise BadReference(f"{name} is not set: {word}")
    if operator[-1] == "?" or given != (operator[-1] == "+"):
        return value or ""
    unset += unset_there
    return word


def _closing_brace(text: str, start: int) -> int:
    """Return the offset of the `}` that closes the `${` at `start`, on the same line."""
    end = text.find("\n", start)
    line = text[start : end if end >= 0 else len(text)]
    last = line.rfind("}")
    if last < 0:
        raise BadReference("expected '}' after '${NAME'; a literal dollar sign is $$")
    depth = at = 0
    while at < last:
        if line[at] == "}":
            depth -= 1
            if depth == 0:
                return start + at
        elif line[at] == "{":
            depth += 1
            at += 1  # Compose skips the character after an opening brace
        at += 1
    return start + last
