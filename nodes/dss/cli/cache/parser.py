"""The argument parsers of the `dss cache` commands."""

import argparse
from functools import partial
from typing import TYPE_CHECKING

from dss.cli.common.options import (
    add_command,
    add_group,
    add_yes,
    bounded_int,
    seconds,
)

if TYPE_CHECKING:
    from dss.cli.common.options import Commands

_COMMANDS = {
    "get": ("get", "print a key's value",
            "The value is printed unchanged. With --json, its version and remaining TTL are "
            "included. Exits with 1 if the key does not exist."),
    "set": ("set_", "set a key's value", ""),
    "delete": ("delete", "delete a key", ""),
    "list": ("list_", "list keys", ""),
    "get-many": ("get_many", "print the values of several keys", "Missing keys are omitted."),
    "set-many": ("set_many", "set the values of several keys",
                 "This is not atomic: if one key fails, others may have been written."),
    "delete-many": ("delete_many", "delete keys by name, prefix or tag",
                    "Specify exactly one of KEY, --prefix and --tag. Missing keys are ignored."),
    "incr": ("incr", "increment a counter and print its new value",
             "A counter that does not exist starts at 0."),
    "touch": ("touch", "set a new TTL without changing the value", ""),
    "line": ("line", "show a key's coherence state on each cache node",
             "The output shows the key's MESI state, its home (the node that coordinates its reads "
             "and writes), and the nodes that hold it exclusively (owner) or share it (sharers)."),
    "stats": ("stats", "show each cache node's hits, misses and other counters", ""),
}  # fmt: skip
"""For each command: its function in `commands.py`, its summary, and further help text."""


def add_cache(commands: Commands) -> None:
    """Add `dss cache` and its subcommands."""
    cache = add_group(commands, "cache", "get, set and delete cached values")
    parsers = {
        name: add_command(cache, name, f"dss.cli.cache.commands:{function}", summary, details)
        for name, (function, summary, details) in _COMMANDS.items()
    }
    for name in ("get", "set", "incr", "touch", "delete", "line"):
        parsers[name].add_argument("key", metavar="KEY", help="cache key")
    parsers["set"].add_argument("value", metavar="VALUE",
                                help="the value, or - to read it from standard input")  # fmt: skip
    parsers["get-many"].add_argument("keys", nargs="+", metavar="KEY", help="cache keys")
    parsers["set-many"].add_argument("pairs", nargs="+", metavar="KEY VALUE",
                                     help="keys, each followed by its value")  # fmt: skip
    for name in ("set", "set-many", "touch"):
        parsers[name].add_argument(
            "--ttl", type=seconds, metavar="SECONDS",
            help="time until the value expires (default: no expiry)",
        )  # fmt: skip
    parsers["set"].add_argument(
        "--if-version", type=partial(bounded_int, low=0, high=2**63 - 1), metavar="VERSION",
        help="compare-and-swap: write only if the current value has this version; 0 means only if "
        "the key does not exist (default: always write)",
    )  # fmt: skip
    for name in ("set", "set-many"):
        parsers[name].add_argument(
            "--tag", action="append", default=[], metavar="TAG",
            help="tag the value, so that delete-many --tag can invalidate it; can be repeated",
        )  # fmt: skip
    parsers["list"].add_argument(
        "prefix", nargs="?", default="", metavar="PREFIX",
        help="list only the keys that start with PREFIX (default: all)",
    )  # fmt: skip
    _add_incr_arguments(parsers["incr"])
    _add_delete_many_arguments(parsers["delete-many"])


def _add_incr_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("by", type=int, nargs="?", default=1, metavar="BY",
                        help="integer to add, which may be negative (default: 1)")  # fmt: skip
    parser.add_argument(
        "--ttl", type=seconds, metavar="SECONDS",
        help="time until the counter expires (default: keep its current expiry, if any)",
    )  # fmt: skip
    parser.add_argument(
        "--ttl-from", choices=("now", "created"), default="now",
        help="now: every increment restarts the TTL; created: --ttl applies only when the counter "
        "is created, as for a rate limit (default: now)",
    )  # fmt: skip


def _add_delete_many_arguments(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("keys", nargs="*", metavar="KEY", help="keys to delete")
    parser.add_argument("--prefix", help="delete all keys that start with PREFIX; '' matches all")
    parser.add_argument(
        "--keep-control-state", action=argparse.BooleanOptionalAction,
        help="with --prefix, spare task state, such as results, revocations and chords (default: "
        "spare it unless PREFIX names it)",
    )  # fmt: skip
    add_yes(parser)
    parser.add_argument("--tag", action="append", default=[], metavar="TAG",
                        help="invalidate all values with this tag; can be repeated")  # fmt: skip
