"""The HTTP client of the `dss queue` commands, which adapts node errors to the command line."""

import argparse
import sys
import time
from collections.abc import Callable
from typing import Any, Final

from dss.base import error_text
from dss.base.errors import EXIT_TRY_AGAIN
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, Problem, Response, segment
from dss.cli.common.json_bodies import dumps
from dss.cli.common.output import escape_controls
from dss.cli.common.suggestions import command

RETRY_BACKOFF_S: Final = 0.5
_LOST_CODES: Final = ("indeterminate", "unreachable")


class QueueClient:
    """Sends the requests of one `dss queue` command to the queue nodes."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self._nodes = http_client(args)

    def request(
        self, method: str, queue: str, path: str = "", body: Any = None, wait_ms: int = 0
    ) -> Response:
        """Send a request to `/v1/queues/{queue}{path}`, or to `/v1/queues` if `queue` is "".

        Raises:
            Problem: the node returned an error. Advice in its message is rewritten as commands.
        """
        route = f"/v1/queues{queue and '/'}{segment(queue)}{path}"
        try:
            return self._nodes.request("queue", method, route, body, wait_ms=wait_ms)
        except Problem as problem:
            problem.args = (in_commands(str(problem), self._args, queue),)
            raise


def is_transient(error: CliError) -> bool:
    return error.code in _LOST_CODES or error.exit_code == EXIT_TRY_AGAIN


def with_retries[Result](request: Callable[[], Result], deadline_s: float) -> Result:
    """Retry an idempotent request through a failover."""
    has_warned = False
    while True:
        try:
            return request()
        except CliError as error:
            if not is_transient(error) or time.monotonic() >= deadline_s:
                raise
            if not has_warned:
                is_lost = error.code in _LOST_CODES
                cause = "no response from the cluster" if is_lost else error
                print(escape_controls(f"retrying: {cause}"), file=sys.stderr)
        has_warned = True
        time.sleep(RETRY_BACKOFF_S)


def warn(warning: str) -> None:
    print(escape_controls(f"warning: {warning}"), file=sys.stderr)


def in_commands(message: str, args: argparse.Namespace, queue: str) -> str:
    """Replace the generic advice in a node's error message with `dss` commands, ready to paste."""
    for words in error_text.CAPACITY_COMMANDS:
        hint = error_text.suggested_command(words, queue)
        message = message.replace(hint, f"({command(args, 'queue', *words, queue)})")
    missing = error_text.queue_to_create(message)
    if missing is None:
        return message
    cause, name = missing
    check, create = command(args, "queue", "list"), command(args, "queue", "create", name)
    return f"{cause}: check the name ({check}), or create it: {create}"


def sent_line(result: dict[str, Any]) -> str:
    """Return the output line for an accepted message: its id, and whether it was a duplicate."""
    if result.get("duplicate"):
        return f"duplicate of {result['id']}: nothing was added"
    return f"sent {result['id']}"


def announce_created(queue: str) -> None:
    """Report that a send created the queue, so that a mistyped name is noticed."""
    print(escape_controls(f'created queue "{queue}"'), file=sys.stderr)


def dead_match(args: argparse.Namespace) -> dict[str, str]:
    """Return the conditions on dead letters that the command line gives."""
    given = {name: vars(args).get(name) for name in ("contains", "cause", "source")}
    return {name: value for name, value in given.items() if value is not None}


def summary_of(message: dict[str, Any]) -> str:
    """Return a task's name and arguments, or the body of any other message."""
    if "task" not in message:
        return body_of(message)
    task = message["task"]
    arguments = [task.get("args"), task.get("kwargs")]
    shown = [text for text in arguments if text not in (None, "[]", "()", "{}")]
    return " ".join([task["name"], *(shown if any(arguments) else ["(arguments not shown)"])])


def body_of(message: dict[str, Any]) -> str:
    """Return a message's body as text. A binary body is shown as `base64:…`."""
    if "body" not in message:
        return f"base64:{message.get('body_base64', '')}"
    body = message["body"]
    return body if isinstance(body, str) else dumps(body)
