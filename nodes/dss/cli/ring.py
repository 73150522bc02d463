"""`dss ring`: which queue node carries which partitions, as a picture.

Programs read the counts of each node, from a pipe or from --json. Beside a pipe the picture
therefore goes to standard error.
"""

from __future__ import annotations

import argparse
import shutil
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, TextIO

from dss.cli.cluster import table_of
from dss.cli.connect import nodes
from dss.cli.http import Nodes
from dss.cli.output import Output

_MARKS: Final = ("●", "○", "·")
_PLAIN_MARKS: Final = ("#", "o", ".")
"""Where the terminal's encoding lacks the others."""
_GROUP: Final = 8
_ROW: Final = 32
"""Partitions side by side: with names and counts they fit 80 columns."""
_WIDE_ROW: Final = 64
"""Without counts, where the terminal has room."""
_MISSING: Final = "!"
_NOT_PLACED: Final = "the ring is not placed yet"
_HEAVY_BYTES: Final = 10_000_000
"""Below that it does not matter where messages are."""


def ring(args: argparse.Namespace) -> int:
    piped = not sys.stdout.isatty()
    if args.json or piped:
        table_of(args, "/v1/ring", _NOT_PLACED)
        sys.stdout.flush()
    if args.json:
        return 0
    if placed := placed_by(nodes(args)):
        _draw(placed, sys.stderr if piped else sys.stdout)
    elif not piped:
        print(_NOT_PLACED)
    return 0


def _draw(placed: Sequence[dict[str, Any]], out: TextIO) -> None:
    """A line for each node and a mark for each partition; counts beside one row, below several."""
    output = Output(False, out)
    leads, carries, other = marks = _marks(out.encoding)
    names = sorted({node for row in placed for node in (*row["replicas"], row["leader"]) if node})
    if len(placed) <= _ROW:
        lines = [(name, _line(name, placed, marks), *_counts(name, placed)) for name in names]
        output.table(None, ("node", _numbers(placed), "leads", "carries"), lines, "")
    else:
        columns = max(map(len, names)) + len("  ") + len(_grouped([other] * _WIDE_ROW))
        length = _WIDE_ROW if columns <= shutil.get_terminal_size().columns else _ROW
        for begin in range(0, len(placed), length):
            shown = placed[begin : begin + length]
            rows = [(name, _line(name, shown, marks)) for name in names]
            output.table(None, ("node", _numbers(shown)), rows, "")
        output.show(None, "")
        counts = [(name, *_counts(name, placed)) for name in names]
        output.table(None, ("node", "leads", "carries"), counts, "")
    legend = f"{leads} leads the partition  {carries} has a copy  {other} has none"
    output.show(None, "", f"{legend}  {_MISSING} its copy is missing", *_wrong(placed))


def placed_by(client: Nodes) -> list[dict[str, Any]]:
    """The partitions. A node knows who leads those that it carries, so each is asked; the leader
    also tells `voters` and `missing` copies."""
    placed: list[dict[str, Any]] = client.ask("queue", "GET", "/v1/partitions").json()["items"]
    known: dict[int, dict[str, Any]] = {}
    for body in client.ask_each("queue", "/v1/partitions"):
        for row in body["items"]:
            number = row["partition"]
            if "voters" in row or (row["leader"] is not None and number not in known):
                known[number] = row  # the leader knows best, an older release does not say voters
    return [known.get(row["partition"], {**row, "leader": None}) for row in placed]


def _marks(encoding: str) -> tuple[str, str, str]:
    try:
        "".join(_MARKS).encode(encoding)
    except UnicodeEncodeError:
        return _PLAIN_MARKS
    return _MARKS


def _line(name: str, placed: Sequence[dict[str, Any]], marks: tuple[str, str, str]) -> str:
    return _grouped([_mark(name, row, marks) for row in placed])


def _mark(name: str, row: dict[str, Any], marks: tuple[str, str, str]) -> str:
    leads, carries, other = marks
    if row["leader"] == name:
        return leads
    if name in row.get("missing", ()):
        return _MISSING
    return carries if name in row["replicas"] else other


def _numbers(placed: Sequence[dict[str, Any]]) -> str:
    """Of the first partition of each group."""
    firsts = [str(row["partition"]).ljust(_GROUP) for row in placed[::_GROUP]]
    return " ".join(firsts).rstrip()


def _grouped(cells: Sequence[str]) -> str:
    return " ".join("".join(cells[at : at + _GROUP]) for at in range(0, len(cells), _GROUP))


def _counts(name: str, placed: Sequence[dict[str, Any]]) -> tuple[int, int]:
    """How many partitions it leads, and carries."""
    leads = sum(row["leader"] == name for row in placed)
    return leads, sum(name in row["replicas"] for row in placed)


def _wrong(placed: Sequence[dict[str, Any]]) -> Iterator[str]:
    alone = [str(row["partition"]) for row in placed if row["leader"] is None]
    if alone:
        yield f"no leader: partition {', '.join(alone)}"
    moved = sum(row["leader"] not in (None, row["preferred_leader"]) for row in placed)
    if moved:
        yield f"{moved} led by another node than planned; that evens out by itself"
    yield from short(placed)
    yield from _heavy(placed)


def _heavy(placed: Sequence[dict[str, Any]]) -> Iterator[str]:
    """What lies in one partition waits for one leader, whatever the number of nodes."""
    held = {row["partition"]: row.get("bytes", 0) for row in placed}
    total = sum(held.values())
    partition = max(held, key=held.__getitem__)
    if len(placed) > 1 and held[partition] > max(_HEAVY_BYTES, total // 2):
        share = 100 * held[partition] // total
        yield f"partition {partition} holds {share} % of all bytes: most messages have one key"


def short(placed: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Copies that are missing, by the node that should have them."""
    missing = Counter(node for row in placed for node in row.get("missing", ()))
    for node, count in sorted(missing.items()):
        yield f"{count} of {len(placed)} partitions have no copy on {node} now"
