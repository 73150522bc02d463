"""Progress lines for commands that may run for a long time."""

import sys
import time
from collections.abc import Callable
from typing import Final

from dss.base.escapes import escape_controls
from dss.cli.common.streams import unescaped

PROGRESS_EVERY_S: Final = 5.0


def progress_printer() -> Callable[[str], None]:
    """Return a function that prints its line to stderr, at most once every few seconds."""
    printed_s = time.monotonic()

    def report(line: str) -> None:
        nonlocal printed_s
        if time.monotonic() - printed_s >= PROGRESS_EVERY_S:
            printed_s = time.monotonic()
            print(escape_controls(line), file=sys.stderr, flush=True)

    return report


def overwrite_line(text: str) -> None:
    """Replace the current line on standard error, if that is a terminal."""
    if sys.stderr.isatty():
        print(f"\r\x1b[K{escape_controls(text)}", end="", file=unescaped(sys.stderr), flush=True)
