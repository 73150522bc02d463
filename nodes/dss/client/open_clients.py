"""Records each event loop's open clients, for tasks and `cached` functions that are given none."""

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, NamedTuple
from weakref import WeakKeyDictionary, ref


class OpenClient(NamedTuple):
    """A connected client. The references are weak, so that a forgotten client is still reported."""

    client: ref[Any]
    cache: ref[Any]
    """The client's cache, which a program may keep without the client."""
    nodes: ref[Any]
    is_blocking: bool
    """True if the client is the inner part of a blocking client."""
    pid: int

    @property
    def endpoints(self) -> frozenset[str]:
        nodes = self.nodes()
        return frozenset(() if nodes is None else nodes.endpoints)


class Origin(NamedTuple):
    """Where and how a client has connected."""

    loop: ref[asyncio.AbstractEventLoop]
    pid: int
    has_default_endpoints: bool


_by_loop: Final[WeakKeyDictionary[asyncio.AbstractEventLoop, list[OpenClient]]] = (
    WeakKeyDictionary()
)
origins: Final[WeakKeyDictionary[Any, Origin]] = WeakKeyDictionary()
"""Each client's origin, by its `Nodes`, which live as long as any part of the client does."""
isolations: Final[list[Any]] = []
"""An item for each test cluster that replaces the default endpoints. See testing/isolation.py."""


@contextmanager
def registered(entry: OpenClient) -> Iterator[None]:
    """Record a client of the running event loop for the duration of the block."""
    entries = _by_loop.setdefault(asyncio.get_running_loop(), [])
    entries.append(entry)
    try:
        yield
    finally:
        entries.remove(entry)


def of_loop(loop: asyncio.AbstractEventLoop) -> list[OpenClient]:
    """Return the loop's open clients, oldest first. Any thread may call this."""
    return list(_by_loop.get(loop, ()))


def client_loops() -> list[asyncio.AbstractEventLoop]:
    """Return this process's event loops, running or not, on which an asyncio client is open."""
    loops = [reference() for reference in _by_loop.keyrefs()]  # a copy, unlike `keys`
    return [
        loop
        for loop in loops
        if loop is not None
        and not loop.is_closed()
        and any(entry.pid == os.getpid() and not entry.is_blocking for entry in of_loop(loop))
    ]


def application_loops() -> list[asyncio.AbstractEventLoop]:
    """Return the `client_loops` that are running."""
    return [loop for loop in client_loops() if loop.is_running()]
