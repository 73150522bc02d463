"""The hook with which a node does work at the end of a socket read, after all its messages."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeAlias

ReadRunner: TypeAlias = Callable[[int, Callable[[bytes], None], bytes], None]
"""`run_read(connection_id, parse, data)` must call `parse(data)` once. Calls are never nested."""


def parse_only(connection: int, parse: Callable[[bytes], None], data: bytes) -> None:
    """Parse the bytes and do nothing else. This is the default `ReadRunner`."""
    parse(data)
