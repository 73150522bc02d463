"""Prints results: JSON for programs, aligned text for pipes, and rich tables for terminals.

rich is imported only when a table is printed to a terminal.
"""

import json
import os
import sys
from collections.abc import Sequence
from typing import Any, Final, TextIO

lazy from rich.console import Console
lazy from rich.table import Table
lazy from rich.text import Text

from dss.base.escapes import escape_controls as escape_controls
from dss.base.escapes import escape_lines
from dss.cli.common.json_bodies import dumps
from dss.cli.common.streams import unescaped

GOOD: Final = "green"
PENDING: Final = "yellow"
BAD: Final = "red"


class Styled(str):
    """The text of a table cell, with a colour for terminals: GOOD, PENDING, BAD or "" for none."""

    style: str

    def __new__(cls, text: str, style: str) -> Styled:
        cell = super().__new__(cls, escape_controls(text))
        cell.style = style
        return cell


class Output:
    """Prints a command's results. With `as_json`, each result is one JSON document."""

    def __init__(self, as_json: bool, out: TextIO | None = None) -> None:
        self.as_json = as_json
        self._out = out or sys.stdout

    def show(self, data: Any, *lines: str) -> None:
        """Print `data` in JSON mode, and `lines` otherwise."""
        if self.as_json:
            self._write(dumps(data, indent=2))
        else:
            for line in lines:
                self._write(escape_controls(line))

    def table(
        self, data: Any, header: Sequence[str], rows: Sequence[Sequence[object]], empty: str
    ) -> None:
        """Print `data` in JSON mode, and a table otherwise. Without rows, print `empty`."""
        if self.as_json:
            self.show(data)
            return
        cells = [[_cell(value) for value in row] for row in rows]
        if not cells:
            self._write(escape_controls(empty))
            return
        header = [escape_controls(name) for name in header]
        if self._out.isatty():
            self._rich(header, cells)
        else:
            widths = [_width(column) for column in zip(header, *cells, strict=True)]
            for row in (header, *cells):
                padded = (cell.ljust(width) for cell, width in zip(row, widths, strict=True))
                self._write("  ".join(padded).rstrip())

    def raw(self, body: bytes) -> None:
        """Write bytes unchanged to a pipe or file. On a terminal, show them as escaped lines."""
        if self._out.isatty():
            text = body.decode(errors="backslashreplace").replace("\r\n", "\n")
            self._write(escape_lines(text.removesuffix("\n")))
            return
        self._out.flush()
        self._out.buffer.write(body)
        self._out.buffer.flush()

    def _rich(self, header: Sequence[str], rows: Sequence[Sequence[str]]) -> None:
        table = rich_table(header, rows)
        Console(file=unescaped(self._out), no_color=bool(os.environ.get("NO_COLOR"))).print(table)

    def _write(self, line: str) -> None:
        self._out.write(line + "\n")


_WIDTH_MAX: Final = 40
"""The length above which a cell does not widen its column."""


def style_of(cell: str) -> str:
    """Return the rich style of a table cell, or "" if it has none."""
    return cell.style if isinstance(cell, Styled) else ""


def _width(column: Sequence[str]) -> int:
    """Return a column's width. Very long cells are ignored, so they misalign only their own row."""
    return max((len(cell) for cell in column if len(cell) <= _WIDTH_MAX), default=0)


def truncate(text: str, length: int) -> str:
    """Truncate `text` to at most `length` characters, ending with an ellipsis if it was cut."""
    return text if len(text) <= length else f"{text[: length - 1]}…"


def _cell(value: object) -> str:
    if value is None:
        return "-"
    if isinstance(value, Styled):
        return value
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, dict):  # omit zero counts: `S 3`, not `I 0 S 3 E 0 M 0`
        return " ".join(f"{name} {_cell(item)}" for name, item in value.items() if item) or "-"
    if isinstance(value, (list, tuple)):
        return " ".join(_cell(item) for item in value) or "-"
    return (
        escape_controls(value or "-")
        if isinstance(value, str)
        else json.dumps(value, ensure_ascii=False)
    )


def duration(ms: float | None) -> str:
    """Format milliseconds for people, such as `350 ms`, `12 s`, `4 min` or `2 h`."""
    if ms is None:
        return "-"
    if ms < 1_000:
        return f"{ms:.0f} ms"
    if ms < 120_000:
        text = f"{ms / 1_000:.1f}" if ms < 10_000 else f"{ms / 1_000:.0f}"
        return text.removesuffix(".0") + " s"
    if ms < 7_200_000:
        return f"{ms / 60_000:.0f} min"
    return f"{ms / 3_600_000:.0f} h"


def rich_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> Any:
    """Return a rich `Table` that shows all text literally, even if it looks like markup."""
    table = Table(box=None, pad_edge=False, header_style="bold")
    for name in header:
        table.add_column(Text(escape_controls(name)), overflow="fold")
    for row in rows:
        table.add_row(*(Text(escape_controls(cell), style=style_of(cell)) for cell in row))
    return table
