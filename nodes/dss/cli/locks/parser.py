"""The argument parsers of the `dss lock` commands."""

import argparse
from typing import TYPE_CHECKING

from dss.base.limits import (
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
)
from dss.cli.common.options import (
    add_command,
    add_group,
    add_wait,
    add_yes,
    seconds,
)

if TYPE_CHECKING:
    from dss.cli.common.options import Commands


def add_lock(commands: Commands) -> None:
    """Add `dss lock` and its subcommands."""
    lock = add_group(commands, "lock", "acquire, release and inspect locks")

    def add(name: str, function: str, summary: str, details: str = "") -> argparse.ArgumentParser:
        parser = add_command(lock, name, f"dss.cli.locks.commands:{function}", summary, details)
        if name != "list":
            parser.add_argument("name", metavar="NAME", help="lock name")
        return parser

    run = add(
        "run", "run", "hold a lock while a command runs",
        "The command gets the fencing token in DSS_LOCK_TOKEN, and is stopped with all its "
        "processes if the lock is lost. Signals are forwarded to it. "
        "Exits with the command's exit code, or with 75 if the lock is busy or lost.",
    )  # fmt: skip
    run.usage = "%(prog)s [options] NAME -- COMMAND [ARG ...]"
    run.set_defaults(command_line=[])
    acquire = add(
        "acquire", "acquire", "acquire a lock and print its session and fencing token",
        "The lock is held until it is released or its session expires. Exits with 75 if the lock "
        "is busy.",
    )  # fmt: skip
    for parser, ttl in ((run, 10.0), (acquire, 60.0)):
        parser.add_argument(
            "--shared", action="store_true",
            help="share the lock with other --shared holders (default: exclusive)",
        )  # fmt: skip
        parser.add_argument(
            "--ttl", type=_ttl, default=ttl, metavar="SECONDS",
            help=f"how long the new session lasts without a keepalive (default: {ttl:g})",
        )  # fmt: skip
        add_wait(parser, 0.0, "how long to wait if the lock is busy")
    acquire.add_argument("--session", help="id of an existing session (default: create a new one)")
    release = add("release", "release", "release a lock")
    release.add_argument("--session", required=True, help="session id, from dss lock acquire")
    release.add_argument("--token", type=int, required=True,
                         help="fencing token, from dss lock acquire")  # fmt: skip
    add("list", "list_", "list the locks that are held").add_argument(
        "prefix", nargs="?", default="", metavar="PREFIX",
        help="list only the names that start with PREFIX (default: all)",
    )  # fmt: skip
    add("show", "show", "show a lock's holders and waiters")
    add("explain", "explain", "explain what is blocking a lock's waiters")
    add("history", "history", "show a lock's recent holders and their fencing tokens")
    break_ = add(
        "break", "break_", "force-release a lock from its holders",
        "Requires an admin token if authentication is enabled. The action is audited.",
    )  # fmt: skip
    break_.add_argument(
        "--token", type=int, action="append",
        help="release the lock only from the holder with this fencing token, from dss lock show; "
        "repeat it for several holders (default: all current holders)",
    )  # fmt: skip
    break_.add_argument("--reason", help="text to record in the lock's history")
    add_yes(break_)


def _ttl(text: str) -> float:
    value = seconds(text)
    low, high = SESSION_TTL_MS_MIN / 1_000, SESSION_TTL_MS_MAX / 1_000
    if not low <= value <= high:
        raise argparse.ArgumentTypeError(f"expected {low:g} to {high:g} seconds, got {text}")
    return value
