"""A terminal table that is redrawn in place. rich is imported only when one is created."""

import os
import sys
import time
from collections.abc import Sequence
from typing import Any

lazy from rich.console import Console, Group
lazy from rich.live import Live
lazy from rich.text import Text

from dss.base.escapes import escape_controls
from dss.cli.common.output import rich_table
from dss.cli.common.streams import unescaped


class LiveOutput:
    """A context manager for a terminal table that is redrawn in place by each call to `update`."""

    def __init__(self) -> None:
        console = Console(file=unescaped(sys.stdout), no_color=bool(os.environ.get("NO_COLOR")))
        self._live = Live(console=console, auto_refresh=False)

    def __enter__(self) -> LiveOutput:
        self._live.__enter__()
        return self

    def __exit__(self, *error: Any) -> None:
        self._live.__exit__(*error)

    def update(
        self, lines: Sequence[str], header: Sequence[str], rows: Sequence[Sequence[str]]
    ) -> None:
        """Redraw the display: `lines`, then the table, then the current time."""
        table = rich_table(header, rows)
        now = Text(time.strftime("%H:%M:%S"), style="dim")
        texts = [Text(escape_controls(line)) for line in lines]
        self._live.update(Group(*texts, table, now), refresh=True)
