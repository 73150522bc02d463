"""Cleans up when a process exits. Celery never closes the pooled connections of a producer."""

from __future__ import annotations

import asyncio
import atexit
import os
from collections import defaultdict
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, Final
from weakref import WeakKeyDictionary

from dss.base.errors import DssError
from dss.celery.outbox import Outbox
from dss.client import sync
from dss.client.clock import clock_s

EXIT_S: Final = 3.0
"""How long an outage can delay the exit. Events may be lost, and the queues also expire."""

# Both are keyed by pid, because a forked child must leave its parent's entries alone.
_outboxes: Final[dict[int, WeakKeyDictionary[Outbox, sync.Client]]] = defaultdict(WeakKeyDictionary)
_queues: Final[dict[int, set[tuple[sync.Client, str]]]] = defaultdict(set)


def flush_events(client: sync.Client, outbox: Outbox) -> None:
    """Send the remaining events of an outbox at exit."""
    _outboxes[os.getpid()][outbox] = client


def delete_queue(client: sync.Client, name: str) -> None:
    """Delete a queue at exit, because no other process reads it."""
    _queues[os.getpid()].add((client, name))


@atexit.register
def _clean_up() -> None:
    deadline_s = clock_s() + EXIT_S

    def run(client: sync.Client, work: Callable[[], Coroutine[Any, Any, object]]) -> None:
        with suppress(DssError, TimeoutError):
            client.run(lambda _: asyncio.wait_for(work(), deadline_s - clock_s()))

    for outbox, client in list(_outboxes[os.getpid()].items()):
        run(client, outbox.close)
    for client, name in list(_queues[os.getpid()]):
        run(client, client.queue(name)._inner.delete)
