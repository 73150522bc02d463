"""Applies the DSSQueues of one cluster through its queue nodes.

The queue setting `managed` names the resource and its settings, which the nodes then keep whatever
a worker requests. It also lets the resource change `ordered` and `partitions` of a queue that a
worker has created first, and makes the nodes recreate a queue that is deleted.

Only a resource with `reclaim: Delete` has a finalizer, or else leaves a tombstone (deletions.py).
The queues of other deleted resources are found in the nodes' list of queues, and released.
"""

from collections.abc import Collection
from contextlib import suppress
from typing import Final

from dss.deploy.queue_defaults import QUEUE_DEFAULTS
from dss.deploy.resource_specs import QUEUE_KIND, DSSQueueSpec, camel_case
from dss.server.config.tokens import CLIENT
from dss_operator.changes.view import ClusterView
from dss_operator.clients.events import Event
from dss_operator.clients.kube import Kube
from dss_operator.cluster import Deps
from dss_operator.resources.common import (
    QUEUES,
    SUCCESSOR_WAIT_S,
    Item,
    NotReady,
    admission_problem,
)
from dss_operator.resources.queue_api import NO_TARGET, QueueApi, Refusal
from dss_operator.resources.queue_settings import (
    FLOW_CONTROL,
    HISTORY,
    declared_settings,
    describe_changes,
    describe_differences,
    describe_limits,
    exclusions,
    removed_settings,
    undeclared_conflicts,
)
from dss_operator.resources.quotas import SIZES, Quotas, has_quota
from dss_operator.state import Object
from dss_operator.status.ready import State

FINALIZER: Final = "dss.io/delete-queue"
RETAIN_ADVICE: Final = ". To keep the queue instead of waiting, set spec.reclaim to Retain"
_STRUCTURE: Final = ("ordered", "partitions")
_REFUSABLE: Final[tuple[str, ...]] = (*_STRUCTURE, *FLOW_CONTROL, *HISTORY, "dead_letter_queue")
"""The settings that the nodes may refuse because of a queue's messages or of other queues."""


async def set_finalizer(kube: Kube, item: Item, *, present: bool) -> None:
    """Add or remove the finalizer. For a tombstone, record that the deletion has been handled."""
    if item.is_tombstone:
        item.is_tombstone = False
        return
    finalizers, present = item.meta.get("finalizers") or [], present and item.can_have_finalizer
    if present != (FINALIZER in finalizers):
        finalizers = [each for each in finalizers if each != FINALIZER] + [FINALIZER] * present
        meta = {"finalizers": finalizers, "resourceVersion": item.meta["resourceVersion"]}
        patched = await kube.merge(QUEUES, item.namespace, item.name, {"metadata": meta})
        item.meta = patched["metadata"] | {"finalizers": finalizers}


class Queues:
    """Reconciles the DSSQueues of one cluster."""

    _view: ClusterView
    _api: QueueApi
    _quotas: Quotas

    def __init__(self, deps: Deps) -> None:
        self._kube = deps.kube
        self._clock = deps.clock
        self._orphaned_at: dict[str, float] = {}
        """When each managed queue was first seen without a live resource."""
        self._managed: set[str] | None = None
        """The queues that may have the setting `managed`, or None until they have been listed."""

    @property
    def awaits_successor(self) -> bool:
        return bool(self._orphaned_at)

    def _is_abandoned(self, name: str) -> bool:
        """Return True once a queue without a resource has waited long enough for a renamed one."""
        now = self._clock()
        return now >= self._orphaned_at.setdefault(name, now) + SUCCESSOR_WAIT_S

    async def reconcile(
        self, view: ClusterView, items: list[Item], unreadable: Collection[str]
    ) -> None:
        """Apply `items`. Release the queues without a resource, unless some are `unreadable`."""
        self._view, self._api = view, QueueApi(self._kube, view)
        claims: dict[str, list[Item]] = {}
        # The sort is stable, so a queue stays with its resource, or else goes to the oldest one.
        for item in sorted(items, key=lambda each: not each.status.get("ownsQueue")):
            name = item.status["queueName"] = item.field("queueName") or item.name
            if problem := admission_problem(view, item.namespace, CLIENT, [name]):
                await self._refuse(item, State("Forbidden", problem))
            else:
                claims.setdefault(name, []).append(item)
        owners: dict[str, Item] = {}
        for name, claimants in claims.items():
            if owner := await self._choose_owner(name, claimants):
                owners[name] = owner
                self._orphaned_at.pop(name, None)
        self._quotas = Quotas(view, self._api, owners)
        # A dead-letter queue must exist before the queues that name it.
        for name in sorted(owners, key=lambda n: "deadLetterQueue" in owners[n].field("settings")):
            async with owners[name].reporting():
                await self._apply(owners[name], name)
        if not unreadable:
            with suppress(NotReady):  # the next resync retries
                await self._release_except(claims)

    async def _choose_owner(self, name: str, claimants: list[Item]) -> Item | None:
        """Return the resource that manages a queue. Finalize or refuse the others."""
        owner = next((item for item in claimants if not item.is_deleting), None)
        for item in claimants:
            if item.is_deleting:
                async with item.reporting():
                    await self._finalize(item, name, keep=owner is not None)
            elif item is not owner:
                message = f"{owner} already manages the queue {name!r}: delete one of the two"
                await self._refuse(item, State("Conflict", message))
        return owner

    async def _refuse(self, item: Item, state: State) -> None:
        async with item.reporting():
            await set_finalizer(self._kube, item, present=False)
            item.state, item.status = state, {"queueName": item.status["queueName"]}

    async def _finalize(self, item: Item, name: str, *, keep: bool) -> None:
        is_due = item.is_tombstone or FINALIZER in item.meta.get("finalizers", ())
        if is_due and item.field("reclaim") == "Delete" and not keep:
            try:
                if not self._is_abandoned(name):
                    raise NotReady(
                        "Waiting", "waiting briefly for a DSSQueue to take the queue over"
                    )
                await self._delete(item, name)
            except NotReady as problem:
                raise NotReady("Waiting", f"{problem.args[1]}{RETAIN_ADVICE}") from None
        await set_finalizer(self._kube, item, present=False)

    async def _delete(self, item: Item, name: str) -> None:
        managed = (await self._api.get(name)).get("managed") or {}
        if item.is_tombstone and managed.get("by") != str(item):
            return  # Another operator has handled the deletion, and a sender recreated the queue.
        if managed.get("enforced"):  # The nodes would create the queue again.
            await self._api.patch(name, {"managed": managed | {"enforced": False}})
        await self._api.delete(name)
        self._orphaned_at.pop(name, None)

    async def _apply(self, item: Item, name: str) -> None:
        declared = declared_settings(item.parse(DSSQueueSpec))
        target = declared.get("dead_letter_queue")
        if problem := admission_problem(self._view, item.namespace, CLIENT, filter(None, [target])):
            raise NotReady("Forbidden", f"spec.settings.deadLetterQueue: {problem}")
        live = await self._api.get(name)
        before = self._complete(live)
        desired = removed_settings(item, declared, live) | declared
        # An undeclared history counts towards a quota, but only a declared maxBytes satisfies it.
        await self._quotas.check(name, before | {"max_bytes": None} | desired, live)
        conflicts = undeclared_conflicts(desired, live)
        possible = {key: value for key, value in desired.items() if key not in conflicts}
        body = _changes(before, possible)
        frozen = self._frozen(item, declared, conflicts)
        managed = {"by": str(item), "settings": frozen, "enforced": True}
        if body or live.get("managed") != managed:
            # Until the queue is managed, a worker may change any setting after it has been read.
            body = possible | {"managed": managed}
        after = before
        causes: dict[str, str] = {}
        if body or not live:
            if self._managed is not None:
                self._managed.add(name)
            after, causes = await self._write(name, live, body)
            changes = _changes(before, {key: after[key] for key in desired})
            if changes or not live or not item.status.get("ownsQueue"):
                await item.emit(_change_event(item, before if live else None, changes))
        item.status["ownsQueue"] = True
        # A removed setting stays on record until the nodes have accepted its default.
        recorded = declared | _changes(after, desired)
        item.status["declaredSettings"] = sorted(map(camel_case, recorded))
        await set_finalizer(self._kube, item, present=item.field("reclaim") == "Delete")
        item.status["limits"] = describe_limits(after)
        self._quotas.record(item, after)
        if target and "dead_letter_queue" not in causes and not await self._api.get(target):
            causes["dead_letter_queue"] = NO_TARGET
        causes |= conflicts
        if causes:
            raise NotReady("Refused", describe_differences(after, desired, causes))
        item.state = State("AsDeclared", f"the queue {name!r} has the declared settings")

    def _frozen(self, item: Item, declared: Object, conflicts: Collection[str]) -> list[str]:
        """Return the settings whose values in a worker's `queue_settings` the nodes must ignore."""
        names = list(declared)
        if has_quota(self._view, item.namespace):  # A worker must not get past the quota.
            names += SIZES
        # A worker could not start if the nodes refused its limit. A limit that the queue already
        # has must stay open, so that an administrator can unset it.
        if not conflicts:
            for excluded in exclusions(declared).values():
                names += excluded
        return list(dict.fromkeys(names))

    async def _write(self, name: str, live: Object, body: Object) -> tuple[Object, dict[str, str]]:
        """Apply as much of `body` as possible. Return the settings, and the cause of each refusal.

        Raises:
            Refusal: the settings are invalid in themselves, so none was applied.
        """
        try:
            return self._complete(await self._api.patch(name, body)), {}
        except Refusal as refusal:
            if not refusal.is_conflict:
                raise
        # A new queue takes its structure at once, because its first messages may prevent a change.
        separate = [key for key in _REFUSABLE if key in body and (live or key not in _STRUCTURE)]
        safe = {key: value for key, value in body.items() if key not in separate}
        if not live or _changes(self._complete(live), safe):
            live = await self._api.patch(name, safe)
        current = self._complete(live)
        managed = {"managed": body["managed"]} if "managed" in body else {}
        pending = [key for key in separate if current[key] != body[key]]
        # One setting can depend on another, as `key_rate` does on `fair`.
        while True:
            causes: dict[str, str] = {}
            for key in pending:
                try:
                    live = await self._api.patch(name, {key: body[key]} | managed)
                except Refusal as refusal:
                    causes[key] = refusal.message
            if len(causes) == len(pending):
                return self._complete(live), causes
            pending = list(causes)

    def _complete(self, live: Object) -> Object:
        """Add the settings that the nodes omit from a response."""
        settings = QUEUE_DEFAULTS | live
        if live and settings["partitions"] is None:  # an older queue, which uses all partitions
            settings["partitions"] = self._view.partitions
        return settings

    async def _release_except(self, claimed: Collection[str]) -> None:
        if self._managed is None:
            managers = await self._api.managers()
            self._managed = {
                name for name in managers if managers[name].startswith(f"{QUEUE_KIND} ")
            }
        for name in sorted(self._managed.difference(claimed)):
            if (await self._api.get(name)).get("managed"):
                if not self._is_abandoned(name):
                    continue
                await self._api.patch(name, {"managed": None})
            self._managed.remove(name)
        for name in self._orphaned_at.keys() - self._managed - set(claimed):
            del self._orphaned_at[name]


def _changes(before: Object, desired: Object) -> Object:
    return {key: value for key, value in desired.items() if value != before[key]}


def _change_event(item: Item, before: Object | None, changes: Object) -> Event:
    """Describe a write. `before` is None if the queue was missing."""
    text = "created the queue" if before is None else describe_changes(before, changes)
    if not item.status.get("ownsQueue"):
        return Event("Normal", "Created" if before is None else "Adopted", text)
    is_same_spec = item.status["observedGeneration"] == item.meta["generation"]
    if is_same_spec and item.state.reason == "AsDeclared":
        advice = "Change the queue only through this resource, and not in queue_settings"
        return Event("Warning", "DriftCorrected", f"{text}. {advice}")
    return Event("Normal", "Updated", text)
