"""Executes a plan with server-side apply, and distinguishes drift from field conflicts.

Every apply is first sent without force. If another field manager changed one of the operator's
fields, the operator reverts the field once, with a forced apply. Fields that another manager added
are likewise removed once.

If the other manager repeats its change within ten minutes, the operator treats the change as
deliberate: it reports a conflict and leaves the field alone. Later reconciles keep applying without
force. Such an apply fails with a 409 and changes nothing, until the other manager releases the
field.

The object that a write returns is compared with the desired object again. A difference comes from a
mutating admission webhook. The operator accepts it, and does not write the object again until the
desired or the live object changes. Only a change to one of `ESSENTIAL_FIELDS` is reported.
"""

import logging
import re
from collections.abc import Callable, Iterable, Sequence
from http import HTTPStatus
from typing import Final

import msgspec

from dss_operator.clients.kube import ApiError, Kube
from dss_operator.observe.observe import api_of
from dss_operator.plan.compare import (
    Difference,
    content_digest,
    differences,
    format_differences,
    is_managed,
    removal_patch,
)
from dss_operator.state import CLUSTER_LABEL, FIELD_MANAGER, Action, Key, Object, owner_uid

log = logging.getLogger("dss_operator.apply")

ESSENTIAL_FIELDS: Final = (
    ("data",), ("spec", "ports"), ("spec", "replicas"), ("spec", "selector"),
    ("spec", "updateStrategy"),
)  # fmt: skip
"""The fields on which the members' addresses, credentials and ordered restarts depend."""
CONFLICT_WINDOW_S: Final = 600.0
"""A change that another field manager repeats this soon after it was reverted is a conflict."""
UNKNOWN_MANAGER: Final = "another manager"
"""The field manager name to report for fields that someone else added to an object.

The real name is unknown, because the API server names a manager only in a 409 response.
"""
_MANAGER: Final = re.compile(r'conflict with "([^"]+)"')


class Conflict(msgspec.Struct, frozen=True, kw_only=True):
    """A field that another field manager keeps setting to a value of its own."""

    kind: str
    name: str
    manager: str
    field: str

    def __str__(self) -> str:
        return f"{self.manager} owns {self.field} of {self.kind} {self.name}"


class Outcome(msgspec.Struct, kw_only=True):
    """The result of executing one reconcile's planned writes to Kubernetes objects."""

    done: list[Action] = msgspec.field(default_factory=list)
    conflicts: list[Conflict] = msgspec.field(default_factory=list)
    waiting: list[str] = msgspec.field(default_factory=list)
    """One message for each action that must wait for a later reconcile."""
    deferred: set[Key] = msgspec.field(default_factory=set)
    """The objects whose actions were postponed. `waiting` has the reasons."""
    refused: list[str] = msgspec.field(default_factory=list)
    """One message for each action that was rejected or blocked, and needs an administrator."""
    skipped: int = 0
    """The number of actions that were skipped because the cluster is paused."""
    interrupted: bool = False
    """True if an error, such as an unreachable API server, ended the reconcile early."""

    def defer(self, action: Action, reason: str) -> None:
        """Record that a planned Kubernetes write must wait for a later reconcile."""
        self.deferred.add((action.kind, action.name))
        self.waiting.append(f"{action.kind} {action.name}: {reason}")

    def affects(self, kind: str, name: str) -> bool:
        """Return True if this reconcile executed or deferred a write to the named object."""
        key = (kind, name)
        return key in self.deferred or any((each.kind, each.name) == key for each in self.done)

    @property
    def pending_work(self) -> tuple[str, ...]:
        """Descriptions of the planned Kubernetes writes that were deferred or just executed.

        Either kind calls for another reconcile soon. A deferred write must be retried, and the
        effect of an executed write must be observed.
        """
        return (*self.waiting, *(f"{each.verb} {each.kind} {each.name}" for each in self.done))


class ConflictTracker:
    """Remembers recent field conflicts, to distinguish one-off drift from a competing manager."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._last_seen: dict[tuple[Key, str, str], float] = {}

    def record(self, key: Key, conflicts: Iterable[Conflict]) -> None:
        """Record that these field conflicts occurred now. They are kept for `CONFLICT_WINDOW_S`."""
        for conflict in conflicts:
            self._last_seen[key, conflict.manager, conflict.field] = self._clock()

    def is_recurring(self, key: Key, conflicts: Iterable[Conflict]) -> bool:
        """Return True if any of these conflicts was recorded within `CONFLICT_WINDOW_S`."""
        oldest = self._clock() - CONFLICT_WINDOW_S
        self._last_seen = {entry: at for entry, at in self._last_seen.items() if at > oldest}
        return any((key, each.manager, each.field) in self._last_seen for each in conflicts)


class Applier:
    """Executes the planned writes to one cluster's Kubernetes objects."""

    def __init__(self, kube: Kube, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._conflicts = ConflictTracker(clock)
        self._admitted: dict[Key, tuple[str, str]] = {}
        """For each object that admission changed: the digests of its desired and live forms."""

    async def execute(
        self, actions: Sequence[Action], namespace: str, uid: str, outcome: Outcome
    ) -> None:
        """Execute the planned Kubernetes writes in order, and record the results in `outcome`.

        A rejected action does not stop the others. If an exception is raised, `outcome` holds the
        results so far.

        Raises:
            ApiError: the API server is unreachable or overloaded.
            LeaseNotHeld: this process lost the leader election Lease.
        """
        for action in actions:
            try:
                await self._execute(action, namespace, uid, outcome)
            except ApiError as error:
                # A 500 that survives the retries affects only this object. The usual cause is an
                # unavailable admission webhook for its kind.
                if error.transient and error.status != HTTPStatus.INTERNAL_SERVER_ERROR:
                    raise
                if error.namespace_terminating:
                    outcome.waiting.append("the namespace is being deleted")
                    return
                outcome.refused.append(f"{action.kind} {action.name}: {error.message}")

    async def _execute(self, action: Action, namespace: str, uid: str, outcome: Outcome) -> None:
        api, name = api_of(action.kind), action.name
        if action.verb == "wait":
            outcome.defer(action, action.detail)
        elif action.verb == "create":
            await self._create(action, namespace, uid, outcome)
        elif action.verb in ("apply", "strip"):
            await self._write(action, outcome)
        elif action.verb in ("unlabel", "grow", "annotate"):
            await self._kube.merge(api, namespace, name, action.obj)
            outcome.done.append(action)
        else:
            # Orphan a StatefulSet's pods, so that they keep serving until its replacement adopts
            # them.
            orphan = action.verb == "recreate" and action.kind == "StatefulSet"
            propagation = "Orphan" if orphan else "Background"
            await self._kube.delete(
                api, namespace, name,
                uid=action.uid, version=action.version, propagation=propagation,
            )  # fmt: skip
            outcome.done.append(action)

    async def _create(self, action: Action, namespace: str, uid: str, outcome: Outcome) -> None:
        """Create an object, unless its name is taken by an object that the cluster does not own.

        Without this check, server-side apply would silently take over the other object. An existing
        object may also belong to this cluster, and have been overlooked because its cluster label
        was removed. That object is applied as usual, which restores the label.
        """
        api = api_of(action.kind)
        if action.kind == "Secret":
            existing = await self._kube.get(api, namespace, action.name)
        else:
            matches = await self._kube.list(api, namespace, name=action.name)
            existing = matches[0] if matches else None
        if existing is not None:
            problem = ownership_problem(existing, uid)
            if problem and owner_uid(existing):
                outcome.defer(action, problem)
                return
            if problem:
                outcome.refused.append(f"{action.kind} {action.name}: {problem}")
                return
        await self._write(action, outcome)

    async def _write(self, action: Action, outcome: Outcome) -> None:
        """Apply an object, and remove the undeclared fields that other field managers added.

        Server-side apply removes only fields that the operator itself set earlier, so the others
        are removed with a merge patch. If their manager adds them again, they are left in place and
        reported as a conflict.
        """
        key = (action.kind, action.name)
        if self._admitted.get(key) == (content_digest(action.obj), action.observed):
            return
        if self._report_recurring(action, action.extras, outcome):
            return
        live = await self._apply(action, outcome)
        if live is None:
            return
        extras = _added_by_others(action.obj, live)
        if extras and self._report_recurring(action, map(str, extras), outcome):
            if content_digest(live) != action.observed:
                outcome.done.append(action)
            return
        if extras:
            live = await self._remove_extras(action, live, extras)
            if live is None:
                outcome.done.append(action)
                return
            removed = set(extras) - set(differences(action.obj, live))
            self._conflicts.record(key, _additions(action, map(str, removed)))
        self._record_result(action, live, outcome)

    def _report_recurring(self, action: Action, fields: Iterable[str], outcome: Outcome) -> bool:
        """Report the added fields that were removed recently. Return True if there are any."""
        key = (action.kind, action.name)
        added = _additions(action, fields)
        recurring = [each for each in added if self._conflicts.is_recurring(key, [each])]
        self._conflicts.record(key, recurring)
        outcome.conflicts.extend(recurring)
        return bool(recurring)

    async def _remove_extras(
        self, action: Action, live: Object, extras: Sequence[Difference]
    ) -> Object | None:
        """Remove the undeclared fields `extras` with a merge patch, and return the patched object.

        Return None if the object changed in the meantime. The next reconcile then retries.
        """
        patch = removal_patch(action.obj, extras)
        version = {"resourceVersion": live["metadata"]["resourceVersion"]}
        patch["metadata"] = patch.get("metadata", {}) | version
        namespace = live["metadata"]["namespace"]
        try:
            return await self._kube.merge(api_of(action.kind), namespace, action.name, patch)
        except ApiError as error:
            if error.status != HTTPStatus.CONFLICT:
                raise
            return None

    async def _apply(self, action: Action, outcome: Outcome) -> Object | None:
        """Server-side apply an object, and return the live result.

        Return None if another field manager keeps overwriting one of the object's fields.
        """
        api, key = api_of(action.kind), (action.kind, action.name)
        try:
            live = await self._kube.apply(api, action.obj)
        except ApiError as error:
            conflicts = _parse_conflicts(error, key)
            if not conflicts:
                raise
            others = [each for each in conflicts if each.manager != FIELD_MANAGER]
            recurring = self._conflicts.is_recurring(key, others)
            self._conflicts.record(key, others)
            if recurring:
                outcome.conflicts.extend(others)
                return None
            live = await self._kube.apply(api, action.obj, force=True)
        return live

    def _record_result(self, action: Action, live: Object, outcome: Outcome) -> None:
        """Record a write as done, or as refused if admission changed an essential field.

        `live` is the object that the write returned. Any remaining difference from the desired
        object was made at admission, so another write would not remove it.
        """
        remaining = differences(action.obj, live)
        essential = [
            each
            for each in remaining
            if each.is_within(ESSENTIAL_FIELDS) and (not each.extra or "selector" in each.path)
        ]
        if essential:
            outcome.refused.append(
                f"{action.kind} {action.name}: an admission webhook or the API server changes "
                f"{format_differences(essential)} of the applied object; exempt it from the webhook"
            )
            return
        key, digest = (action.kind, action.name), content_digest(live)
        self._admitted.pop(key, None)
        if remaining:
            self._admitted[key] = (content_digest(action.obj), digest)
            log.info(
                "%s/%s: accepting the admission changes to %s of this %s",
                live["metadata"]["namespace"], action.name, format_differences(remaining),
                action.kind,
            )  # fmt: skip
        if digest != action.observed:
            outcome.done.append(action)


def _additions(action: Action, fields: Iterable[str]) -> list[Conflict]:
    return [
        Conflict(kind=action.kind, name=action.name, manager=UNKNOWN_MANAGER, field=field)
        for field in fields
    ]


def _added_by_others(desired: Object, live: Object) -> list[Difference]:
    """Return the undeclared fields of `live` that have a field manager.

    The API server assigns the managers before admission, so a webhook's additions have none.
    """
    others = [
        entry.get("fieldsV1") or {}
        for entry in live["metadata"].get("managedFields") or []
        if (entry.get("manager"), entry.get("operation")) != (FIELD_MANAGER, "Apply")
    ]
    return [
        each
        for each in differences(desired, live)
        if each.extra and any(is_managed(fields, each.path) for fields in others)
    ]


def ownership_problem(existing: Object, uid: str) -> str:
    """Return why the cluster with this UID may not modify an existing object, or "" if it may."""
    owner = owner_uid(existing)
    if owner == uid:
        return ""
    labels = existing["metadata"].get("labels") or {}
    if owner and CLUSTER_LABEL in labels:
        return "a previous cluster with this name is still being deleted"
    return "an object with this name exists but belongs to something else: rename or delete it"


def _parse_conflicts(error: ApiError, key: Key) -> list[Conflict]:
    """Extract the field conflicts from an error. Return [] if it is not a field conflict."""
    if error.status != HTTPStatus.CONFLICT:
        return []
    conflicts = []
    for cause in error.causes:
        match = _MANAGER.search(cause.get("message", ""))
        if match:
            kind, name = key
            field = cause.get("field", "").removeprefix(".")
            conflicts.append(Conflict(kind=kind, name=name, manager=match.group(1), field=field))
    return conflicts
