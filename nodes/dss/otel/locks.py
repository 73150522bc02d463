"""Spans for locks, sessions and elections. The span of an acquire includes the wait."""

import math
from collections.abc import Iterator, Sequence
from typing import Final

from opentelemetry.trace import Span

from dss.client.locks.acquisitions import Acquisitions
from dss.client.locks.election import Election
from dss.client.locks.held import Held
from dss.client.locks.session_pool import SessionPool
from dss.client.sync import locks as blocking
from dss.otel.spans import (
    Attributes,
    Patch,
    start_database_call,
    traced,
    traced_blocking,
    untraced,
)

_LOCK: Final = "lock"


def patches() -> Iterator[Patch]:
    """Yield the wrappers for locks. `with` blocks and elections also go through these methods."""
    yield Acquisitions, "acquire", traced(_start_acquire)
    yield Acquisitions, "_release", traced(_start_release)
    yield blocking, "_acquire", traced_blocking(_start_acquire)
    yield blocking, "_release", traced_blocking(_start_release)
    yield Held, "upgrade", traced(lambda held: _start("upgrade", list(held.tokens)))
    yield Held, "downgrade", traced(lambda held: _start("downgrade", list(held.tokens)))
    yield Election, "leader", traced(lambda election: _start("leader", election._request.names))
    yield Election, "observe", untraced
    yield SessionPool, "open_session", traced(lambda _: start_database_call("open", "session"))
    yield SessionPool, "end_session", traced(lambda _: start_database_call("end", "session"))
    yield SessionPool, "close", untraced


def _start_acquire(acquisitions: Acquisitions) -> Span:
    request = acquisitions.request
    more: Attributes = {"dss.lock.mode": request.mode}
    if math.isfinite(request.wait_s):
        more["dss.lock.wait_limit_s"] = float(request.wait_s)
    return _start("acquire", request.names, more)


def _start_release(acquisitions: Acquisitions) -> Span:
    return _start("release", acquisitions.request.names)


def _start(operation: str, names: Sequence[str], more: Attributes | None = None) -> Span:
    attributes: Attributes = {"dss.lock.name": names[0], **(more or {})}
    if len(names) > 1:
        attributes |= {"dss.lock.names": names, "db.operation.batch.size": len(names)}
    return start_database_call(operation, _LOCK, attributes)
