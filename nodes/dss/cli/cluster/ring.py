"""`dss ring`: draws a map of the partition replicas and leaders on each queue node.

If standard output is a pipe, it gets a table of partition counts per node, which scripts can parse.
The map then goes to standard error. With --json, only the counts are printed.
"""

import argparse
import shutil
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any, Final, TextIO

from dss.cli.cluster.status import print_document
from dss.cli.common.connect import http_client
from dss.cli.common.http import HttpClient
from dss.cli.common.output import Output

_MARKS: Final = ("●", "○", "·")
_PLAIN_MARKS: Final = ("#", "o", ".")
"""The ASCII symbols for a leader, a follower and no replica in the partition map. They are used if
the terminal's encoding cannot represent `_MARKS`.
"""
_GROUP: Final = 8
_ROW: Final = 32
"""The number of partitions in each row of the partition map. A row of this length, with the node's
name and its counts, fits in 80 columns.
"""
_WIDE_ROW: Final = 64
"""The number of partitions per row of the partition map on a wide terminal. Each node's leader and
replica counts are then printed separately.
"""
_MISSING: Final = "!"
_NOT_PLACED: Final = "no partitions assigned yet"
_HOT_SPOT_BYTES_MIN: Final = 10_000_000
"""The size below which a partition is never reported as a hot spot."""


def ring(args: argparse.Namespace) -> int:
    piped = not sys.stdout.isatty()
    if args.json or piped:
        print_document(args, "/v1/ring", _NOT_PLACED)
        sys.stdout.flush()
    if args.json:
        return 0
    if partitions := fetch_partitions(http_client(args)):
        _draw(partitions, sys.stderr if piped else sys.stdout)
    elif not piped:
        print(_NOT_PLACED)
    return 0


def _draw(partitions: Sequence[dict[str, Any]], out: TextIO) -> None:
    """Print the partition map, with a row per queue node and a symbol per partition.

    A legend and any warnings follow the map.
    """
    output = Output(False, out)
    leads, replica, other = marks = _marks(out.encoding)
    names = sorted(
        {node for row in partitions for node in (*row["replicas"], row["leader"]) if node}
    )
    if len(partitions) <= _ROW:
        lines = [
            (name, _line(name, partitions, marks), *_counts(name, partitions)) for name in names
        ]
        output.table(None, ("node", _header(partitions), "leads", "replicas"), lines, "")
    else:
        columns = max(map(len, names)) + len("  ") + len(_grouped([other] * _WIDE_ROW))
        length = _WIDE_ROW if columns <= shutil.get_terminal_size().columns else _ROW
        for begin in range(0, len(partitions), length):
            shown = partitions[begin : begin + length]
            rows = [(name, _line(name, shown, marks)) for name in names]
            output.table(None, ("node", _header(shown)), rows, "")
        output.show(None, "")
        counts = [(name, *_counts(name, partitions)) for name in names]
        output.table(None, ("node", "leads", "replicas"), counts, "")
    legend = f"{leads} leader  {replica} follower  {other} no replica"
    output.show(None, "", f"{legend}  {_MISSING} missing replica", *_warnings(partitions))


def fetch_partitions(client: HttpClient) -> list[dict[str, Any]]:
    """Return every partition with its current leader, merged from all reachable queue nodes.

    No single node has all of this data. A node knows the leaders only of the partitions that it
    hosts, and only a partition's leader reports the fields `voters` and `missing` (replicas).
    """
    partitions = client.request("queue", "GET", "/v1/partitions").json()["items"]
    known: dict[int, dict[str, Any]] = {}
    for body in client.get_from_all("queue", "/v1/partitions"):
        for row in body["items"]:
            number = row["partition"]
            if "voters" in row or (row["leader"] is not None and number not in known):
                known[number] = row  # prefer the leader's entry
    return [known.get(row["partition"], {**row, "leader": None}) for row in partitions]


def _marks(encoding: str) -> tuple[str, str, str]:
    try:
        "".join(_MARKS).encode(encoding)
    except UnicodeEncodeError:
        return _PLAIN_MARKS
    return _MARKS


def _line(name: str, partitions: Sequence[dict[str, Any]], marks: tuple[str, str, str]) -> str:
    return _grouped([_mark(name, row, marks) for row in partitions])


def _mark(name: str, row: dict[str, Any], marks: tuple[str, str, str]) -> str:
    leads, replica, other = marks
    if row["leader"] == name:
        return leads
    if name in row.get("missing", ()):
        return _MISSING
    return replica if name in row["replicas"] else other


def _header(partitions: Sequence[dict[str, Any]]) -> str:
    """Return the header row of `dss ring`, which labels every `_GROUP`-th partition column."""
    firsts = [str(row["partition"]).ljust(_GROUP) for row in partitions[::_GROUP]]
    return " ".join(firsts).rstrip()


def _grouped(cells: Sequence[str]) -> str:
    return " ".join("".join(cells[at : at + _GROUP]) for at in range(0, len(cells), _GROUP))


def _counts(name: str, partitions: Sequence[dict[str, Any]]) -> tuple[int, int]:
    """Return how many partitions the node leads, and how many it has a replica of."""
    leads = sum(row["leader"] == name for row in partitions)
    return leads, sum(name in row["replicas"] for row in partitions)


def _warnings(partitions: Sequence[dict[str, Any]]) -> Iterator[str]:
    leaderless = [str(row["partition"]) for row in partitions if row["leader"] is None]
    if leaderless:
        yield f"no leader: partition {', '.join(leaderless)}"
    moved = sum(row["leader"] not in (None, row["preferred_leader"]) for row in partitions)
    if moved:
        yield f"partitions not on their preferred leader: {moved} (they rebalance automatically)"
    yield from _missing_replica_warnings(partitions)
    yield from _hot_spot_warning(partitions)


def _hot_spot_warning(partitions: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield a warning if one partition holds most of the data, since its leader is a bottleneck."""
    bytes_by_partition = {row["partition"]: row.get("bytes", 0) for row in partitions}
    total = sum(bytes_by_partition.values())
    partition = max(bytes_by_partition, key=bytes_by_partition.__getitem__)
    if len(partitions) > 1 and bytes_by_partition[partition] > max(_HOT_SPOT_BYTES_MIN, total // 2):
        share = 100 * bytes_by_partition[partition] // total
        yield f"partition {partition} holds {share} % of all bytes: most messages share a key"


def _missing_replica_warnings(partitions: Sequence[dict[str, Any]]) -> Iterator[str]:
    """Yield a warning for each node that lacks partition replicas that are assigned to it."""
    missing = Counter(node for row in partitions for node in row.get("missing", ()))
    for node, count in sorted(missing.items()):
        yield f"{count} of {len(partitions)} partitions are missing their replica on {node}"
