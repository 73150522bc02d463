"""Describes where an attempt has failed, for the console and `dss queue peek`."""

from __future__ import annotations

import os
import socket
import traceback
from typing import Any, Final

from dss.base.limits import NAME_BYTES_MAX, TRACEBACK_CHARS_MAX
from dss.client.client import Client

_OWN_MODULES: Final = ("dss.client.worker.", "dss.django_tasks.", "dss.otel.")
_CUT: Final = "[the beginning is omitted]\n"


class Reporter:
    """Builds the `report` of a worker's nacks and rejects."""

    def __init__(self, client: Client) -> None:
        self._name = _sendable(client._locks.pool._name)[:NAME_BYTES_MAX]
        self._host = _sendable(socket.gethostname())[:NAME_BYTES_MAX]

    def report(self, error: BaseException | None = None, **more: Any) -> dict[str, Any]:
        """Return this process's identity and the traceback of `error`, with `more` fields."""
        stack = "" if error is None else _traceback_of(error)
        identity = {"worker": self._name, "host": self._host, "pid": os.getpid()}
        return {"traceback": stack, **identity, **more}


def _traceback_of(error: BaseException) -> str:
    """Format the end of a traceback, without the worker's own frames and the error's text.

    The text is in the failure's reason. It often differs for each message, whereas the nodes store
    equal tracebacks only once.
    """
    frames = error.__traceback__
    while frames and str(frames.tb_frame.f_globals.get("__name__")).startswith(_OWN_MODULES):
        frames = frames.tb_next
    try:
        text = "".join(traceback.format_exception(type(error), error, frames))
        if not getattr(error, "__notes__", None):
            text = text.removesuffix("".join(traceback.format_exception_only(error)))
    except Exception:  # a broken exception class must not keep the message from being settled
        return ""
    text = _sendable(text[-TRACEBACK_CHARS_MAX - 1 :])
    if len(text) > TRACEBACK_CHARS_MAX:
        text = _CUT + text[len(_CUT) - TRACEBACK_CHARS_MAX :]
    return text.rstrip()


def _sendable(text: str) -> str:
    return text.encode(errors="backslashreplace").decode()
