"""Cleans up when a process exits. Celery never closes the pooled connections of a producer."""

import asyncio
import atexit
import os
from collections import defaultdict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final
from weakref import WeakSet

from dss.base.errors import DssError
from dss.celery.connection import Connection
from dss.client.clock import clock_s

EXIT_S: Final = 3.0
"""How long an outage can delay the exit. Events may be lost, and the queues also expire."""

# These are keyed by pid, because a forked child must leave its parent's entries alone.
_publishers: Final[dict[int, WeakSet[Connection]]] = defaultdict(WeakSet)
_readers: Final[dict[int, WeakSet[Connection]]] = defaultdict(WeakSet)
_queues: Final[dict[int, dict[str, Connection]]] = defaultdict(dict)
_closed: Final[dict[int, list[Connection]]] = defaultdict(list)


def settle_tasks(connection: Connection) -> None:
    """At exit, send the outcomes of the tasks that have outlived their closed connection."""
    _closed[os.getpid()].append(connection)


def flush_events(connection: Connection) -> None:
    """Send the connection's remaining events at exit."""
    _publishers[os.getpid()].add(connection)


def delete_result_queue(connection: Connection, name: str) -> None:
    """Delete an `rpc://` queue at exit, because no other process reads it."""
    _readers[os.getpid()].add(connection)
    _queues[os.getpid()][name] = connection


@atexit.register
def _clean_up() -> None:
    pid, deadline_s = os.getpid(), clock_s() + EXIT_S

    def run(connection: Connection, work: Callable[..., Awaitable[None]], *args: object) -> None:
        with suppress(DssError, TimeoutError):
            connection.dss.run(lambda _: asyncio.wait_for(work(*args), deadline_s - clock_s()))

    for connection in _closed[pid]:
        run(connection, connection.inbox.settled, EXIT_S)
        connection.keeper.close()
    for connection in list(_publishers[pid]):
        run(connection, connection.publisher.close)
    for connection in list(_readers[pid]):  # A consumer would create its queue again.
        run(connection, connection.stop_consuming)
    for name, connection in list(_queues[pid].items()):
        run(connection, connection.delete_result_queue, name)
