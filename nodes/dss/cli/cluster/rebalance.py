"""`dss members` for queue nodes: prints the rebalancing plan and waits until it is complete."""

import argparse
import contextlib
import time
from collections.abc import Sequence
from typing import Any, Final

from dss.base.errors import EXIT_TRY_AGAIN, EXIT_USAGE
from dss.cli.cluster.ring import fetch_partitions
from dss.cli.common.http import CliError, HttpClient, Problem, segment
from dss.cli.common.output import Output, duration
from dss.cli.common.progress import overwrite_line
from dss.cli.common.suggestions import command

_PATH: Final = "/v1/queue-nodes"
_POLL_INTERVAL_S: Final = 0.3
_LINK_WAIT_S: Final = 10.0
_MOVE_OVERHEAD_S: Final = 0.1
"""The estimated fixed cost of moving one partition replica: the new replica joins the Raft group,
catches up and becomes a voter, and the old replica is removed.
"""
_BYTES_PER_S: Final = 20_000_000
"""The estimated transfer rate for replica data, with two moves running at a time."""


def is_queue_node(client: HttpClient, args: argparse.Namespace) -> bool:
    """Return True if `args.node_id` is a queue node.

    Only queue nodes support --dry-run, so raise CliError if it was given for any other node.
    """
    role = next((n.get("role") for n in client.list_nodes() if n.get("id") == args.node_id), None)
    matches = role == "queue"
    if role is None:  # the node that responded may not know a new queue node yet
        with contextlib.suppress(Problem):  # There may be no partition table yet.
            response = client.request("lock", "GET", _PATH).json()
            matches = args.node_id in (node["node_id"] for node in response["nodes"])
    if not matches and getattr(args, "dry_run", False):
        raise CliError(f"--dry-run: {args.node_id} is not a queue node of this cluster", EXIT_USAGE)
    return matches


def add(client: HttpClient, args: argparse.Namespace) -> int:
    plan = _plan(client, args, _PATH, {"node_id": args.node_id, "dry_run": args.dry_run})
    return _wait_for_plan(
        client, args, plan, f"{args.node_id} now hosts its share of the partitions"
    )


def remove(client: HttpClient, args: argparse.Namespace) -> int:
    path = f"{_PATH}/{segment(args.node_id)}/remove"
    plan = client.request("lock", "POST", path, {"dry_run": args.dry_run}).json()
    return _wait_for_plan(
        client, args, plan, f"{args.node_id} hosts no partitions and can be shut down"
    )


def replace(client: HttpClient, args: argparse.Namespace) -> int:
    path = f"{_PATH}/{segment(args.node_id)}/replace"
    plan = _plan(client, args, path, None)
    return _wait_for_plan(client, args, plan, f"{args.node_id} has recovered all its replicas")


def _plan(client: HttpClient, args: argparse.Namespace, path: str, body: Any) -> dict[str, Any]:
    """Request a change to the set of queue nodes, and return the plan of replica moves.

    The lock nodes coordinate this change, and respond with `unavailable` until they have connected
    to a new queue node. That error is retried for a limited time.
    """
    deadline = time.monotonic() + min(args.wait, _LINK_WAIT_S)
    while True:
        try:
            return dict(client.request("lock", "POST", path, body).json())
        except CliError as error:
            if error.code != "unavailable" or time.monotonic() >= deadline:
                raise
        time.sleep(_POLL_INTERVAL_S)


def _wait_for_plan(
    client: HttpClient, args: argparse.Namespace, plan: dict[str, Any], done: str
) -> int:
    """Print the planned replica moves, and wait until they are done unless this is a dry run."""
    output = Output(args.json)
    if getattr(args, "dry_run", False):
        output.show(plan, _describe_plan(client, plan))
        return 0
    if not args.json:
        output.show(None, _describe_plan(client, plan))
    began = time.monotonic()
    first: int | None = None
    while True:
        partitions = fetch_partitions(client)
        in_place = sum(_is_in_place(row, plan) for row in partitions)
        if in_place == len(partitions):
            break
        if first is None:
            first = in_place
        spent_s = time.monotonic() - began
        if spent_s > args.wait:
            overwrite_line("")
            raise CliError(
                f"{in_place} of {len(partitions)} partitions are in place after {spent_s:.0f} s; "
                f"the rest continue in the background. Check them with: {command(args, 'ring')}",
                EXIT_TRY_AGAIN,
                "moving",
            )
        overwrite_line(_progress_text(in_place, len(partitions), in_place - first, spent_s))
        time.sleep(_POLL_INTERVAL_S)
    overwrite_line("")
    output.show(plan, f"{done} ({duration(1_000 * (time.monotonic() - began))})")
    return 0


def _is_in_place(row: dict[str, Any], plan: dict[str, Any]) -> bool:
    """Return True if the replica moves that `plan` lists for one partition (`row`) are complete.

    The partition's Raft voters must be exactly its assigned nodes. That can also be true before a
    move is done, so there are two more checks on each move's target node. It must be a voter,
    because `row` may still show the old assignment. And it must not be listed as `missing`, because
    a node whose disk was replaced is still a voter by name, although it has no data yet.
    """
    voters = row.get("voters", ())
    new = [move["to"] for move in plan["new_copies"] if move["partition"] == row["partition"]]
    return sorted(voters) == sorted(row["replicas"]) and all(
        node in voters and node not in row.get("missing", ()) for node in new
    )


def _describe_plan(client: HttpClient, plan: dict[str, Any]) -> str:
    new: Sequence[dict[str, Any]] = plan["new_copies"]
    if not new:
        return "no replicas need to move"
    bytes_by_partition = {row["partition"]: row.get("bytes", 0) for row in fetch_partitions(client)}
    size = sum(bytes_by_partition[move["partition"]] for move in new)
    nodes = ", ".join(sorted({move["to"] for move in new}))
    share = 100 * len(new) / plan["copies"]
    time_ms = 1_000 * (_MOVE_OVERHEAD_S * len(new) + size / _BYTES_PER_S)
    return (
        f"{len(new)} of {plan['copies']} replicas ({share:.1f} %) will be copied to {nodes}: "
        f"{size / 1_000_000:.1f} MB, about {duration(time_ms)}"
    )


def _progress_text(in_place: int, count: int, moved: int, spent_s: float) -> str:
    text = f"{in_place} of {count} partitions in place"
    if moved:
        text += f", about {duration(1_000 * spent_s / moved * (count - in_place))} left"
    return text
