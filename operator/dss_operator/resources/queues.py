"""Applies the DSSQueues of one cluster through its queue nodes.

The queue setting `managed` names the resource and its settings, which the nodes then keep whatever
a worker requests. Nodes below MANAGED_LEVEL lack that setting, so there drift is only reverted.

Only a resource with `reclaim: Delete` has a finalizer, or else leaves a tombstone (deletions.py).
The queues of other deleted resources are found in the nodes' list of queues, and released.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection
from contextlib import suppress
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import quote, urlencode

from dss.base.error_text import is_unknown_field
from dss.base.levels import HISTORY_LEVEL, MANAGED_LEVEL
from dss.base.limits import LIST_ITEMS_MAX, QUEUES_MAX
from dss.base.names import has_dot_segment
from dss.deploy.queue_defaults import QUEUE_DEFAULTS, RATE_DEFAULTS
from dss.deploy.resource_specs import KEPT_IF_OMITTED, QUEUE_KIND, DSSQueueSpec, camel_case
from dss.server.config.tokens import CLIENT
from dss_operator.changes.view import ClusterView
from dss_operator.clients.events import Event
from dss_operator.clients.kube import Kube, LeaseNotHeld
from dss_operator.clients.node_client import NodeError
from dss_operator.resources.common import QUEUES, Item, NotReady, admission_problem
from dss_operator.state import Object
from dss_operator.status.ready import State

FINALIZER: Final = "dss.io/delete-queue"
RETAIN_ADVICE: Final = ". To keep the queue instead of waiting, set spec.reclaim to Retain"
_REFUSALS: Final = (HTTPStatus.BAD_REQUEST, HTTPStatus.CONFLICT, HTTPStatus.UNPROCESSABLE_ENTITY)
_HISTORY_SETTINGS: Final = ("history_ms", "history_max_bytes")
_NO_TARGET: Final = "spec.settings.deadLetterQueue does not exist: create a DSSQueue for it"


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

    def __init__(self, kube: Kube) -> None:
        self._kube = kube
        self._managed: set[str] | None = None
        """The queues that may have the setting `managed`, or None until they have been listed."""
        self._hosts: list[str] = []
        """The queue nodes that have not been unreachable in this reconcile."""
        self._failure = ""

    async def reconcile(
        self, view: ClusterView, items: list[Item], unreadable: Collection[str]
    ) -> None:
        """Apply `items`. Release the queues without a resource, unless some are `unreadable`."""
        self._view, self._failure = view, "none is ready"
        self._hosts = [at for member, at in view.addresses.items() if member.startswith("queue-")]
        claims: dict[str, list[Item]] = {}
        # The sort is stable, so a queue stays with its resource, or else goes to the oldest one.
        for item in sorted(items, key=lambda each: not each.status.get("ownsQueue")):
            name = item.status["queueName"] = item.field("queueName") or item.name
            if problem := admission_problem(view, item.namespace, CLIENT, [name]):
                await self._refuse(item, State("Forbidden", problem))
            else:
                claims.setdefault(name, []).append(item)
        # A dead-letter queue must exist before the queues that name it.
        for name in sorted(
            claims, key=lambda n: "deadLetterQueue" in claims[n][0].field("settings")
        ):
            owner, *others = claims[name]
            async with owner.reporting():
                if owner.is_deleting:
                    await self._finalize(owner, name, keep=any(not o.is_deleting for o in others))
                else:
                    await self._apply(owner, name)
            for item in others:
                if owner.is_deleting and not item.is_deleting:
                    continue  # it takes over once the owner is gone
                message = f"{owner} already manages the queue {name!r}: delete one of the two"
                await self._refuse(item, State("Conflict", message))
        if view.feature_level >= MANAGED_LEVEL and not unreadable:
            with suppress(NotReady):  # the next resync retries
                await self._release_except(claims)

    async def _refuse(self, item: Item, state: State) -> None:
        async with item.reporting():
            await set_finalizer(self._kube, item, present=False)
            item.state, item.status = state, {"queueName": item.status["queueName"]}

    async def _finalize(self, item: Item, name: str, *, keep: bool) -> None:
        is_due = item.is_tombstone or FINALIZER in item.meta.get("finalizers", ())
        if item.is_tombstone and not keep and self._view.feature_level >= MANAGED_LEVEL:
            # Another operator may have handled the deletion, and a sender recreated the queue.
            managed = (await self._call("GET", _path(name))).get("managed") or {}
            is_due = managed.get("by") == str(item)
        if is_due and item.field("reclaim") == "Delete" and not keep:
            try:
                await self._call("DELETE", _path(name))
            except NotReady as problem:
                raise NotReady("Waiting", f"{problem.args[1]}{RETAIN_ADVICE}") from None
        await set_finalizer(self._kube, item, present=False)

    async def _apply(self, item: Item, name: str) -> None:
        spec = item.parse(DSSQueueSpec)
        declared = _declared_settings(spec)
        targets = filter(None, [declared["dead_letter_queue"]])
        if problem := admission_problem(self._view, item.namespace, CLIENT, targets):
            raise NotReady("Forbidden", f"spec.settings.deadLetterQueue: {problem}")
        live = await self._call("GET", _path(name))
        was_managed = {*(live.get("managed") or {}).get("settings", ())}
        if self._view.feature_level < HISTORY_LEVEL:
            # An older node refuses these settings even if they are null.
            for key in _HISTORY_SETTINGS:
                if declared[key] is None and key not in was_managed:
                    del declared[key]
        dropped = {"paused", "max_deliveries"} & was_managed
        desired = {key: QUEUE_DEFAULTS[key] for key in sorted(dropped)} | declared
        before = QUEUE_DEFAULTS | live
        if live and before["partitions"] is None:  # an older queue, which uses all partitions
            before["partitions"] = self._view.partitions
        changes = {key: value for key, value in desired.items() if value != before[key]}
        managed = {"by": str(item), "settings": list(declared)}
        is_enforced = self._view.feature_level >= MANAGED_LEVEL or "managed" in live
        if changes or not live or (is_enforced and live.get("managed") != managed):
            if self._managed is not None:
                self._managed.add(name)
            # Until the queue is managed, a worker may change any setting after it has been read.
            body = desired | {"managed": managed} if is_enforced else changes
            await self._call("PATCH", _path(name), body)
            if changes or not live or not item.status.get("ownsQueue"):
                await item.emit(_change_event(item, before if live else None, changes))
        await set_finalizer(self._kube, item, present=spec.reclaim == "Delete")
        item.status |= {"ownsQueue": True, "limits": _describe_limits(declared)}
        item.state = State("AsDeclared", f"the queue {name!r} has the declared settings")

    async def _release_except(self, claimed: Collection[str]) -> None:
        if self._managed is None:
            self._managed = await self._list_managed()
        for name in sorted(self._managed.difference(claimed)):
            if (await self._call("GET", _path(name))).get("managed"):
                await self._call("PATCH", _path(name), {"managed": None})
            self._managed.remove(name)

    async def _list_managed(self) -> set[str]:
        names, cursor = set(), ""
        for _ in range(0, QUEUES_MAX, LIST_ITEMS_MAX):
            query = urlencode({"limit": LIST_ITEMS_MAX, "cursor": cursor})
            page = await self._call("GET", f"/v1/queues?{query}")
            for queue in page["items"]:
                if queue.get("managed_by", "").startswith(f"{QUEUE_KIND} "):
                    names.add(queue["name"])
            if not (cursor := page["next"]):
                break
        return names

    async def _call(self, method: str, path: str, body: Object | None = None) -> Object:
        """Send a request to the first queue node that serves it. A missing queue gives {}."""
        for host in list(self._hosts):
            if method != "GET" and self._kube.lease_remaining_s() <= 0:
                raise LeaseNotHeld(f"{method} {path}")
            try:
                view = self._view
                return await view.nodes.change(method, host, path, view.token, body)
            except NodeError as error:
                if error.no_route and body is None:
                    return {}
                if error.no_route:
                    raise NotReady("Refused", _NO_TARGET) from None
                if error.status in _REFUSALS:
                    raise NotReady("Refused", _with_spec_path(error.detail)) from None
                if error.status == HTTPStatus.TOO_MANY_REQUESTS:
                    raise NotReady("Waiting", error.detail) from None
                self._failure = error.detail or f"the last one {error}"
                if not error.status:  # an HTTP error may concern only this queue
                    self._hosts.remove(host)
        raise NotReady("Waiting", f"waiting for a queue node: {self._failure}")


def _path(name: str) -> str:
    if has_dot_segment(name):
        raise NotReady("Refused", "spec.queueName has an empty, '.' or '..' segment")
    return f"/v1/queues/{quote(name, safe='')}"


def _with_spec_path(refusal: str) -> str:
    """Replace the HTTP API's name for a refused setting with its path in the resource."""
    if is_unknown_field(refusal) and "history_" in refusal:
        return f"a history needs feature level {HISTORY_LEVEL}: upgrade the cluster first"
    return re.sub(r"^field '([\w.]+)'", lambda m: f"spec.settings.{camel_case(m[1])}", refusal)


def _snake_case(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {re.sub("([A-Z])", r"_\1", key).lower(): _snake_case(value[key]) for key in value}


def _declared_settings(spec: DSSQueueSpec) -> Object:
    """Return the settings that a resource manages, as the nodes report them."""
    given = _snake_case(spec.settings)
    if unknown := given.keys() - QUEUE_DEFAULTS.keys():
        raise NotReady(
            "Refused", f"spec.settings.{camel_case(min(unknown))} needs a newer operator"
        )
    rates = {key: RATE_DEFAULTS | given[key] for key in ("rate", "key_rate") if key in given}
    settings = QUEUE_DEFAULTS | given | rates
    skipped = {"managed", *(key for key in KEPT_IF_OMITTED if key not in given)}
    return {key: value for key, value in settings.items() if key not in skipped}


def _change_event(item: Item, before: Object | None, changes: Object) -> Event:
    """Describe a write. `before` is None if the queue was missing."""
    text = "created the queue"
    if before is not None:
        parts = [
            f"{camel_case(key)} from {json.dumps(before[key])} to {json.dumps(value)}"
            for key, value in changes.items()
        ]
        text = f"changed {', '.join(parts) or 'no setting'}"
    if not item.status.get("ownsQueue"):
        return Event("Normal", "Created" if before is None else "Adopted", text)
    is_same_spec = item.status["observedGeneration"] == item.meta["generation"]
    if is_same_spec and item.state.reason == "AsDeclared":
        advice = "Change the queue only through this resource, and not in queue_settings"
        return Event("Warning", "DriftCorrected", f"{text}. {advice}")
    return Event("Normal", "Updated", text)


def _describe_limits(settings: Object) -> str:
    """Summarize the flow control, as in `fair, 600/60s, 2 in flight per key`."""
    parts = [name for name in ("paused", "fair") if settings.get(name)]
    for prefix, suffix in (("", ""), ("key_", " per key")):
        if rate := settings[f"{prefix}rate"]:
            parts.append(f"{rate['count']}/{rate['per_ms'] / 1_000:g}s{suffix}")
        if most := settings[f"{prefix}max_in_flight"]:
            parts.append(f"{most} in flight{suffix}")
    return ", ".join(parts) or "none"
