"""The HTTP headers with which a client identifies itself as a lock holder or a consumer."""

import os
import socket
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote

CLIENT_NAME_CHARS_MAX: Final = 128
"""A client's name in the list of consumers is cut to this length, which fits a pod's name."""
ID_HEADER: Final = "DSS-Client-Id"
"""A random id that all connections of one client share, so that they count as one consumer."""
HEARTBEATS_MARK: Final = "h"
"""Ends the id of a client whose workers send heartbeats. The ids of older SDKs are hexadecimal."""
NAME_HEADER: Final = "DSS-Client-Name"
"""The client's name for display, as percent-encoded UTF-8."""
PROCESS_HEADER: Final = "DSS-Client-Process"
"""The client's `host:pid` for display, as percent-encoded UTF-8."""

_default_name = ""


def name_clients(name: str) -> None:
    """Set the name of the clients that this process creates without one from now on."""
    global _default_name
    _default_name = name[:CLIENT_NAME_CHARS_MAX]


def default_name() -> str:
    return _default_name


def this_process() -> str:
    """Return `host:pid`. The result must not be cached, because a fork changes it."""
    return f"{socket.gethostname()[:64]}:{os.getpid()}"


def identity_headers(name: str) -> dict[str, str]:
    """Return the headers for a new client, whose `name` may be empty."""
    headers = {
        ID_HEADER: os.urandom(8).hex() + HEARTBEATS_MARK,
        PROCESS_HEADER: quote(this_process(), safe=":", errors="replace"),
    }
    if name:
        headers[NAME_HEADER] = quote(name[:CLIENT_NAME_CHARS_MAX], errors="replace")
    return headers


def parse_identity(headers: Mapping[str, str]) -> tuple[str, str, str]:
    """Return the (id, name, process) in a request's headers, with "" for a missing header."""
    return (
        _text(headers.get(ID_HEADER, "")),
        _text(headers.get(NAME_HEADER, "")),
        _text(headers.get(PROCESS_HEADER, "")),
    )


def _text(value: str) -> str:
    """Decode a header's value to valid Unicode of bounded length."""
    return value and unquote(value.encode(errors="replace"))[:CLIENT_NAME_CHARS_MAX]
