"""Requests of `dss queue` to queue nodes, and their refusals in the words of the command line."""

from __future__ import annotations

import argparse
import re
import sys
from typing import Any, Final

from dss.base.errors import EXIT_FAILED
from dss.cli.connect import nodes
from dss.cli.http import Answer, CliError, Problem, segment
from dss.cli.json_bodies import dumps
from dss.cli.output import visible
from dss.cli.suggestions import command

_CREATE: Final = re.compile(r"create it with PUT /v1/queues/(.*)", re.DOTALL)
_MAKE_ROOM: Final = (
    ("redrive",),
    ("purge", "--dead"),
    ("purge",),
    ("create", "--max-length", "N"),
    ("create", "--max-bytes", "N"),
)
_NO_SUCH_ROUTE: Final = ("not_found", "unknown_route")
_NOT_ALLOWED: Final = 405


class OlderNode(CliError):
    """The node does not know such a request: nothing was done."""


class QueueNodes:
    """The queue nodes that a command asks."""

    def __init__(self, args: argparse.Namespace) -> None:
        self._args = args
        self._nodes = nodes(args)

    def ask(
        self, method: str, queue: str, path: str = "", body: Any = None, wait_ms: int = 0
    ) -> Answer:
        """One request about `queue`, or about all if it is "".

        Raises:
            Problem: a node refused; the commands in its message can be typed. OlderNode.
        """
        route = f"/v1/queues{queue and '/'}{segment(queue)}{path}"
        try:
            return self._nodes.ask("queue", method, route, body, wait_ms=wait_ms)
        except Problem as problem:
            if problem.status == _NOT_ALLOWED or problem.code in _NO_SUCH_ROUTE:
                raise OlderNode(
                    f"{problem}: the queue node is of an older release. Upgrade it first",
                    EXIT_FAILED,
                    problem.code,
                ) from None
            problem.args = (in_commands(str(problem), self._args, queue),)
            raise


def in_commands(message: str, args: argparse.Namespace, queue: str) -> str:
    """A node's message, with the commands that this user can type."""
    for words in _MAKE_ROOM:
        theirs = f"(dss queue {' '.join(words)} {queue})"
        message = message.replace(theirs, f"({command(args, 'queue', *words, queue)})")
    check = f"check the name ({command(args, 'queue', 'ls')}), or create it: "
    return _CREATE.sub(lambda found: check + command(args, "queue", "create", found[1]), message)


def announce_created(queue: str) -> None:
    """Tell a user at a terminal that a send created the queue, which reveals a mistyped name."""
    if sys.stderr.isatty():
        print(visible(f'created queue "{queue}"'), file=sys.stderr)


def body_of(message: dict[str, Any]) -> str:
    """What was sent, as text."""
    if "body" not in message:
        return f"base64:{message.get('body_base64', '')}"
    body = message["body"]
    return body if isinstance(body, str) else dumps(body)
