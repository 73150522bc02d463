"""The Redis commands that change the roles in a pair. A restart undoes each role.

A full Redis refuses MULTI, so the commands are ordered to make every prefix of a step safe.
"""

import re
import secrets
from contextlib import suppress
from typing import Final

import msgspec
from redis.exceptions import RedisError, ResponseError

from dss.server.backing_store.redis.pair.history import History
from dss.server.backing_store.redis.pair.probe import (
    MIN_REPLICAS,
    STREAK,
    Observation,
    is_confirmed,
    observe,
)
from dss.server.backing_store.redis.pipeline import Command, Pipeline
from dss.server.common.store_status import ADMITTED_PRIORITY, USER_PREFIX

_KEEPER: Final = re.compile(rb"^id=(\d+) .* name=dss-keeper-(\d+) ", re.MULTILINE)
_IGNORE_SNAPSHOT_ERRORS: Final = ("CONFIG", "SET", "stop-writes-on-bgsave-error", "no")
"""The data is in the append-only file. If Redis cannot write that, it exits."""


class Fenced(msgspec.Struct, frozen=True):
    """A connection to a server that no keeper of an earlier term can change any more."""

    pipeline: Pipeline
    seen: Observation


async def fence(pipeline: Pipeline, term: int, history: History) -> Fenced:
    """Disconnect the keepers of earlier terms, and then observe the server.

    Keepers of the same term stay connected, because only one of them can win the swap.
    """
    _, clients = await pipeline.call_all(
        ("CLIENT", "SETNAME", f"dss-keeper-{term}"), ("CLIENT", "LIST", "TYPE", "normal")
    )
    for client_id, its_term in _KEEPER.findall(clients):
        if int(its_term) < term:
            await pipeline.call("CLIENT", "KILL", "ID", client_id)
    seen = await observe(pipeline)
    if seen.follows:
        await pipeline.call_all(_set("replica-serve-stale-data", "yes"))
    await seen.read_copy(pipeline, history)
    return Fenced(pipeline, seen)


async def run_alone(server: Fenced, *writes: Command) -> None:
    """Make `server` a primary that waits for no standby, and whose first writes are `writes`."""
    if not server.seen.is_primary:
        # WAIT counts any replica, so only the standby may replicate.
        user = await server.pipeline.call("ACL", "WHOAMI")
        await server.pipeline.call_all(
            ("ACL", "SETUSER", user, "-sync", "-psync"), ("CLIENT", "KILL", "TYPE", "replica")
        )
        await server.pipeline.call("REPLICAOF", "NO", "ONE")
    await server.pipeline.call_all(
        _IGNORE_SNAPSHOT_ERRORS,
        _set("masteruser", USER_PREFIX + server.seen.run_id),
        _set(MIN_REPLICAS, 0),
        *writes,
    )


async def attach(primary: Fenced, other: Fenced, *, tls: bool) -> None:
    """Make `other` replicate from the current process of `primary`, which replaces its data."""
    user, password = USER_PREFIX + primary.seen.run_id, secrets.token_hex(24)
    await primary.pipeline.call_all(
        ("ACL", "SETUSER", user, "reset", "on", f">{password}", "+psync", "+replconf", "+ping"),
        ("CLIENT", "KILL", "TYPE", "replica"),
        _set("repl-diskless-sync-delay", 0),
    )
    # On SIGTERM, Redis 7 would pause writes for a second, for a standby that needs no more data.
    with suppress(ResponseError):
        await primary.pipeline.call_all(_set("shutdown-timeout", 0))
    if other.seen.replicates_with_tls != tls:
        await other.pipeline.call_all(_set("tls-replication", "yes" if tls else "no"))
    await other.pipeline.call_all(
        _set(MIN_REPLICAS, 1),
        _set("replica-priority", 0),
        _IGNORE_SNAPSHOT_ERRORS,
        _set("repl-diskless-load", "disabled"),  # An interrupted transfer must not erase the data.
        _set("masterauth", password),
        _set("masteruser", user),
        # The resynchronization discards unconfirmed writes. Their senders must not pass a barrier
        # on the same connection after a later promotion.
        ("CLIENT", "KILL", "TYPE", "normal"),
    )
    await other.pipeline.call("REPLICAOF", *primary.seen.address)


async def require_standby(primary: Fenced) -> None:
    """Make new writes wait for the standby, and check that it has all earlier ones."""
    await primary.pipeline.call_all(_set(MIN_REPLICAS, 1))
    for _ in range(STREAK):
        if await is_confirmed(primary.pipeline):
            return
    raise RedisError("the standby does not confirm")


async def mark_admitted(server: Fenced, is_admitted: bool) -> None:
    """Set or clear the mark by which a readiness probe recognizes an admitted standby."""
    priority = ADMITTED_PRIORITY if is_admitted else 0
    await server.pipeline.call_all(_set("replica-priority", priority))


def _set(name: str, value: str | int) -> Command:
    return ("CONFIG", "SET", name, value)
