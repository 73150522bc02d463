"""Leads from a queue to its dead letters in another queue, which its own commands do not reach."""

import argparse
import sys
from contextlib import suppress

from dss.base.escapes import escape_controls
from dss.cli.common.http import CliError, query
from dss.cli.common.suggestions import command
from dss.cli.queues.nodes import QueueClient, dead_match


def point_to_moved_letters(args: argparse.Namespace, verb: str) -> None:
    """Print the command `verb` for the queue's dead-letter queue, if that has letters from it."""
    client, match = QueueClient(args), dead_match(args)
    if "source" in match:
        return
    match = {"source": args.queue, **match}
    with suppress(CliError):  # The command has succeeded, and a token may lack these reads.
        holder = client.request("GET", args.queue).json().get("dead_letter_queue")
        if (
            holder
            and client.request("GET", holder, f"/dead{query(limit=1, **match)}").json()["items"]
        ):
            options = [word for name, value in match.items() for word in (f"--{name}", value)]
            text = (
                f'dead letters of "{args.queue}" have moved to "{holder}", and are not included. '
                f"For those: {command(args, 'queue', verb, holder, *options)}"
            )
            print(escape_controls(text), file=sys.stderr)
