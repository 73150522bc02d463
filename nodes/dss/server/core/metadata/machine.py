"""The metadata state machine: registered nodes, partition assignments and queue definitions.

A single `version` counts all changes, so that a node can wait for metadata that is newer than its
own copy. The partition table says which queue nodes should replicate each partition. Each
partition's leader changes its Raft membership to match that table (core/ring/moves.py).

If a node registers again with a different disk id than the first time, it is refused and the new id
is recorded in `lost_disks`. The node is accepted once an administrator confirms the loss of the old
disk with `ReplaceDisk`.
"""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Final

import msgspec

from dss.base.levels import (
    BASE_LEVEL,
    ENFORCED_LEVEL,
    INSTALLATION_LEVEL,
    KEY_CONTROL_LEVEL,
    PENDING_DROPS_LEVEL,
    TASK_RECORDS_LEVEL,
)
from dss.base.limits import QUEUES_MAX
from dss.server.core.machine import CommandCodec, Result, SnapshotData, Wake, check_snapshot_level
from dss.server.core.metadata.commands import (
    DROP_PENDING,
    LOST_DISKS_MAX,
    MEMBERS_MAX,
    PENDING_DROPS_MAX,
    VACANT,
    AnnounceAddress,
    ChangeQueue,
    ConfirmDrop,
    DeleteQueue,
    Deletions,
    ExpireQueue,
    ForgetNode,
    InstallationId,
    Member,
    MoveTable,
    Origin,
    Partition,
    PutQueue,
    QueueEntry,
    RecordCacheLease,
    RegisterNode,
    ReplaceDisk,
    Replica,
    SetInstallation,
    SetTable,
    State,
    StoreRoles,
    SwapStoreRoles,
    Sync,
    definition_problem,
    merge_settings,
    meta_codec,
)
from dss.server.core.metadata.layout import choose_layout, resize_layout
from dss.server.core.queues.commands import QueueSettings

_state_encoder = msgspec.msgpack.Encoder()
_state_decoder = msgspec.msgpack.Decoder(State)


def _error(status: int, code: str, message: str) -> Result:
    return status, {"code": code, "message": message}


def _queue_changed(name: str) -> Result:
    return _error(409, "queue_changed", f"queue {name!r} has been changed")


_FULL: Final = _error(429, "overloaded", f"{MEMBERS_MAX} nodes are registered already")


class MetaMachine:
    """The state machine of the metadata Raft group. Implements `core.machine.Machine`.

    Callers read the public attributes or `state()`. Every successful result includes `version`: any
    copy of the metadata with at least that version reflects the command.
    """

    def __init__(self) -> None:
        self.codec: CommandCodec = meta_codec()
        self.level = BASE_LEVEL
        self.version = 0
        self.table_version = 0
        """The metadata `version` at which the assignment of partitions to nodes last changed, or 0
        if partitions have not been assigned yet.
        """
        self.table: tuple[Partition, ...] = ()
        self.bootstrapped = False
        self.origin: Origin | None = None
        self.store_roles = StoreRoles()
        self.installation: InstallationId | None = None
        self.deletions: Deletions | None = None
        self.pending_drops: dict[str, int] = {}
        self.cache_leases: dict[str, int] = {}
        self.members: dict[str, Member] = {}
        self.queues: dict[str, QueueEntry] = {}
        self._state: State | None = None
        self._handlers: dict[type, Callable[[Any], Result]] = {
            RegisterNode: self._register_node,
            AnnounceAddress: self._announce_address,
            ForgetNode: self._forget_node,
            SetTable: self._set_table,
            MoveTable: self._move_table,
            ReplaceDisk: self._replace_disk,
            PutQueue: self._put_queue,
            ChangeQueue: self._change_queue,
            DeleteQueue: self._delete_queue,
            ExpireQueue: self._expire_queue,
            ConfirmDrop: self._confirm_drop,
            Sync: self._sync,
            SwapStoreRoles: self._swap_store_roles,
            SetInstallation: self._set_installation,
            RecordCacheLease: self._record_cache_lease,
        }

    # --- Machine ---

    def apply(self, index: int, log_ms: int, commands: Sequence[Any]) -> list[Result]:
        handlers = self._handlers
        return [handlers[type(command)](command) for command in commands]

    def take_wakes(self) -> list[Wake]:
        return []

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Do nothing. The metadata has no timers."""

    def set_level(self, index: int, log_ms: int, level: int) -> None:
        """Raise the feature level. See core.machine.Machine.set_level."""
        if self.level < INSTALLATION_LEVEL <= level:
            self.deletions = Deletions(self.version if self.table or self.origin else 0)
        self.level = level
        self._state = None

    def next_due_ms(self) -> int | None:
        return None

    def due(self, log_ms: int) -> list[Any]:
        return []

    def checkpoint(self, logged_ms: int) -> None:
        return None

    def snapshot(self) -> bytes:
        check_snapshot_level(self.level)
        return _state_encoder.encode(self.state())

    def restore(self, data: SnapshotData) -> None:
        state = _state_decoder.decode(data)
        self.level = state.level
        self.version = state.version
        self.table_version = state.table_version
        self.table = state.table
        self.bootstrapped = state.founded
        self.origin = state.origin
        self.store_roles = state.store_roles or StoreRoles()
        self.installation, self.deletions = state.installation, state.deletions
        self.pending_drops = dict(state.pending_drops)
        self.cache_leases = dict(state.cache_leases)
        self.members = {member.node_id: member for member in state.members}
        self.queues = {queue.name: queue for queue in state.queues}
        self._state = None

    def reset_for_restore(self, origin: Origin) -> None:
        """Prepare metadata from a backup for a new cluster.

        Queue definitions are kept. The installation id, the old nodes, their partitions and the
        Redis roles are dropped.
        """
        self.origin, self.installation = origin, None
        self.store_roles = StoreRoles()
        self.members, self.cache_leases = {}, {}
        self.table, self.table_version, self.bootstrapped = (), 0, False
        self._bump_version()

    def reinstate(self, earlier: QueueEntry) -> None:
        """In a backup's copy, undo a deletion or a new layout that the saved messages predate."""
        current = self.queues.get(earlier.name)
        if current is not None and current.incarnation != earlier.incarnation:
            assert self.deletions is not None
            self.deletions = self.deletions.with_queue(current.incarnation)
        elif current is not None and current.layout == earlier.layout:
            return
        # The new version makes every partition take this definition.
        self.queues[earlier.name] = msgspec.structs.replace(earlier, version=self._bump_version())

    def check_invariants(self) -> None:
        context = f"metadata at version {self.version}"
        assert 0 <= self.table_version <= self.version, context
        assert bool(self.table) == (self.table_version > 0), context
        assert len(self.queues) <= QUEUES_MAX, context
        assert len(self.pending_drops) <= PENDING_DROPS_MAX, context
        assert len(self.members) <= MEMBERS_MAX, context
        for partition in self.table:
            ids = [replica.node_id for replica in partition.replicas]
            assert len(ids) == len(dict.fromkeys(ids)), f"{context}: {partition}"
        incarnations = [queue.incarnation for queue in self.queues.values()]
        assert len(incarnations) == len(dict.fromkeys(incarnations)), context
        for queue in self.queues.values():
            assert queue.incarnation <= queue.version <= self.version, f"{context}: {queue}"
            assert len(queue.layout) == (queue.settings.partitions or 0), f"{context}: {queue}"

    # --- reads ---

    def state(self) -> State:
        """Return the complete state. The object is cached until the next change."""
        if self._state is None:
            self._state = State(
                version=self.version,
                table_version=self.table_version,
                table=self.table,
                members=tuple(self.members[key] for key in sorted(self.members)),
                queues=tuple(self.queues[key] for key in sorted(self.queues)),
                level=self.level,
                founded=self.bootstrapped,
                origin=self.origin,
                store_roles=self.store_roles if self.store_roles.term else None,
                installation=self.installation,
                deletions=self.deletions,
                cache_leases=tuple(self.cache_leases.items()),
                pending_drops=tuple(self.pending_drops.items()),
            )
        return self._state

    # --- ops ---

    def _bump_version(self) -> int:
        self.version += 1
        self._state = None
        return self.version

    def _is_vacant(self, member: Member) -> bool:
        return member.incarnation == VACANT and self.level >= INSTALLATION_LEVEL

    def _register_node(self, command: RegisterNode) -> Result:
        member = self.members.get(command.node_id)
        if member is None:
            if len(self.members) >= MEMBERS_MAX:
                return _FULL
            self.members[command.node_id] = Member(
                command.node_id, command.role, command.incarnation
            )
            self._bump_version()
        elif self._is_vacant(member):
            return self._replace_disk(ReplaceDisk(command.node_id, VACANT, command.incarnation))
        elif member.incarnation != command.incarnation:
            if command.incarnation not in member.lost_disks:
                # Keep the newest entries, which are the most useful for diagnosis.
                lost = (*member.lost_disks, command.incarnation)[-LOST_DISKS_MAX:]
                self.members[command.node_id] = msgspec.structs.replace(member, lost_disks=lost)
                self._bump_version()
            return _error(
                409,
                "lost_disk",
                f"{command.node_id} is registered with incarnation "
                f"{member.incarnation} but started with {command.incarnation}: its disk was lost "
                "or swapped. Restore its old data directory or, if that is lost, replace it: "
                f"dss members replace {command.node_id}",
            )
        return 200, {"version": self.version}

    def _announce_address(self, command: AnnounceAddress) -> Result:
        member = self.members.get(command.node_id)
        if member is None:
            if not command.role:
                return _error(404, "not_registered", f"{command.node_id} is not registered")
            if len(self.members) >= MEMBERS_MAX:
                return _FULL
            member = Member(command.node_id, command.role, "")
        if command.role and self._is_vacant(member):  # The lock node has rejoined.
            member = Member(command.node_id, command.role, "")
        if member.address != command.address:
            placed = msgspec.structs.replace(member, address=command.address)
            self.members[command.node_id] = placed
            self._bump_version()
        return 200, {"version": self.version}

    def _forget_node(self, command: ForgetNode) -> Result:
        member = self.members.get(command.node_id)
        assigned = any(command.node_id in partition.nodes for partition in self.table)
        if member is None or member.incarnation != command.incarnation or assigned:
            return _error(409, "needed", f"{command.node_id} is still part of the cluster")
        del self.members[command.node_id]
        return 200, {"version": self._bump_version()}

    def _set_table(self, command: SetTable) -> Result:
        if command.expected_version != self.table_version:
            return _error(
                409,
                "table_changed",
                f"the partition table is at version {self.table_version}, "
                f"not {command.expected_version}: read it again",
            )
        for number, partition in enumerate(command.partitions):
            ids = [replica.node_id for replica in partition.replicas]
            if len(ids) != len(dict.fromkeys(ids)):
                return _error(422, "invalid", f"partition {number} names a node twice: {ids}")
        if self.table and len(command.partitions) != len(self.table):
            return _error(
                422,
                "invalid",
                f"the number of partitions is fixed at {len(self.table)} (keys are placed by it)",
            )
        self.table = command.partitions
        self.table_version = self._bump_version()
        return 200, {"version": self.version, "table_version": self.table_version}

    def _move_table(self, command: MoveTable) -> Result:
        unregistered = {
            replica.node_id: None
            for partition in command.partitions
            for replica in partition.replicas
            if replica.node_id not in self.members
            or self.members[replica.node_id].incarnation != replica.incarnation
        }
        if unregistered:
            return _error(
                409,
                "not_registered",
                f"not registered, or registered with another disk: {', '.join(unregistered)}",
            )
        result = self._set_table(SetTable(command.expected_version, command.partitions))
        self.bootstrapped = self.bootstrapped or result[0] == 200
        return result

    def _replace_disk(self, command: ReplaceDisk) -> Result:
        """Record the new data directory of a node that lost its disk.

        The leaders of that node's queue partitions then rebuild its replicas.
        """
        member = self.members.get(command.node_id)
        if member is None or member.incarnation not in (command.lost, command.incarnation):
            return _error(
                409, "other_incarnation", f"{command.node_id} is now registered with another disk"
            )
        if member.incarnation == command.incarnation:
            return 200, {"version": self.version}
        others = tuple(lost for lost in member.lost_disks if lost != command.incarnation)
        self.members[command.node_id] = msgspec.structs.replace(
            member, incarnation=command.incarnation, lost_disks=others
        )
        self.version += 1
        old, new = (Replica(command.node_id, i) for i in (command.lost, command.incarnation))
        if any(old in partition.replicas for partition in self.table):
            self.bootstrapped = True
            self.table_version = self.version
            self.table = tuple(
                Partition(tuple(new if each == old else each for each in partition.replicas))
                for partition in self.table
            )
        self._state = None
        return 200, {"version": self.version}

    def _put_queue(self, command: PutQueue, changeable: Collection[str] = ()) -> Result:
        """Create or update a queue. `changeable` names the fixed settings that may change."""
        queue = self.queues.get(command.name)
        if queue is None:
            return self._create_queue(command.name, command.settings)
        settings = command.settings
        partitions = len(queue.layout or self.table)
        if settings.partitions in (None, partitions):
            settings = msgspec.structs.replace(settings, partitions=queue.settings.partitions)
        elif "partitions" not in changeable:
            return _error(
                409,
                "partitions_fixed",
                f"queue {command.name!r} has partitions={partitions}, which cannot be changed: "
                "create another queue",
            )
        elif (settings.partitions or 0) > len(self.table):
            return _error(409, "invalid", f"the cluster has only {len(self.table)} partitions")
        for fixed in ("ordered", "fair"):
            value = getattr(queue.settings, fixed)
            if fixed not in changeable and value != getattr(settings, fixed):
                was = fixed if value else f"not {fixed}"
                advice = "which cannot be changed: create another queue"
                return _error(409, f"{fixed}_fixed", f"queue {command.name!r} is {was}, {advice}")
        if queue.settings != settings:
            if refusal := self._check_settings(command.name, settings):
                return refusal
            layout = queue.layout
            former = queue.former_partitions
            if settings.partitions and settings.partitions != queue.settings.partitions:
                queues = self.queues.values()
                layout = resize_layout(layout, settings.partitions, self.table, queues)
                if self.level >= TASK_RECORDS_LEVEL:
                    used = {*former, *(queue.layout or range(len(self.table)))}
                    former = tuple(sorted(used.difference(layout)))
            version = self._bump_version()
            queue = QueueEntry(queue.name, queue.incarnation, version, settings, layout, former)
            self.queues[command.name] = queue
        return 200, {"version": self.version, "queue": queue, "created": False}

    def _check_settings(self, name: str, settings: QueueSettings) -> Result | None:
        others = {entry.name: entry.settings for entry in self.queues.values()}
        problem = definition_problem(name, settings, others)
        return None if problem is None else _error(409, *problem)

    def _create_queue(self, name: str, settings: QueueSettings) -> Result:
        if refusal := self._check_settings(name, settings):
            return refusal
        if len(self.queues) >= QUEUES_MAX:
            return _error(429, "too_many_queues", f"there are {QUEUES_MAX} queues, the limit")
        layout: tuple[int, ...] = ()
        if settings.partitions is not None:
            if settings.partitions > len(self.table):
                return _error(422, "invalid", f"the cluster has only {len(self.table)} partitions")
            layout = choose_layout(settings.partitions, self.table, self.queues.values())
        self.pending_drops.pop(name, None)
        # Versions are never reused, so the creation version identifies the queue uniquely.
        version = self._bump_version()
        entry = self.queues[name] = QueueEntry(name, version, version, settings, layout)
        return 201, {"version": version, "queue": entry, "created": True}

    def _change_queue(self, command: ChangeQueue) -> Result:
        queue = self.queues.get(command.name)
        pending = self.pending_drops.get(command.name, 0)
        if queue is None and command.dropped < pending:
            message = f"queue {command.name!r} is still being deleted: retry"
            return 503, {"code": DROP_PENDING, "message": message, "incarnation": pending}
        settings = merge_settings(
            queue.settings if queue else None, command.settings, command.named
        )
        changeable = []
        if command.may_change_fair and self.level >= KEY_CONTROL_LEVEL:
            changeable.append("fair")
        if command.checked_version and self.level >= ENFORCED_LEVEL:
            if queue is None or queue.version != command.checked_version:
                return _queue_changed(command.name)
            changeable += ["ordered", "partitions"]
        return self._put_queue(PutQueue(command.name, settings), changeable)

    def _delete_queue(self, command: DeleteQueue) -> Result:
        queue = self.queues.pop(command.name, None)
        if queue is None:
            return _error(404, "unknown_queue", f"queue {command.name!r} does not exist")
        if self.deletions is not None:
            self.deletions = self.deletions.with_queue(queue.incarnation)
        version = self._bump_version()
        if queue.settings.is_enforced:
            # Otherwise a worker could create the queue with other settings before the controller.
            self.queues[queue.name] = msgspec.structs.replace(
                queue, incarnation=version, version=version, former_partitions=()
            )
        elif self.level >= PENDING_DROPS_LEVEL:
            self.pending_drops[queue.name] = queue.incarnation
            if len(self.pending_drops) > PENDING_DROPS_MAX:
                del self.pending_drops[next(iter(self.pending_drops))]
        return 200, {"version": version, "queue": queue}

    def _confirm_drop(self, command: ConfirmDrop) -> Result:
        """Leave the version unchanged, because no watcher needs the confirmation."""
        if self.pending_drops.get(command.name) == command.incarnation:
            del self.pending_drops[command.name]
            self._state = None
        return 200, {"version": self.version}

    def _expire_queue(self, command: ExpireQueue) -> Result:
        queue = self.queues.get(command.name)
        if queue is None or queue.version != command.version:
            return _queue_changed(command.name)
        return self._delete_queue(DeleteQueue(command.name))

    def _swap_store_roles(self, command: SwapStoreRoles) -> Result:
        if command.roles.term == self.store_roles.term + 1:
            self.store_roles = command.roles
            self._bump_version()
        return 200, {"version": self.version, "roles": self.store_roles}

    def _set_installation(self, command: SetInstallation) -> Result:
        if self.installation is None:
            self.installation = command.installation
            self._bump_version()
        return 200, {"version": self.version}

    def _record_cache_lease(self, command: RecordCacheLease) -> Result:
        """Leave the version unchanged, because no watcher needs the leases."""
        others = [item for item in self.cache_leases.items() if item[0] != command.node_id]
        self.cache_leases = dict([*others, (command.node_id, command.lease_ms)][-MEMBERS_MAX:])
        self._state = None
        return 200, {"version": self.version, "leases": self.cache_leases}

    def _sync(self, command: Sync) -> Result:
        return 200, {"version": self.version}
