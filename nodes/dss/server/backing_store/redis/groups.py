"""Combines consecutive operations on keys into one call of a script (see scripts.py)."""

from typing import Any, Final

from dss.base import limits
from dss.base.control_keys import is_control_key, is_message_chunk
from dss.server.backing_store import batching
from dss.server.backing_store.batching import Operation, retention_ms
from dss.server.backing_store.ledger import Stamp
from dss.server.backing_store.redis.scripts import CONTROL, MESSAGE_CHUNK, RESERVE

OPERATIONS_MAX: Final = 64
"""Redis serves no other client during a script."""
BYTES_MAX: Final = 32 * limits.KIB
"""A group ends at this many bytes of values, because Redis checks `maxmemory` once per script."""


class Group:
    """The operations of one script call, with their keys and parameters."""

    __slots__ = ("keys", "operations", "parameters", "script", "size", "stamp")

    def __init__(self, script: str, stamp: Stamp) -> None:
        self.script, self.stamp, self.size = script, stamp, 0
        self.operations: list[Operation] = []
        self.keys: list[str] = []
        self.parameters: list[Any] = []


def group_operations(
    batch: list[Operation], prefix: str, now_ms: int, *, can_sweep: bool
) -> list[Group | Operation]:
    """Return the batch in order, with its operations on keys in groups."""
    parts: list[Group | Operation] = []
    group = None
    for operation in batch:
        script, stamp, stored, key = (
            operation.kind,
            operation.stamp,
            operation.stored,
            operation.key,
        )
        if stamp is None:
            parts.append(operation)
            group = None
            continue
        if (stored is not None or script == batching.DELETE) and can_sweep and is_control_key(key):
            script = RESERVE if operation.uses_reserve else CONTROL + script
        elif stored is not None and is_message_chunk(key):
            script = MESSAGE_CHUNK
        journal = stamp.journal
        if group is None or group.script != script or group.stamp.owner != stamp.owner or journal:
            parts.append(group := Group(script, stamp))
        group.operations.append(operation)
        group.keys += (f"{prefix}slot:{stamp.slot}", f"{prefix}line:{key}")
        group.parameters += (stamp.acquired, stamp.acknowledged, stamp.sent, operation.version)
        if stored is not None:
            expiry = stored.expires_unix_ms
            ttl_ms = retention_ms(expiry - now_ms) if expiry else 0
            group.parameters += (stored.value, stored.content_type, expiry, ttl_ms)
            group.size += len(stored.value)
        if journal:
            group.keys += [f"{prefix}line:{written}" for written in journal.versions]
            group.parameters += (journal.horizon, *journal.versions.values())
        if journal or group.size >= BYTES_MAX or len(group.operations) == OPERATIONS_MAX:
            group = None
    return parts
