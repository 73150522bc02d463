"""Notices the deletion of a DSSQueue that has `reclaim: Delete`, but cannot have a finalizer.

Deleting a namespace also deletes any pod or Role of the operator in it. Nothing could then remove a
finalizer, and the namespace would terminate forever. A DSSQueue in such a namespace has none.

A resource's absence from a list does not justify deleting messages, because it may have been
set to Retain since the previous list. Its final state therefore comes from the API server's recent
events. If those are unavailable, as after a restart of the operator, the queue is kept.
"""

from typing import Final

from dss_operator.clients.kube import ApiError
from dss_operator.cluster import Deps
from dss_operator.resources.common import QUEUES, Item, log

RETRY_S_MAX: Final = 3_600.0
"""How long a deletion waits for the cluster. Later, an application may rely on the queue again."""


class QueueLister:
    """Lists the DSSQueues of one namespace, and the deleted ones whose queues remain to delete."""

    def __init__(self, deps: Deps, namespace: str) -> None:
        self._deps, self._namespace = deps, namespace
        self._version = ""
        """The resourceVersion of the previous list."""
        self._unguarded: dict[str, Item] = {}
        """By UID, the resources of that list that would need a finalizer."""
        self._deadlines: dict[Item, float] = {}

    async def list(self) -> list[Item]:
        found, version = await self._deps.kube.list_with_version(QUEUES, self._namespace)
        items = [Item(self._deps, QUEUES, obj) for obj in found]
        if missing := self._unguarded.keys() - {item.uid for item in items}:
            await self._read_final_states(missing)
        self._version = version
        self._unguarded = {
            item.uid: item
            for item in items
            if item.field("reclaim") == "Delete" and not item.can_have_finalizer
        }
        self._deadlines = {
            item: deadline
            for item, deadline in self._deadlines.items()
            if item.is_tombstone and self._deps.clock() < deadline
        }
        return [*items, *self._deadlines]

    async def _read_final_states(self, uids: set[str]) -> None:
        try:
            deleted = await self._deps.kube.deleted_since(QUEUES, self._namespace, self._version)
        except ApiError as error:
            if error.transient:
                raise
            log.warning("cannot watch DSSQueues: %s", error)
            deleted = {}
        for uid in uids:
            if uid not in deleted:
                log.warning(
                    "%s: its final spec is unknown, so its queue is kept", self._unguarded[uid]
                )
                continue
            item = Item(self._deps, QUEUES, deleted[uid])
            if item.status.get("ownsQueue"):
                item.is_deleting = item.is_tombstone = True
                self._deadlines[item] = self._deps.clock() + RETRY_S_MAX
