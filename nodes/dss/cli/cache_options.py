"""The argument parsers of the `dss cache` commands."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from dss.cli.options import add_command, add_group, bounded_int, seconds

if TYPE_CHECKING:
    from dss.cli.options import Commands

_COMMANDS = {
    "get": "print a value as it is; with --json its version and the time it has left, too",
    "put": "write a value",
    "get-many": "the values of several keys; those without one are left out",
    "put-many": "write several values",
    "incr": "add to a counter, and print it",
    "touch": "give a value another life, without writing it",
    "delete": "remove a value",
    "rm": "remove values: by key, by how their keys begin, or by tag",
    "ls": "the keys that have a value",
    "line": "a key's coherence state: MESI, home, owner, sharers",
    "stats": "hits, misses and states of each cache node",
}
_HANDLERS = {"put": "set_", "put-many": "set_many", "rm": "delete_many", "ls": "list_"}


def add_cache(commands: Commands) -> None:
    """Add `dss cache` and its subcommands."""
    cache = add_group(commands, "cache", "read and write cached values")
    leaves = {
        name: add_command(
            cache, name, summary, f"dss.cli.cache:{_HANDLERS.get(name, name).replace('-', '_')}"
        )
        for name, summary in _COMMANDS.items()
    }
    for name in ("get", "put", "incr", "touch", "delete", "line"):
        leaves[name].add_argument("key", metavar="KEY")
    leaves["put"].add_argument("value", metavar="VALUE", help="- reads standard input")
    leaves["get-many"].add_argument("keys", nargs="+", metavar="KEY")
    leaves["put-many"].add_argument("pairs", nargs="+", metavar="KEY VALUE")
    leaves["incr"].add_argument("by", type=int, nargs="?", default=1, metavar="BY",
                                help="default 1")  # fmt: skip
    for name in ("put", "put-many", "touch"):
        leaves[name].add_argument("--ttl", type=seconds, metavar="SECONDS",
                                  help="default: for ever")  # fmt: skip
    leaves["put"].add_argument(
        "--if-version", type=partial(bounded_int, low=0, high=2**63 - 1), metavar="VERSION",
        help="only while the value has this version; 0: only if there is none",
    )  # fmt: skip
    for name in ("put", "put-many"):
        leaves[name].add_argument("--tag", action="append", default=[], metavar="TAG",
                                  help="to remove it by; may be given several times")  # fmt: skip
    leaves["incr"].add_argument("--ttl", type=seconds, metavar="SECONDS",
                                help="default: the end that it has, or none")  # fmt: skip
    leaves["incr"].add_argument("--ttl-from", choices=("now", "created"), default="now",
                                help="created: --ttl is for a counter that begins")  # fmt: skip
    leaves["ls"].add_argument("prefix", nargs="?", default="", metavar="PREFIX")
    rm = leaves["rm"]
    rm.add_argument("keys", nargs="*", metavar="KEY")
    rm.add_argument("--prefix", help="all keys that begin so; '' stands for all")
    rm.add_argument("--tag", action="append", default=[], metavar="TAG",
                    help="all values with this tag; may be given several times")  # fmt: skip
