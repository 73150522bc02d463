"""Confirms a bulk operation on a queue with the nodes' own account of what it would do."""

import argparse
import sys
from typing import Any

from dss.base.escapes import escape_controls
from dss.cli.common.confirmation import confirm
from dss.cli.common.http import CliError, query
from dss.cli.queues.nodes import QueueClient


def preview(args: argparse.Namespace, operation: str, **conditions: Any) -> dict[str, Any]:
    path = f"/preview{query(operation=operation, **conditions)}"
    return dict(QueueClient(args).request("GET", args.queue, path).json())


def confirm_operation(
    args: argparse.Namespace, question: str, operation: str, **conditions: Any
) -> dict[str, str]:
    """Show the preview and ask, unless nothing would be lost. Raise CliError on a refusal.

    Return the request fields that limit the operation to what was counted.
    """
    try:
        found = preview(args, operation, **conditions)
    except CliError as error:
        if error.code in ("unknown_queue", "forbidden", "unauthenticated"):
            raise
        # A queue without a quorum must remain deletable, and a node of 0.4.0 has no previews.
        _show(f"This affects an unknown number of messages: {error}")
        confirm(question)
        return {}
    # A cancellation has no cutoff, so it also reaches the tasks that arrive meanwhile.
    if found["changed"] or not found["is_complete"] or operation == "cancel":
        _show(found["effect"], *found["exceptions"], *found["notes"])
        confirm(question)
    return {"cutoff": found["cutoff"]} if found["cutoff"] else {}


def _show(*lines: str) -> None:
    for line in lines:
        print(escape_controls(line), file=sys.stderr)
