"""The `dss members` commands, which list and change the cluster's membership.

This module changes the lock nodes' Raft groups. Changes to queue nodes are in `rebalance.py`.
"""

import argparse
import contextlib
import sys
import time
from typing import Any, Final

from dss.base.errors import EXIT_TRY_AGAIN
from dss.base.levels import BASE_LEVEL
from dss.cli.cluster import rebalance
from dss.cli.common.confirmation import confirm, should_ask
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, HttpClient, segment
from dss.cli.common.output import BAD, GOOD, Output, Styled, duration
from dss.cli.common.suggestions import command

_PATH: Final = "/v1/raft/members"
_QUEUE_PATH: Final = "/v1/queue-nodes"
_POLL_INTERVAL_S: Final = 0.2
_LINK_WAIT_S: Final = 10.0
"""How long to wait for the lock nodes to reconnect to a node. They retry every second or two."""
_CHANGE_WAIT_MS: Final = 30_000
"""The extra timeout for a request that changes the membership. The request may have to wait for
each Raft group to elect a leader.
"""


def list_(args: argparse.Namespace) -> int:
    client = http_client(args)
    view = _view(client)
    with contextlib.suppress(CliError):  # no partition table yet
        view["queue_nodes"] = client.request("lock", "GET", _QUEUE_PATH).json()["nodes"]
    _show(args, view)
    if _is_interactive() and not args.json and "queue_nodes" in view:
        _show_queue_nodes(view["queue_nodes"])
    return 0


def _is_interactive() -> bool:
    """Return True if standard output is a terminal.

    `dss members list` prints a second table, of queue nodes, only on a terminal. Piped output has a
    single table, so that scripts can parse it.
    """
    return sys.stdout.isatty()


def add(args: argparse.Namespace) -> int:
    """Add a node, and wait until it is a voter in all of its Raft groups."""
    client = http_client(args)
    if rebalance.is_queue_node(client, args):
        return rebalance.add(client, args)
    client.request("lock", "POST", _PATH, {"node_id": args.node_id}, wait_ms=_CHANGE_WAIT_MS)
    _show(args, _wait_until_voter(client, args))
    return 0


def remove(args: argparse.Namespace) -> int:
    if should_ask(args) and not args.dry_run:
        confirm(f"remove {args.node_id} and its replicas from the cluster?")
    client = http_client(args)
    if rebalance.is_queue_node(client, args):
        return rebalance.remove(client, args)
    _show(args, _remove(client, args.node_id))
    return 0


def replace(args: argparse.Namespace) -> int:
    """Replace a node that lost its disk: remove it from its Raft groups, then add it again."""
    client = http_client(args)
    if rebalance.is_queue_node(client, args):
        return rebalance.replace(client, args)
    listed = _wait_until_reachable(client, args.node_id, min(args.wait, _LINK_WAIT_S))
    if listed and all(member["up"] for member in listed):
        raise CliError(f"{args.node_id} still has its original disk: there is nothing to replace")
    if any(not (member["lost_disk"] or member["up"]) for member in listed):
        raise CliError(
            f"{args.node_id} is unreachable from the lock nodes: start it with its new, empty "
            "data directory, then run this command again",
            EXIT_TRY_AGAIN,
            "unavailable",
        )
    if listed:
        _remove(client, args.node_id)
    return add(args)


def _wait_until_reachable(client: HttpClient, node_id: str, wait_s: float) -> list[dict[str, Any]]:
    """Wait up to `wait_s` until each Raft group that includes `node_id` reports it as reachable.

    A group that reports that the node has lost its disk is not waited for. Return the node's
    membership entry from each group.
    """
    deadline = time.monotonic() + wait_s
    while True:
        listed = [m for m in _members(_view(client)) if m["node_id"] == node_id]
        if all(m["lost_disk"] or m["up"] for m in listed) or time.monotonic() >= deadline:
            return listed
        time.sleep(_POLL_INTERVAL_S)


def _remove(client: HttpClient, node_id: str) -> dict[str, Any]:
    response = client.request(
        "lock", "DELETE", f"{_PATH}/{segment(node_id)}", wait_ms=_CHANGE_WAIT_MS
    )
    return dict(response.json())


def _view(client: HttpClient) -> dict[str, Any]:
    return dict(client.request("lock", "GET", _PATH, wait_ms=_CHANGE_WAIT_MS).json())


def _members(view: dict[str, Any]) -> list[dict[str, Any]]:
    return [member for group in view["groups"] for member in group["members"]]


def _wait_until_voter(client: HttpClient, args: argparse.Namespace) -> dict[str, Any]:
    node_id, deadline = args.node_id, time.monotonic() + args.wait
    while True:
        view = _view(client)
        entries = [m for m in _members(view) if m["node_id"] == node_id]
        if len(entries) == len(view["groups"]) and all(m["role"] == "voter" for m in entries):
            return view
        if time.monotonic() >= deadline:
            raise CliError(
                f"{node_id} is still a learner, and becomes a voter once it has caught up. "
                f"Check its progress with: {command(args, 'members', 'list')}",
                EXIT_TRY_AGAIN,
                "catching_up",
            )
        time.sleep(_POLL_INTERVAL_S)


def _show(args: argparse.Namespace, view: dict[str, Any]) -> None:
    rows = [
        (
            group["group_id"],
            member["node_id"],
            Styled("leader", GOOD) if member["leader"] else member["role"],
            _state(member),
            member["lag"],
            duration(member["last_contact_ms"]),
            group.get("feature_level", BASE_LEVEL),
            member.get("supports_level"),
            member["incarnation"][:8],
        )
        for group in view["groups"]
        for member in group["members"]
    ]
    header = (
        "group", "node", "role", "state", "lag", "last contact", "level", "supports", "incarnation",
    )  # fmt: skip
    Output(args.json).table(view, header, rows, "no members")


def _show_queue_nodes(listed: list[dict[str, Any]]) -> None:
    rows = [
        (node["node_id"], node["partitions"], _state(node), node["incarnation"][:8])
        for node in listed
    ]
    output = Output(False)
    output.show(None, "")
    output.table(None, ("node", "partitions", "state", "incarnation"), rows, "no queue nodes")


def _state(member: dict[str, Any]) -> str:
    if member["lost_disk"]:
        return Styled("disk lost: run dss members replace", BAD)
    return Styled("up", GOOD) if member["up"] else Styled("down", BAD)
