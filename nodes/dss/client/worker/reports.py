"""Describes where an attempt has failed, for the console and `dss queue peek`."""

import os
import socket
from collections.abc import Callable
from typing import Any, Final, NamedTuple

from dss.base.limits import NAME_BYTES_MAX, TRACEBACK_CHARS_MAX
from dss.client.queues.error_groups import leaves_of
from dss.client.worker.tracebacks import format_traceback, shorten_traceback


class Failure(NamedTuple):
    """A failed attempt, or a message that could not run."""

    queue: str
    message_id: str
    reason: str
    error: BaseException | None
    is_final: bool
    """True if the message becomes a dead letter."""


failure_listeners: Final[list[Callable[[Failure], None]]] = []
"""Each worker of this process calls these on its event loop. Only `dss.testing` adds any."""


class Reporter:
    """Builds the `report` of a worker's nacks and rejects."""

    def __init__(self, name: str) -> None:
        self._name = _sendable(name)[:NAME_BYTES_MAX]
        self._host = _sendable(socket.gethostname())[:NAME_BYTES_MAX]

    def report(self, error: BaseException | str | None = None, **more: Any) -> dict[str, Any]:
        """Return this process's identity and the traceback of `error`, with `more` fields."""
        stack = ""
        if isinstance(error, str):
            stack = shorten_traceback(_sendable(error), TRACEBACK_CHARS_MAX)
        elif error is not None:
            # The text often differs for each message, and nodes store equal tracebacks only once.
            stack = format_traceback(error, TRACEBACK_CHARS_MAX, with_text=False).rstrip()
            kind = type(leaves_of(error)[0])
            path = _sendable(f"{kind.__module__}.{kind.__qualname__}")
            more["exception"] = path.encode()[:NAME_BYTES_MAX].decode(errors="ignore")
        identity = {"worker": self._name, "host": self._host, "pid": os.getpid()}
        return {"traceback": stack, **identity, **more}


def _sendable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
