"""The queue registry: creating, changing, deleting and looking up queue definitions.

The metadata Raft group on the lock nodes commits each change first. The change is then applied to
all partitions.

Each queue node reads definitions from its own copy of the metadata, which can lag by a Raft
heartbeat. A lookup that finds no queue refreshes that copy, so a new queue is visible at once. A
lookup cannot detect an outdated definition, so a change or deletion waits for the other nodes.

A node that misses a deletion keeps sending to the deleted queue, and only a partition that has
dropped the queue refuses those sends. The metadata therefore reserves the name until every
partition has committed the drop. Otherwise a message for the new queue could be acknowledged, and
then deleted with the old one.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from dss.base.error_text import managed_settings
from dss.base.errors import Conflict, Indeterminate, Invalid, RemoteError, Unavailable
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import (
    DROP_PENDING,
    ChangeQueue,
    ConfirmDrop,
    DeleteQueue,
    ExpireQueue,
    QueueEntry,
    definition_problem,
    merge_settings,
)
from dss.server.core.queues.commands import Drop, QueueSettings
from dss.server.services.metadata.view import CATCH_UP_S, MetadataView
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.replicas.reconcile import submit_configure
from dss.server.services.queues.restructure import Restructuring
from dss.server.services.queues.types import as_kind, unknown_queue
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

CATCH_UP: Final = Method[int, None]("queue.catch_up", round(CATCH_UP_S * 1_000))
"""The RPC that returns once a queue node's copy of the metadata has reached the given version."""
PRESERVED_SETTINGS: Final = (
    "ordered", "fair", "partitions", "paused", "managed", "history_ms", "history_max_bytes",
)  # fmt: skip
"""The settings that `put` preserves unless the caller sets them explicitly. `ordered` and
`partitions` are normally fixed, and an application that declares its queue at startup must not
resume a paused queue or key, or delete its history.
"""

_log = logging.getLogger("dss.queues")


class Registry:
    """Reads and changes the queue definitions in the metadata, and applies them to partitions."""

    def __init__(
        self,
        transport: Transport,
        view: MetadataView,
        partitions: Partitions,
        node_id: str,
        check_new_queue: Callable[[], None],
        check_fairness: Callable[[QueueEntry, bool], Awaitable[None]],
        restructuring: Restructuring,
    ) -> None:
        self._restructuring = restructuring
        self._check_fairness = check_fairness
        self._check_new_queue = check_new_queue
        self._transport = transport
        self._view = view
        self._partitions = partitions
        self._me = node_id

    def start(self) -> None:
        CATCH_UP.serve(self._transport, lambda _, version: self._view.wait_for_version(version))

    async def put(
        self, name: str, settings: QueueSettings, named: tuple[str, ...] = PRESERVED_SETTINGS
    ) -> tuple[QueueEntry, bool]:
        """Create a queue or replace its settings. Return (the queue's definition, created).

        On return, the change is committed in the cluster metadata and applied in every partition
        that has a quorum. The other partitions are updated later.

        Args:
            named: the names of the settings that the caller set explicitly. This matters only for
                PRESERVED_SETTINGS: if they are not named, an existing queue keeps their values.
        """
        preserved = [field for field in PRESERVED_SETTINGS if field not in named]
        replaced = [field for field in QueueSettings.__struct_fields__ if field not in preserved]
        return await self.change(name, settings, tuple(replaced))

    async def change(
        self, name: str, settings: QueueSettings, named: tuple[str, ...]
    ) -> tuple[QueueEntry, bool]:
        """Update only the `named` settings, creating the queue if needed.

        Return (the queue's definition, created).
        """
        if self._partitions.awaits_level():  # A message could get an id of an earlier cluster.
            raise Unavailable("the new cluster is starting: retry", retry_after_ms=200)
        command = ChangeQueue(name, settings, named)
        count = self._partitions.count
        if (command.settings.partitions or 0) > count:
            raise Invalid(
                f"field 'partitions': the cluster has only {count} partitions",
                field="partitions",
                limit=count,
            )
        target = command.settings.dead_letter_queue
        if target is not None:
            await self._check_dead_letter_queue(command.name, target)
        previous = self._view.queues.get(command.name)
        if previous is None:
            self._check_new_queue()
        elif command.settings.has_flow_control:
            self._check_no_moved_messages(previous)
        status, body = await self._propose(command)
        code = body["code"] if status == Conflict.status else ""
        if code == "fair_fixed":
            entry = await self.get_fresh(command.name)
            await self._check_fairness(entry, command.settings.fair)
            command = msgspec.structs.replace(command, may_change_fair=True)
            status, body = await self._view.propose(command)
        elif code in ("ordered_fixed", "partitions_fixed"):
            status, body = await self._restructure(command) or (status, body)
        if status == Conflict.status and body["code"] == Invalid.code:
            raise Invalid(body["message"])
        _checked(status, body)
        entry = as_kind(QueueEntry, body["queue"])
        _report_managed(command, entry.settings)
        await self._configure(entry)
        if not body["created"] and entry != previous:
            await self._wait_for_peers(entry.version)
        return entry, bool(body["created"])

    async def _restructure(self, command: ChangeQueue) -> Result | None:
        """Propose a change of `ordered` or `partitions`. Return None if they are fixed."""
        entry = await self.get_fresh(command.name)
        old = entry.settings
        wanted = merge_settings(old, command.settings, command.named)
        # Without naming `managed`, a worker can get what it would have got by creating the queue.
        keeps_partitions = old.partitions == 1 or wanted.partitions in (None, old.partitions)
        replaces_defaults = wanted.ordered >= old.ordered and keeps_partitions
        if not (wanted.is_enforced and ("managed" in command.named or replaces_defaults)):
            return None
        # A refusal by the metadata would come only after the sends have been fenced.
        others = {name: each.settings for name, each in self._view.queues.items()}
        stored = msgspec.structs.replace(wanted, partitions=wanted.partitions or old.partitions)
        if problem := definition_problem(entry.name, stored, others):
            return Conflict.status, {"code": problem[0], "message": problem[1]}
        if wanted.fair != old.fair:
            await self._check_fairness(entry, wanted.fair)
            command = msgspec.structs.replace(command, may_change_fair=True)
        try:
            async with self._restructuring.allowing(entry, wanted):
                command = msgspec.structs.replace(command, checked_version=entry.version)
                return await self._view.propose(command)
        except Conflict as error:
            if "managed" in command.named or old.managed is None:
                raise
            # A worker that exits with this error cannot drain the queue, but the operator retries.
            advice = f"cannot change now: declare the setting in {old.managed.by} instead"
            raise Conflict(error.code, f"queue {entry.name!r} is in use, and {advice}") from error

    def _check_no_moved_messages(self, entry: QueueEntry) -> None:
        """Refuse new limits while messages of the queue are outside its partition.

        Those messages would wait until the limits are removed. Only local replicas are checked.
        """
        if len(entry.layout) != 1 or entry.settings.has_flow_control:
            return
        machines = self._partitions.machines
        others = [machines[partition] for partition in machines if partition not in entry.layout]
        if count := sum(each.length(entry.name) + each.dead(entry.name) for each in others):
            raise Conflict(
                "limited_target",
                f"queue {entry.name!r} cannot be limited while it holds {count} messages that "
                "failed in other queues. Consume or delete them first",
            )

    async def _wait_for_peers(self, version: int) -> None:
        """Wait until the other queue nodes have the metadata of `version`.

        Otherwise a client's next request, if it goes to another node, could find the old
        definition. The change is already committed, so a node that fails to respond is ignored.
        """
        await CATCH_UP.call_each(self._transport, self._view.queue_nodes, version)

    async def _configure(self, entry: QueueEntry) -> None:
        """Apply a queue's definition to all partitions, because dead letters can arrive in any.

        A partition that has no quorum now is updated later.
        """
        partitions, known = self._partitions, (entry.incarnation, entry.version)
        behind = [
            partition
            for partition in range(partitions.count)
            if partition not in partitions.machines
            or (partitions.machines[partition].configured(entry.name) or (0, 0)) < known
        ]
        await asyncio.gather(*(submit_configure(partitions, p, entry) for p in behind))

    async def _propose(self, command: ChangeQueue) -> Result:
        """Propose `command`. A new queue defaults to one partition."""
        if command.settings.partitions is None:
            # The default is not named, so that it cannot conflict with an existing queue.
            settings = msgspec.structs.replace(command.settings, partitions=1)
            named = tuple(field for field in command.named if field != "partitions")
            command = msgspec.structs.replace(command, settings=settings, named=named)
        status, body = await self._view.propose(command)
        if status != Unavailable.status or body["code"] != DROP_PENDING:
            return status, body
        drop = Drop(command.name, body["incarnation"])
        if problem := _unconfirmed(drop, await asyncio.gather(*self._submit_everywhere(drop))):
            raise Unavailable(f"the name cannot be used again yet: {problem}", retry_after_ms=1_000)
        return await self._view.propose(msgspec.structs.replace(command, dropped=drop.incarnation))

    def _submit_everywhere(self, drop: Drop) -> list[asyncio.Future[Result]]:
        """Submit `drop` to all partitions, because dead letters can arrive in any."""
        return [self._partitions.submit(each, drop) for each in range(self._partitions.count)]

    async def _check_dead_letter_queue(self, name: str, target: str) -> None:
        field = "dead_letter_queue"
        if target == name:
            raise Invalid(
                f"field {field!r}: {name!r} cannot be its own dead-letter queue. Omit the "
                "setting to keep the dead letters in this queue",
                field=field,
            )
        if (await self.get(target)).settings.ordered:
            raise Conflict(
                "ordered_target",
                f"queue {target!r} is ordered and cannot be a dead-letter queue: choose another",
            )

    async def delete(self, name: str) -> None:
        """Delete a queue and all its messages.

        Raises:
            RemoteError: 404 `unknown_queue`.
            Indeterminate: the queue is enforced, and a partition has not confirmed the deletion.
        """
        await self._wait_for_peers(await self._delete(DeleteQueue(name)))

    async def expire(self, entry: QueueEntry) -> None:
        """Delete a queue that has been idle for its `expires_ms`.

        Raises:
            RemoteError: 409, if the queue's definition changed after `entry` was read.
        """
        await self._delete(ExpireQueue(entry.name, entry.version))

    async def _delete(self, command: DeleteQueue | ExpireQueue) -> int:
        """Delete a queue, and return the metadata version that reflects the deletion."""
        body = _checked(*await self._view.propose(command))
        deleted = as_kind(QueueEntry, body["queue"])
        drop = Drop(command.name, deleted.incarnation)
        partitions = range(self._partitions.count)
        pending = self._submit_everywhere(drop)
        if deleted.settings.is_enforced:
            # Submitted together with the drops, so that no request finds the queue missing.
            version = int(body["version"])
            entry = msgspec.structs.replace(deleted, incarnation=version, version=version)
            pending += [submit_configure(self._partitions, each, entry) for each in partitions]
        results = await asyncio.gather(*pending)
        problem = _unconfirmed(drop, results[: len(partitions)])
        if problem and deleted.settings.is_enforced:
            # The name is in use again already, so no creation will wait for the drop.
            raise Indeterminate(problem)
        if not problem and (drop.queue, drop.incarnation) in self._view.state.pending_drops:
            # If this fails, the next creation of the name repeats the drop.
            await self._view.propose(ConfirmDrop(drop.queue, drop.incarnation))
        return int(body["version"])

    async def get(self, name: str) -> QueueEntry:
        """Return a queue's definition. On a miss, refresh this node's metadata and check again.

        Raises:
            NotFound: the queue does not exist (`unknown_queue`).
            Unavailable: the refresh failed, so this node cannot determine whether the queue exists.
        """
        entry = self._view.queues.get(name)
        if entry is None:
            current = await self._view.refresh()
            entry = self._view.queues.get(name)
            if entry is None and not current:
                raise self._stale_error(name)
        if entry is None:
            raise unknown_queue(name)
        return entry

    async def get_fresh(self, name: str) -> QueueEntry:
        """Refresh this node's metadata, and then return the queue's definition like `get`."""
        if not await self._view.refresh():
            raise self._stale_error(name)
        return await self.get(name)

    def _stale_error(self, name: str) -> Unavailable:
        return Unavailable(
            f"{self._me} cannot determine whether queue {name!r} exists: no lock node with a "
            "quorum responded, or this node's copy of the metadata is behind",
            retry_after_ms=1_000,
        )

    async def all(self) -> list[QueueEntry]:
        """Return all queue definitions, sorted by name.

        The lock nodes store the definitions. If none of them responds, the list may be stale.
        """
        await self._view.refresh()
        return sorted(self._view.queues.values(), key=lambda entry: entry.name)


def _report_managed(command: ChangeQueue, stored: QueueSettings) -> None:
    """Log the requested values that were not stored, because their settings are managed."""
    if (managed := stored.managed) is None or "managed" in command.named:
        return
    names = [name for name in command.named if name in managed.settings]
    if kept := [name for name in names if getattr(command.settings, name) != getattr(stored, name)]:
        message = managed_settings(command.name, managed.by, kept)
        if command.named == ("paused",):  # The caller would believe that deliveries have stopped.
            raise Conflict("managed", message)
        _log.warning("%s", message)


def _unconfirmed(drop: Drop, results: Sequence[Result]) -> str:
    """Describe the first partition whose result for `drop` is an error, or return ""."""
    for partition, (status, _) in enumerate(results):
        if status >= 400:
            return (
                f"partition {partition} has not confirmed the deletion of queue {drop.queue!r}. "
                "Retry once it has a leader (dss status)"
            )
    return ""


def _checked(status: int, body: Any) -> Any:
    if status >= 400:
        raise RemoteError(status, body)
    return body
