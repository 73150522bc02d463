"""Decides whether a DSSQueue fits into the quota of its namespace.

Only what has been applied counts, so a new or larger declaration never displaces another queue. A
lower quota displaces the newest resources, whose queues keep their messages and their settings.

The namespace's tokens cannot create queues (`TokenSpec.declared_queues_only`). A queue without a
DSSQueue, such as a retained one, still counts against a new or larger declaration.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from dss.base.limits import HISTORY_BYTES_DEFAULT
from dss.deploy.spec import AllowedNamespace
from dss_operator.changes.view import ClusterView
from dss_operator.resources.common import Item, NotReady, limit_of
from dss_operator.resources.queue_api import QueueApi
from dss_operator.state import Object

SIZES: Final = ("max_bytes", "history_ms", "history_max_bytes")
"""The settings that determine how many bytes a queue holds."""


def has_quota(view: ClusterView, namespace: str) -> bool:
    quota = limit_of(view, namespace)
    return quota is not None and (quota.max_queues, quota.max_bytes) != (None, None)


def _size_of(settings: Object) -> int:
    """Return the most bytes that a queue with these settings holds, or 0 if it has no limit."""
    if not (size := settings.get("max_bytes")):
        return 0
    if settings.get("history_ms"):
        size += settings.get("history_max_bytes") or HISTORY_BYTES_DEFAULT
    return int(size)


class Quotas:
    """The quotas during one reconcile. `owners` has the resource that manages each queue."""

    def __init__(self, view: ClusterView, api: QueueApi, owners: Mapping[str, Item]) -> None:
        self._view = view
        self._api = api
        self._owners = owners
        self._queues: Mapping[str, str] | None = None

    def record(self, item: Item, settings: Object) -> None:
        """Record the size of an applied queue, which still counts after a refused edit."""
        quota = limit_of(self._view, item.namespace)
        if quota is None or quota.max_bytes is None:
            item.status.pop("declaredBytes", None)
        else:
            item.status["declaredBytes"] = _size_of(settings)

    async def check(self, name: str, declared: Object, live: Object) -> None:
        """Raise NotReady unless a queue may go from the settings `live` to `declared`."""
        item = self._owners[name]
        quota = limit_of(self._view, item.namespace)
        if quota is None or not has_quota(self._view, item.namespace):
            return
        applied = {
            queue: other
            for queue, other in sorted(self._owners.items(), key=lambda pair: _age(pair[1]))
            if other.namespace == item.namespace and other.status.get("ownsQueue")
        }
        if name in applied:
            older = list(applied)[: list(applied).index(name)]
            sizes = [await self._size(queue, quota) for queue in older]
            self._refuse_excess(quota, declared, len(older), sizes)
            if quota.max_bytes is None or _size_of(declared) <= (_size_of(live) or quota.max_bytes):
                return
        if self._queues is None:
            self._queues = await self._api.managers()
        undeclared = [
            queue
            for queue in self._queues
            if queue.startswith(tuple(quota.prefixes)) and queue not in (name, *applied)
        ]
        others = {queue: await self._size(queue, quota) for queue in (*applied, *undeclared)}
        others.pop(name, None)
        count = 0 if name in applied else len(others)
        self._refuse_excess(quota, declared, count, list(others.values()), undeclared)
        # Adopting a queue only limits it, so that must not wait for the other unlimited ones.
        is_adoption = live and name not in applied
        unlimited = [queue for queue, size in others.items() if not size]
        if quota.max_bytes is not None and unlimited and not is_adoption:
            raise self._refusal(
                quota,
                f"{quota.max_bytes} bytes, but its queue {unlimited[0]!r} has no limit: give that "
                "queue a DSSQueue with maxBytes, or delete it",
            )

    async def _size(self, name: str, quota: AllowedNamespace) -> int:
        if quota.max_bytes is None:
            return 0
        status = self._owners[name].status if name in self._owners else {}
        if "declaredBytes" in status:
            return int(status["declaredBytes"])
        return _size_of(await self._api.get(name))

    def _refuse_excess(
        self,
        quota: AllowedNamespace,
        declared: Object,
        count: int,
        sizes: Sequence[int],
        undeclared: Sequence[str] = (),
    ) -> None:
        """Raise NotReady unless a queue fits beside `count` others, and beside their `sizes`."""
        note = f", including those without a DSSQueue, as {undeclared[0]!r}" if undeclared else ""
        if quota.max_queues is not None and count >= quota.max_queues:
            raise self._refusal(quota, f"{quota.max_queues} queues{note}: delete another queue")
        if quota.max_bytes is None:
            return
        if not (size := _size_of(declared)):
            raise self._refusal(quota, f"{quota.max_bytes} bytes: set spec.settings.maxBytes")
        if sum(sizes) + size > quota.max_bytes:
            history = size - declared["max_bytes"]
            advice = f" or historyMaxBytes, which counts as {history}" if history else ""
            raise self._refusal(
                quota,
                f"{quota.max_bytes} bytes. The other queues have {sum(sizes)}{note}, and this one "
                f"declares {size}: lower spec.settings.maxBytes{advice}",
            )

    def _refusal(self, quota: AllowedNamespace, limit: str) -> NotReady:
        source = f"spec.auth.namespaces of the DSSCluster {self._view.ref.cluster_id}"
        return NotReady("Forbidden", f"{source} limits {quota.name} to {limit}")


def _age(item: Item) -> tuple[str, str]:
    return item.meta["creationTimestamp"], item.name
