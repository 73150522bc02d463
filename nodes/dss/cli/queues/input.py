"""Converts the arguments and standard input of `dss queue send` to message bodies."""

import argparse
import io
import json
import re
import sys
from collections.abc import Iterator
from itertools import chain
from typing import Final

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.cli.common.json_bodies import validate
from dss.cli.queues.documents import refusing_documents

_BOM: Final = "\ufeff"
_NOT_UTF8: Final = re.compile("[\0\udc80-\udcff]")
"""Matches the escape of an undecodable byte, which is kept so that the error can name its line.

It also matches NUL, because UTF-16 without a byte order mark can be valid UTF-8.
"""
_WARNINGS_MAX: Final = 3
_STRUCTURED: Final = ("{", "[")


class BodyParser:
    """Converts text to message bodies as `--format` says, and warns about likely mistakes."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._format: str = args.format
        self._as_json: bool = args.json
        self._warnings = 0
        self._first_text = ""
        """The location, such as "line 7", of the first message body that was plain text instead of
        JSON. If a later body is a JSON object or array, a warning names this location, because
        mixed input is likely a mistake.
        """
        self._has_records = False

    def parse(self, text: str, location: str) -> msgspec.Raw | str:
        """Convert `text` to a message body: raw JSON, with numbers exactly as written, or a string.

        The body is a string if `--format` is `text`, or if it is `auto` and the text is not JSON.

        Args:
            location: identifies the text in warnings and errors, such as "line 7".

        Raises:
            Invalid: `--format` is `json`, and the text is not JSON.
        """
        if self._format == "text":
            return text
        structured = text.lstrip().lstrip(_BOM).startswith(_STRUCTURED)
        try:
            body = validate(text)
        except ValueError as error:
            if self._format == "json":
                raise Invalid(f"{location} is not JSON: {error}") from None
            if structured:
                self._warn(f"{location} looks like JSON but is not: {error}")
            elif self._has_records:
                self._warn(f"{location} is not JSON, but other messages are")
            else:
                self._first_text = self._first_text or location
            return text
        if structured and not self._has_records:
            self._has_records = True
            if self._first_text:
                self._warn(f"{self._first_text} is not JSON, but other messages are")
        return body

    def _warn(self, problem: str) -> None:
        self._warnings += 1
        if self._warnings == 1:
            message = (
                f"{problem}. It is sent as text. Use --format json to reject such input, or "
                "--format text if it is text. Each message must be on one line (jq -c)"
            )
        elif self._warnings <= _WARNINGS_MAX:
            message = f"{problem}. It is sent as text"
        elif self._warnings == _WARNINGS_MAX + 1:
            message = "more messages are not JSON, and are sent as text without a warning"
        else:
            return
        line = json.dumps({"warning": message}) if self._as_json else f"warning: {message}"
        print(line, file=sys.stderr)


def check_message_ids(args: argparse.Namespace, count: int) -> None:
    """Raise Invalid if --dedup-id or --unique-id is given with more than one message.

    The messages would share one id, so the queue would drop all but the first as duplicates.
    """
    if count > 1 and (args.dedup_id is not None or args.unique_id is not None):
        option = "--unique-id" if args.dedup_id is None else "--dedup-id"
        raise Invalid(
            f"{option} applies to a single message, but several were given: nothing was sent. "
            "Send each message separately, with its own id"
        )


def stdin_lines(body_format: str) -> Iterator[tuple[int, str]]:
    """Yield the line number and the text of each message on standard input.

    If the input is JSON Lines, blank lines are skipped and a lone CR ends a line. If it is plain
    text, a blank line is a message and a lone CR is part of its line. With the format `auto`, the
    input counts as JSON Lines if its first non-blank line is JSON.

    Raises:
        Invalid: the input is pretty-printed JSON, and the format is not `text`.
    """
    lines = _decoded_lines()
    if body_format != "text":
        lines = refusing_documents(lines)
    start: list[str] = []
    for line in lines:
        start.append(line if start else line.removeprefix(_BOM))
        if start[-1].strip() or len(start) == BATCH_ITEMS_MAX:
            break
    lines = chain(start, lines)
    if body_format == "json" or (body_format == "auto" and start and _is_json(start[-1])):
        for number, line in enumerate(lines, 1):
            # Concatenated files have a byte order mark at the start of each part.
            text = line.removeprefix(_BOM).rstrip("\r\n")
            if text.strip() or len(text) > BODY_BYTES_MAX:
                yield number, text
    else:
        for number, line in enumerate(_rejoin_at_cr(lines), 1):
            yield number, line.removesuffix("\n").removesuffix("\r")


def check_decoded(text: str, location: str) -> None:
    """Raise Invalid if a line from `stdin_lines` contained bytes that could not be decoded."""
    if _NOT_UTF8.search(text):
        raise Invalid(
            f"{location} of standard input is not UTF-8 text: convert it first, for example with "
            "iconv -f ITS_ENCODING -t UTF-8"
        )


def _decoded_lines() -> Iterator[str]:
    """Yield the lines of standard input with their line endings.

    A line that exceeds the message size limit is yielded in pieces, to bound memory use.
    """
    stdin = sys.stdin
    assert isinstance(stdin, io.TextIOWrapper)
    stdin.reconfigure(encoding="utf-8", errors="surrogateescape", newline="")
    # Two more for the byte order mark and for one character beyond the limit.
    while line := stdin.readline(BODY_BYTES_MAX + 2):
        yield line


def _rejoin_at_cr(lines: Iterator[str]) -> Iterator[str]:
    """Undo line splits at a CR without an LF. In plain text, such a CR is part of the line."""
    parts: list[str] = []
    size = 0
    for line in lines:
        parts.append(line)
        size += len(line)
        if not line.endswith("\r") or size > BODY_BYTES_MAX + 1:
            yield "".join(parts)
            parts, size = [], 0
    if parts:
        yield "".join(parts)


def _is_json(text: str) -> bool:
    try:
        validate(text)
    except ValueError:
        return False
    return True
