"""Finds out whether `spec.restoreFrom` restored the cluster, for the condition `Restored`.

The init containers that restore a backup skip any volume that already has data, so their success
does not prove a restore. This module reads the cluster's replicated metadata instead, which names
the restored backup and the time of the restore.
"""

from datetime import UTC, datetime
from typing import Final

import msgspec

from dss.base.ids import META_GROUP
from dss_operator.changes.context import ReconcileContext
from dss_operator.clients.node_client import NodeClient, NodeError
from dss_operator.observe.members import groups_of

_STATE: Final = f"/v1/raft/groups/{META_GROUP}/state"


class _Metadata(msgspec.Struct):
    origin: tuple[str, int] | None = None
    """The backup's name, and the Unix time of the restore in microseconds."""
    table: tuple[msgspec.Raw, ...] = ()
    """The partition table, which a restore creates only after it has stored the cache values."""


async def check_restore(context: ReconcileContext, nodes: NodeClient, created: float) -> None:
    """Find out whether the backup in `spec.restoreFrom` was restored.

    The result goes into `context.findings.restored`. Nothing is set if the status already has the
    result, or if the nodes cannot report it yet.

    Args:
        created: the Unix time at which the DSSCluster was created.
    """
    path, conditions = context.spec.restore_from.path, context.status.get("conditions") or []
    if not path or any(c["type"] == "Restored" and c["status"] != "Unknown" for c in conditions):
        return
    metadata = await _read_metadata(context, nodes)
    if metadata is None:
        return
    earlier = ""
    if metadata.origin:
        backup, restored_us = metadata.origin
        at = datetime.fromtimestamp(restored_us / 1e6, UTC)
        summary = f"restored from backup {backup} at {at:%Y-%m-%d %H:%M:%S} UTC"
        if at.timestamp() >= created:
            if metadata.table:
                context.findings.restored = (True, f"{summary} (path {path})")
            return
        earlier = f", which was {summary}"
    context.findings.restored = (
        False,
        f"{path} was not restored: the volumes already held the data of an earlier DSSCluster"
        f"{earlier}. That data is being served. To restore the backup, create a cluster with "
        "another name, or delete this one and its volume claims first",
    )


async def _read_metadata(context: ReconcileContext, nodes: NodeClient) -> _Metadata | None:
    for member, address in context.addresses().items():
        groups = groups_of((await context.poll()).get(member)) if member.startswith("lock-") else []
        if any((group["group_id"], group["role"]) == (META_GROUP, "leader") for group in groups):
            try:
                state = await nodes.read(address, _STATE, context.token)
                return msgspec.msgpack.decode(state, type=_Metadata)
            except NodeError, msgspec.DecodeError:
                continue
    return None
