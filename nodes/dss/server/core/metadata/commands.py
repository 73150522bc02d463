"""The commands and values of the metadata Raft group, as structs with validated bounds."""

from collections.abc import Mapping
from typing import Annotated, ClassVar, Literal

import msgspec

from dss.base.levels import BASE_LEVEL, PENDING_DROPS_LEVEL
from dss.base.limits import NAME_BYTES_MAX, NODES_PER_ROLE_MAX, PARTITIONS_MAX, QUEUES_MAX
from dss.server.common.internal_limits import CACHE_LEASE_MS_MAX
from dss.server.core.machine import CommandCodec
from dss.server.core.queues.commands import QueueSettings
from dss.server.core.queues.flow import settings_problem

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
NodeName = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]
Incarnation = Annotated[str, msgspec.Meta(min_length=1, max_length=128)]


class Replica(msgspec.Struct, frozen=True, array_like=True):
    """A queue node and the incarnation (unique id) of its data directory."""

    node_id: NodeName
    incarnation: Incarnation


class Partition(msgspec.Struct, frozen=True, omit_defaults=True):
    """The queue nodes assigned to replicate one partition, with the preferred leader first."""

    replicas: Annotated[tuple[Replica, ...], msgspec.Meta(min_length=1, max_length=9)]

    @property
    def nodes(self) -> list[str]:
        return [replica.node_id for replica in self.replicas]


class Address(msgspec.Struct, frozen=True, array_like=True):
    """A node's host, HTTP port and peer transport port."""

    host: Annotated[str, msgspec.Meta(min_length=1, max_length=253)]
    port: Annotated[int, msgspec.Meta(ge=1, le=65_535)]
    peer_port: Annotated[int, msgspec.Meta(ge=1, le=65_535)]


class Member(msgspec.Struct, frozen=True, omit_defaults=True):
    """A node that is registered in the cluster metadata.

    `incarnation` is the unique id of the node's data directory. It is empty for a lock node,
    because the Raft membership already records that id.

    If the node tries to register with a different data directory, it has probably lost its disk.
    `lost_disks` lists the ids of those new directories, not the id of the lost one.
    """

    node_id: str
    role: str
    incarnation: str
    lost_disks: tuple[str, ...] = ()
    address: Address | None = None


class QueueEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """A queue's definition in the cluster metadata.

    `incarnation` distinguishes queues that reuse a name: a queue created later has a higher one.
    `version` increases with each change of the settings.
    """

    name: str
    incarnation: int
    version: int
    settings: QueueSettings
    layout: tuple[int, ...] = ()
    """The partitions to which the queue's messages are sent. Empty means all partitions.

    An older release would ignore this field and misroute messages. The field is therefore set only
    together with `settings.partitions`, which an older release refuses to decode.
    """
    former_partitions: tuple[int, ...] = ()
    """The partitions that have left `layout` since feature level 8. They keep their records."""


class RegisterNode(msgspec.Struct, frozen=True, omit_defaults=True):
    """Register a node with the id of its data directory (`incarnation`).

    This fails if the node id is already registered with another data directory id.
    """

    node_id: NodeName
    role: Literal["lock", "queue", "cache"]
    incarnation: Incarnation


class AnnounceAddress(msgspec.Struct, frozen=True, omit_defaults=True):
    """Record a node's address, for the nodes whose configuration does not list that node.

    A lock node never sends `RegisterNode`. It sets `role` in this command instead, which adds the
    node to the list of registered nodes.
    """

    node_id: NodeName
    address: Address
    role: Literal["", "lock"] = ""


class ForgetNode(msgspec.Struct, frozen=True, omit_defaults=True):
    """Remove a node that has been unreachable for a long time. If it returns, it is a new node."""

    node_id: NodeName
    incarnation: Annotated[str, msgspec.Meta(max_length=128)]


class SetTable(msgspec.Struct, frozen=True, omit_defaults=True):
    """Set the table that assigns queue partitions to nodes.

    This is a compare-and-swap: `expected_version` must be the table's current version, or 0 if
    there is no table yet.
    """

    expected_version: Annotated[int, msgspec.Meta(ge=0)]
    partitions: Annotated[
        tuple[Partition, ...], msgspec.Meta(min_length=1, max_length=PARTITIONS_MAX)
    ]


class MoveTable(msgspec.Struct, frozen=True, omit_defaults=True):
    """Change the table that assigns queue partitions to nodes, if it is at `expected_version`.

    The command also records that the partitions' Raft groups already exist (`State.founded`). A
    newly assigned node then joins the existing group instead of bootstrapping a new one.
    """

    expected_version: Annotated[int, msgspec.Meta(ge=1)]
    partitions: Annotated[
        tuple[Partition, ...], msgspec.Meta(min_length=1, max_length=PARTITIONS_MAX)
    ]


class ReplaceDisk(msgspec.Struct, frozen=True, omit_defaults=True):
    """Accept a node's new, empty data directory in place of the one that it lost.

    `lost` is the id of the old directory, and `incarnation` is the id of the new one.
    """

    node_id: NodeName
    lost: Incarnation
    incarnation: Incarnation


class PutQueue(msgspec.Struct, frozen=True, omit_defaults=True):
    name: Name
    settings: QueueSettings = QueueSettings()


class ChangeQueue(msgspec.Struct, frozen=True, omit_defaults=True):
    """Update only the settings listed in `named`, taking their values from `settings`.

    The merge is atomic, so concurrent changes to different settings do not overwrite each other. A
    missing queue is created, with defaults for the other settings. A new queue takes `partitions`
    from `settings` even if it is not named, because the proposer chooses that default.
    """

    name: Name
    settings: QueueSettings = QueueSettings()
    named: Annotated[tuple[str, ...], msgspec.Meta(max_length=64)] = ()
    may_change_fair: bool = False
    """True if the proposer has checked that the partitions can follow a change of `fair`."""
    checked_version: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The version of the definition for which the proposer has checked that `ordered` and
    `partitions` can change, or 0. The command fails if the queue has another version.
    """
    dropped: Annotated[int, msgspec.Meta(ge=0)] = 0
    """The incarnation of this name that the proposer has dropped in every partition, or 0. The
    queue is not created while the drop of a later one is pending (`State.pending_drops`).
    """


class DeleteQueue(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete a queue. If it is enforced, replace it with a new one that has the same settings."""

    name: Name


class ExpireQueue(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete an unused queue, if its definition is still at `version`.

    The command fails if the queue has been reconfigured or recreated in the meantime.
    """

    name: Name
    version: Annotated[int, msgspec.Meta(ge=0)]


class ConfirmDrop(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Record that every partition has dropped a deleted queue, which frees its name."""

    since_level: ClassVar[int] = PENDING_DROPS_LEVEL

    name: Name
    incarnation: Annotated[int, msgspec.Meta(ge=0)]


class Sync(msgspec.Struct, frozen=True, omit_defaults=True):
    """A no-op that returns the current metadata version. It is a linearizable read barrier."""


class StoreRoles(msgspec.Struct, frozen=True, array_like=True):
    """The roles in the cache's Redis pair (backing_store/redis/pair/decide.py)."""

    term: Annotated[int, msgspec.Meta(ge=0)] = 0
    primary: Annotated[str, msgspec.Meta(max_length=300)] = ""
    """The primary's name in MEMORY_URL."""
    standby: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """The `run_id` of the process that also holds every acknowledged write, or ""."""
    author: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """A random id, by which a cache node recognizes that its own swap has succeeded."""
    primary_run_id: Annotated[str, msgspec.Meta(max_length=128)] = ""
    """Identifies the primary for a node whose MEMORY_URL gives it another name."""


class SwapStoreRoles(msgspec.Struct, frozen=True):
    """Store `roles` if their term follows the current one. Return the stored roles either way."""

    roles: StoreRoles


class RecordCacheLease(msgspec.Struct, frozen=True):
    """Store the length of a cache node's leases, and return those of all cache nodes."""

    node_id: Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]
    lease_ms: Annotated[int, msgspec.Meta(ge=1, le=CACHE_LEASE_MS_MAX)]


class InstallationId(msgspec.Struct, frozen=True, array_like=True):
    """The random id that distinguishes a cluster from others with the same configuration."""

    id: Annotated[str, msgspec.Meta(max_length=64)] = ""
    is_restored: bool = False
    """True if the installation began with a restore, so it owns no data that predates its id."""


class SetInstallation(msgspec.Struct, frozen=True):
    """Store the installation id, unless there is one."""

    installation: InstallationId


class Deletions(msgspec.Struct, frozen=True, array_like=True):
    """The incarnations of deleted queues: the `recent` ones, and any unlisted one up to `floor`."""

    floor: int
    recent: tuple[int, ...] = ()

    def with_queue(self, incarnation: int) -> Deletions:
        recent = sorted((*self.recent, incarnation))
        floor = max([self.floor, *recent[:-DELETIONS_MAX]])
        return Deletions(floor, tuple(each for each in recent if each > floor))

    def __contains__(self, incarnation: int) -> bool:
        return incarnation <= self.floor or incarnation in self.recent


class Origin(msgspec.Struct, frozen=True, array_like=True):
    """The backup from which a cluster was restored.

    `backup` is its name. The restored cluster issues only fencing tokens and sequence numbers
    greater than `floor`, so that they cannot collide with the old cluster's.
    """

    backup: str
    floor: int


class State(msgspec.Struct, frozen=True, omit_defaults=True):
    """The complete cluster metadata, as stored in snapshots and sent to the other nodes.

    `members` is sorted by node id, and `queues` by name.
    """

    version: int
    table_version: int = 0
    table: tuple[Partition, ...] = ()
    members: tuple[Member, ...] = ()
    queues: tuple[QueueEntry, ...] = ()
    level: int = BASE_LEVEL
    founded: bool = False
    """True once every partition's Raft group is known to be bootstrapped; it then stays True.

    From then on, a node that is assigned a partition must join the existing Raft group and never
    bootstrap it. Otherwise two new replicas could elect a leader with an empty log.
    """
    origin: Origin | None = None
    """The backup from which the cluster was restored, or None. Never set below feature level 3."""
    store_roles: StoreRoles | None = None
    """None unless the cache has used a Redis pair. Never set below feature level 5."""
    installation: InstallationId | None = None
    """Never set below feature level 6."""
    deletions: Deletions | None = None
    """None below feature level 6."""
    cache_leases: tuple[tuple[str, int], ...] = ()
    """Each cache node's lease length, the most recently recorded last. Empty below level 6."""
    pending_drops: tuple[tuple[str, int], ...] = ()
    """The name and incarnation of each deleted queue that a partition may still have, the most
    recently deleted last. Empty below level 8.
    """


META_OPS: dict[str, type[msgspec.Struct]] = {
    "register_node": RegisterNode,
    "place_node": AnnounceAddress,
    "forget_node": ForgetNode,
    "set_table": SetTable,
    "move_table": MoveTable,
    "replace_disk": ReplaceDisk,
    "put_queue": PutQueue,
    "change_queue": ChangeQueue,
    "delete_queue": DeleteQueue,
    "expire_queue": ExpireQueue,
    "confirm_drop": ConfirmDrop,
    "sync": Sync,
    "swap_store_roles": SwapStoreRoles,
    "set_installation": SetInstallation,
    "record_cache_lease": RecordCacheLease,
}

VACANT = "vacant"
"""The `incarnation` of a node that `dss recover` allows to rejoin, once and with any disk."""
MEMBERS_MAX = 3 * NODES_PER_ROLE_MAX
LOST_DISKS_MAX = 8
DELETIONS_MAX = 256
"""Reverted metadata can be recognized until this many further queues have been deleted."""
PENDING_DROPS_MAX = QUEUES_MAX
"""Enough to delete all queues during one outage. Beyond that, the oldest name is freed."""
DROP_PENDING = "drop_pending"
"""The error code for the creation of a queue whose name is in `State.pending_drops`."""


def merge_settings(
    settings: QueueSettings | None, requested: QueueSettings, named: tuple[str, ...]
) -> QueueSettings:
    """Return `settings` with the `named` fields taken from `requested`.

    If `settings` is None, the queue is new and the other fields get their defaults. The default of
    `partitions` is its value in `requested`. Managed fields change only if `managed` is named.
    """
    known = [name for name in QueueSettings.__struct_fields__ if name in named]
    base = settings or QueueSettings(partitions=requested.partitions)
    if base.managed and "managed" not in named:
        known = [name for name in known if name not in base.managed.settings]
    return msgspec.structs.replace(base, **{name: getattr(requested, name) for name in known})


def definition_problem(
    name: str, settings: QueueSettings, queues: Mapping[str, QueueSettings]
) -> tuple[str, str] | None:
    """Return the error code and message if a queue cannot have `settings` beside the `queues`."""
    if settings.ordered and name in queues and not queues[name].ordered:
        sources = [source for source, each in queues.items() if each.dead_letter_queue == name]
        if sources:
            return "ordered_target", (
                f"queue {name!r} cannot be ordered, because it is the dead-letter queue of "
                f"{min(sources)!r}. Change that queue's dead_letter_queue first"
            )
    return settings_problem(name, settings, queues)


def meta_codec() -> CommandCodec:
    """Return the command codec for the metadata Raft group."""
    return CommandCodec(META_OPS)
