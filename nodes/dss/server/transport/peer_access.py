"""Decides which requests a node may send to the nodes of another role.

With the role in its certificate, this keeps a cache node's key from being used as a lock node's.
"""

from typing import Final

_FOR_ALL: Final = frozenset(
    {"hb", "link.echo", "link.renew", "node.health", "node.leaving", "node.retract", "node.tokens"}
)
_BETWEEN_ROLES: Final = {
    ("queue", "lock"): _FOR_ALL | {"meta.watch", "meta.propose", "meta.register", "meta.id"},
    ("cache", "lock"): _FOR_ALL | {"meta.store_roles", "meta.cache_leases", "meta.id"},
    ("lock", "queue"): _FOR_ALL | {"found.status", "queue.led"},
    ("lock", "cache"): _FOR_ALL | {"cache.restore"},
    ("queue", "cache"): _FOR_ALL
    | {"cache.store_result", "cache.result_version", "cache.delete_result"},
}


def allowed_methods(caller_role: str, own_role: str) -> frozenset[str] | None:
    """Return the only methods that a peer may call, or None if it may send any message.

    Only nodes of the same role exchange Raft messages. The oldest release announces no role.
    """
    if caller_role in (own_role, "") or not own_role:
        return None
    return _BETWEEN_ROLES.get((caller_role, own_role), _FOR_ALL)
