"""The `dss store` commands: the state of the cache's backing store, and a Redis pair's roles."""

import argparse
from typing import Any, Final

from dss.base.errors import EXIT_FAILED
from dss.base.limits import MIB
from dss.cli.common.confirmation import confirm, should_ask
from dss.cli.common.connect import http_client
from dss.cli.common.output import Output

_CHANGE_WAIT_MS: Final = 30_000
_COLUMNS: Final = ("name", "role", "keys", "problem")


def status(args: argparse.Namespace) -> int:
    """Print the store's state. Exit with 1 if it is unreachable, or if a pair has no primary."""
    client, output = http_client(args), Output(args.json)
    store = client.request("cache", "GET", "/v1/store").json()
    if not _is_serving(store):
        # The advice of a node that is merely cut off could lead to a needless forced promotion.
        store = next(filter(_is_serving, client.get_from_all("cache", "/v1/store")), store)
    output.show(store, *_summary(store))
    if store["pair"] and not args.json:
        _print_pair(output, store["pair"])
    return 0 if _is_serving(store) else EXIT_FAILED


def promote(args: argparse.Namespace) -> int:
    """Make a server the pair's primary."""
    confirm_promotion(args, args.name)
    body = {"server": args.name, "force": args.force}
    response = http_client(args).request(
        "cache", "POST", "/v1/store/promote", body, wait_ms=_CHANGE_WAIT_MS
    )
    Output(args.json).show(response.json(), f"{args.name} is the primary")
    return 0


def adopt(args: argparse.Namespace) -> int:
    """Take over a stopped installation's store, or accept an older SQLite file."""
    if should_ask(args) and args.installation == "older":
        confirm("continue with the older file, and lose the writes that it lacks?")
    elif should_ask(args):
        confirm(f"take the store from installation {args.installation} for good?")
    body = {"installation": args.installation}
    response = http_client(args).request(
        "cache", "POST", "/v1/store/adopt", body, wait_ms=_CHANGE_WAIT_MS
    )
    Output(args.json).show(response.json(), "the backing store belongs to this cluster")
    return 0


def confirm_promotion(args: argparse.Namespace, server: str) -> None:
    if args.force and should_ask(args):
        confirm(f"overwrite the other server, and lose all writes that {server} lacks?")


def _is_serving(store: dict[str, Any]) -> bool:
    return bool(store["reachable"]) and (store["pair"] or {}).get("state") != "no_primary"


def _summary(store: dict[str, Any]) -> list[str]:
    state = "reachable" if store["reachable"] else f"unreachable ({store['error']})"
    if (advice := (store["pair"] or {}).get("advice")) and advice in state:
        state = "unreachable"  # The advice follows the table.
    lines = [f"{store['kind']}: {state}"]
    used = f"used: {store['used_bytes'] / MIB:,.1f} MiB"
    if store["limit_bytes"]:
        at_limit = "evicts values" if store["evicts"] else "refuses writes"
        lines.append(f"{used} of {store['limit_bytes'] / MIB:,.1f} MiB; {at_limit} at the limit")
    elif store["used_bytes"]:
        lines.append(f"{used}, without a limit")
    if store["writes_refused"]:
        lines.append(f"writes refused since the cache node started: {store['writes_refused']:,}")
    if store["losses"]:
        lines.append(f"hash slots that lost data since the cache node started: {store['losses']:,}")
    return lines


def _print_pair(output: Output, pair: dict[str, Any]) -> None:
    output.show(None, f"state: {pair['state'].replace('_', ' ')}, term {pair['term']}")
    rows = [[server[column] for column in _COLUMNS] for server in pair["servers"]]
    output.table(None, _COLUMNS, rows, "no servers")
    if pair["advice"]:
        output.show(None, pair["advice"])
