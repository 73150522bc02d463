"""Prints the output of `dss up`: status lines, a temporary progress line and a table.

This avoids rich on purpose: `dss up` runs for days and should not keep that library in memory.
"""

import os
import re
from collections.abc import Mapping, Sequence
from typing import TextIO

from dss.base.escapes import escape_lines

_CLEAR = "\r\x1b[K"
_COLOUR = re.compile(r"\x1b\[\d+m")


class Screen:
    """Writes to a terminal or a file. Progress lines and colours appear only on a terminal.

    Args:
        log: a second stream that receives the permanent lines, without colours.
    """

    def __init__(self, out: TextIO, environ: Mapping[str, str], log: TextIO | None = None) -> None:
        self._out = out
        self._log = log
        self._terminal = out.isatty() and environ.get("TERM") != "dumb"
        self._colour = self._terminal and not environ.get("NO_COLOR")
        self._progress_shown = False
        encoding = getattr(out, "encoding", None) or "utf-8"
        try:
            "✔✘…".encode(encoding)
            self._success_mark, self._failure_mark, self._ellipsis = "✔", "✘", "…"
        except UnicodeEncodeError, LookupError:
            self._success_mark, self._failure_mark, self._ellipsis = "ok", "!!", "..."

    def line(self, text: str = "") -> None:
        """Print a permanent line, replacing the progress line if there is one."""
        self._line(escape_lines(text))

    def _line(self, text: str) -> None:
        self._write(
            (_CLEAR if self._progress_shown else "") + text.replace("…", self._ellipsis) + "\n"
        )
        self._progress_shown = False
        if self._log is not None and text:
            self._log.write(_COLOUR.sub("", text) + "\n")

    def success(self, text: str) -> None:
        self._line(f"{self._paint('32', self._success_mark)} {escape_lines(text)}")

    def failure(self, text: str) -> None:
        self._line(f"{self._paint('31', self._failure_mark)} {escape_lines(text)}")

    def progress(self, text: str) -> None:
        """Print a temporary line that the next output overwrites. Do nothing outside a terminal."""
        if self._terminal:
            self._write(f"{_CLEAR}  {escape_lines(text)[:100]}")
            self._progress_shown = True

    def table(self, header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        widths = [max(map(len, column)) for column in zip(header, *rows, strict=True)]
        for index, row in enumerate((header, *rows)):
            cells = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
            text = "  " + escape_lines("   ".join(cells).rstrip())
            self._line(self._paint("1", text) if index == 0 else text)

    def _write(self, text: str) -> None:
        try:
            self._out.write(text)
            self._out.flush()
        except BrokenPipeError:
            if self._log is None:
                raise
            # A detached cluster keeps running if its reader exits, as in `dss up -d | head -1`.
            with open(os.devnull, "wb") as null:
                os.dup2(null.fileno(), self._out.fileno())

    def _paint(self, code: str, text: str) -> str:
        return f"\x1b[{code}m{text}\x1b[0m" if self._colour else text
