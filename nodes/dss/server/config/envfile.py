"""Parse a `.env` file as Docker Compose does, and track line numbers.

A line is `NAME=value` or `NAME: value`, optionally preceded by `export`. A name without a value
takes the shell's value. Values are unquoted, single-quoted (literal) or double-quoted (with
escapes), and quoted values may span lines. After an unquoted value, `#` starts a comment only if a
space precedes it. If a tab precedes it, the `#` and the text after it are part of the value.
Variable references (references.py) are expanded outside single quotes, and the shell's variables
take precedence.

This parser is stricter in one respect: text after a closing quote is an error, whereas Compose
reads it as another name. The rules follow compose-go's `dotenv/parser.go`.
"""

import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

import msgspec

from dss.base.limits import MIB
from dss.server.config.references import BadReference, substitute

ENV_FILE_BYTES_MAX: Final = 1 * MIB
"""The size of a Docker Compose `.env` file."""
_BLANKS_AND_COMMENTS: Final = re.compile(r"(?:\s+|#[^\n]*)*+")
_NAME: Final = re.compile(r"(?:export\s+)?([^=:\n]*)([=:]?)[\t\v\f\r \x85\xa0]*")
_VALID_NAME: Final = re.compile(r"[\w.\-\[\]]+")
_QUOTED: Final = {
    "'": re.compile(r"'([^'\\]*(?:\\.[^'\\]*)*+)'", re.DOTALL),
    '"': re.compile(r'"([^"\\]*(?:\\.[^"\\]*)*+)"', re.DOTALL),
}
_LINE: Final = re.compile(r"[^\n]*")
_TRAILING_COMMENT: Final = re.compile(r"[^\S\n]*(?:#.*)?")
_ESCAPE: Final = re.compile(r'\\(?:([abfnrtv$"\\])|0([0-7]{3})|0)')
_ESCAPES: Final = {
    "a": "\a", "b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v",
    '"': '"', "\\": "\\", "$": "$$",
}  # fmt: skip


class EnvFault(msgspec.Struct, frozen=True):
    """A line that could not be parsed. `variable` is the name it assigns to, if any."""

    line: int
    message: str
    variable: str = ""


class EnvFile(msgspec.Struct, frozen=True):
    """A parsed `.env` file.

    Attributes:
        name: the file name to show in messages.
        values: each variable's value; the last assignment wins.
        lines: the 1-based line on which each variable's last assignment starts.
        faults: the lines that could not be parsed.
    """

    name: str
    values: dict[str, str]
    lines: dict[str, int]
    faults: tuple[EnvFault, ...] = ()


def read_env_file(path: str | Path, environ: Mapping[str, str] | None = None) -> EnvFile:
    """Read and parse the `.env` file at `path`.

    Raises:
        OSError: the file cannot be read.
        ValueError: the file is too large, or its encoding or line endings are unsupported.
    """
    with open(path, "rb") as file:
        data = file.read(ENV_FILE_BYTES_MAX + 1)
    if len(data) > ENV_FILE_BYTES_MAX:
        raise ValueError(f"it is larger than {ENV_FILE_BYTES_MAX} bytes: not an .env file")
    try:
        text = data.decode("utf-8-sig")
    except UnicodeDecodeError:
        text = None
    if text is None or "\0" in text:  # UTF-16 without a byte order mark can be valid UTF-8.
        raise ValueError(
            "it is not UTF-8 text. Save it as UTF-8, for example with: "
            f"iconv -f ITS_ENCODING -t UTF-8 {path} > {path}.new"
        )
    if b"\r" in data and b"\n" not in data:
        raise ValueError("its lines end with CR alone, so Compose sees one line: convert to LF")
    return parse_env(text, str(path), environ)


def parse_env(text: str, name: str = ".env", environ: Mapping[str, str] | None = None) -> EnvFile:
    """Parse the text of a `.env` file. `environ` supplies the shell's variables."""
    shell = environ or {}
    values: dict[str, str] = {}
    lines: dict[str, int] = {}
    faults: list[EnvFault] = []
    at, number = 0, 1
    while True:
        start = _end(_BLANKS_AND_COMMENTS, text, at)
        number += text.count("\n", at, start)
        if start == len(text):
            return EnvFile(name, values, lines, tuple(faults))
        at = _end(_LINE, text, start)
        match = _NAME.match(text, start)
        assert match is not None  # the pattern also matches the empty string
        variable = match[1].rstrip()
        if not _VALID_NAME.fullmatch(variable):
            message = f"expected NAME=value, found {_quote_start(text[start:at])}"
            faults.append(EnvFault(number, message))
        elif not match[2]:
            if variable in shell:
                values[variable], lines[variable] = shell[variable], number
        else:
            try:
                value, at = _value(text, match.end(), lambda x: shell.get(x, values.get(x)))
                values[variable], lines[variable] = value, number
            except _BadValue as bad:
                faults.append(EnvFault(number, f"{variable}: {bad}", variable))
                at = max(at, bad.end)
        number += text.count("\n", start, at)


class _BadValue(Exception):
    """An invalid value. `end` is the offset at which parsing can resume."""

    def __init__(self, message: str, end: int = 0) -> None:
        super().__init__(message)
        self.end = end


def _value(text: str, at: int, find: Callable[[str], str | None]) -> tuple[str, int]:
    """Parse the value that starts at offset `at`. Return the value and its end offset."""
    quote = text[at : at + 1]
    if quote in _QUOTED:
        match = _QUOTED[quote].match(text, at)
        if match is None:
            raise _BadValue(f"the value has no closing {quote}", len(text))
        end = match.end()
        if _end(_TRAILING_COMMENT, text, end) != _end(_LINE, text, end):
            hint = ". Put JSON in single quotes, or leave it unquoted" if quote == '"' else ""
            message = f"expected nothing after the closing {quote}{hint}"
            raise _BadValue(message, _end(_LINE, text, end))
        value = match[1].replace(f"\\{quote}", quote) if quote == "'" else _unescape(match[1])
        if quote == "'":
            return value, end
    else:
        end = _end(_LINE, text, at)
        value = text[at:end].partition(" #")[0].rstrip()
    unset: list[str] = []
    try:
        value = substitute(value, find, unset)
    except BadReference as bad:
        raise _BadValue(str(bad), end) from None
    except RecursionError:
        raise _BadValue("references are nested too deeply", end) from None
    if unset:
        raise _BadValue(
            f"${unset[0]} is not set, so Compose replaces it with nothing: for a literal dollar "
            "sign, write $$ or use single quotes",
            end,
        )
    return value, end


def _end(pattern: re.Pattern[str], text: str, at: int) -> int:
    """Return the offset just after a match of `pattern` at `at`, or `at` if there is none."""
    match = pattern.match(text, at)
    return match.end() if match is not None else at


def _quote_start(row: str) -> str:
    """Quote the start of an invalid line for an error message, omitting what could be a secret."""
    word = re.match(r"[A-Za-z0-9_ .-]{1,40}", row)
    return f'"{word.group().rstrip()}"' if word else f'"{ascii(row[0])[1:-1]}"'


def _unescape(value: str) -> str:
    def replace(match: re.Match[str]) -> str:
        if match[1]:
            return _ESCAPES[match[1]]
        if match[2] and int(match[2], 8) < 256:
            return chr(int(match[2], 8))
        return "\\" + (match[2] or "")

    return _ESCAPE.sub(replace, value)
