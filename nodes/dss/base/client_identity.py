"""The HTTP headers with which a client identifies itself in the list of a queue's consumers."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Final
from urllib.parse import quote, unquote

from dss.base.limits import CLIENT_NAME_CHARS_MAX

ID_HEADER: Final = "DSS-Client-Id"
"""A random id that all connections of one client share, so that they count as one consumer."""
NAME_HEADER: Final = "DSS-Client-Name"
"""The client's name for display, as percent-encoded UTF-8."""


def identity_headers(name: str) -> dict[str, str]:
    """Return the headers for a new client, whose `name` may be empty."""
    headers = {ID_HEADER: os.urandom(8).hex()}
    if name:
        headers[NAME_HEADER] = quote(name[:CLIENT_NAME_CHARS_MAX], errors="replace")
    return headers


def parse_identity(headers: Mapping[str, str]) -> tuple[str, str]:
    """Return the (id, name) in a request's headers. Each is "" if the client did not send it."""
    return _text(headers.get(ID_HEADER, "")), _text(headers.get(NAME_HEADER, ""))


def _text(value: str) -> str:
    """Decode a header's value to valid Unicode of bounded length."""
    return value and unquote(value.encode(errors="replace"))[:CLIENT_NAME_CHARS_MAX]
