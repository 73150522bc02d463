"""What DSSQueues and DSSUsers share: parsing, the admission of namespaces, and the status."""

import logging
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager, suppress
from http import HTTPStatus
from typing import Any, Final

import msgspec

from dss.deploy.crd import with_defaults
from dss.deploy.resource_specs import QUEUE_KIND, USER_KIND, ResourceSpec
from dss.deploy.spec import AllowedNamespace
from dss.server.config.tokens import RANKS
from dss_operator.changes.view import ClusterView
from dss_operator.clients.events import Event, event_body
from dss_operator.clients.kube import CLUSTERS, EVENTS, Api, ApiError, LeaseNotHeld
from dss_operator.cluster import Deps
from dss_operator.state import Object
from dss_operator.status.ready import State, state_of, with_state

log = logging.getLogger("dss_operator.resources")

QUEUES: Final = Api(CLUSTERS.api_version, QUEUE_KIND, "dssqueues")
USERS: Final = Api(CLUSTERS.api_version, USER_KIND, "dssusers")
READY_REASONS: Final = ("AsDeclared", "Rotating", "PodsOutdated")
"""The reasons for which the Ready condition is True."""
SUCCESSOR_WAIT_S: Final = 4.0
"""Delays the effect of a deletion until the next poll, which may find the renamed resource."""
_NORMAL_REASONS: Final = ("AsDeclared", "Rotating", "Waiting")
"""The reasons whose Event is not a warning."""


class NotReady(Exception):
    """Ends the reconcile of one resource. The arguments are the condition's reason and message."""


class Item:
    """One listed DSSQueue or DSSUser."""

    def __init__(self, deps: Deps, api: Api, obj: Object) -> None:
        self._deps, self.api, self._spec = deps, api, obj["spec"]
        self.meta: Object = obj["metadata"]
        self.name: str = self.meta["name"]
        self.namespace: str = self.meta["namespace"]
        self.uid: str = self.meta["uid"]
        self.is_deleting = bool(self.meta.get("deletionTimestamp"))
        self.is_tombstone = False
        """True if the resource no longer exists, but its deletion has yet to be handled."""
        self.cluster = (self._spec.get("clusterNamespace") or self.namespace, self._spec["cluster"])
        self._stored: Object = obj.get("status") or {}
        self.status = dict(self._stored)
        self.state = state_of(self._stored)

    def __str__(self) -> str:
        return f"{self.api.kind} {self.namespace}/{self.name}"

    @property
    def can_have_finalizer(self) -> bool:
        """False if deleting the resource's namespace would delete the operator's pod or Role."""
        settings = self._deps.settings
        return self.namespace not in (settings.pod_namespace, *settings.watch_namespaces)

    def field(self, name: str) -> Any:
        """Return a field of the spec, even if the rest of the spec cannot be parsed."""
        return self._spec.get(name, "")

    def parse[Spec: ResourceSpec](self, kind: type[Spec]) -> Spec:
        try:
            return msgspec.convert(with_defaults(msgspec.to_builtins(kind()), self._spec), kind)
        except msgspec.ValidationError as error:
            raise NotReady("Refused", f"spec: {str(error).replace('$.', 'spec.')}") from None

    @asynccontextmanager
    async def reporting(self) -> AsyncIterator[None]:
        """Write `status` and `state` after the block, and keep its errors from other resources."""
        try:
            yield
        except NotReady as problem:
            self.state = State(*problem.args)
        except ApiError as error:
            if error.transient or error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
                log.warning("%s: %s", self, error)
                return
            self.state = State("Refused", error.message)
        except LeaseNotHeld:
            raise
        except Exception:
            log.exception("%s: reconcile failed", self)
            return
        if self.is_deleting and not self.meta.get("finalizers"):
            return
        generation, now = self.meta["generation"], self._deps.wall()
        status = with_state(self.status, self.state, generation, now, READY_REASONS)
        if status == self._stored or not self.state.reason:
            return
        try:
            body = self.type_meta | {"metadata": self._identity, "status": status}
            await self._deps.kube.apply_status(body, self.api)
        except ApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:  # the resource may have just been deleted
                log.warning("%s: cannot write the status: %s", self, error)
            return
        if self.state.reason != state_of(self._stored).reason:
            is_normal = self.state.reason in _NORMAL_REASONS
            await self.emit(Event("Normal" if is_normal else "Warning", *self.state))

    async def emit(self, event: Event) -> None:
        log.info("%s: %s: %s", self, event.reason, event.message)
        body = event_body(self.type_meta | self._identity, event, self._deps.settings.pod_id)
        with suppress(ApiError):
            await self._deps.kube.create(EVENTS, self.namespace, body)

    @property
    def type_meta(self) -> Object:
        return {"apiVersion": self.api.api_version, "kind": self.api.kind}

    @property
    def _identity(self) -> Object:
        return {"name": self.name, "namespace": self.namespace, "uid": self.uid}


def limit_of(view: ClusterView, namespace: str) -> AllowedNamespace | None:
    """Return a namespace's entry in `spec.auth.namespaces`. The cluster's own one has none."""
    entries = view.auth.namespaces if namespace != view.ref.namespace else ()
    return next((each for each in entries if each.name == namespace), None)


def admission_problem(
    view: ClusterView, namespace: str, role: str, names: Iterable[str] = ()
) -> str:
    """Return why a namespace may not have `role` on these names or prefixes, or "" if it may."""
    if namespace == view.ref.namespace:
        return ""
    source = f"spec.auth.namespaces of the DSSCluster {view.ref.cluster_id}"
    if (limit := limit_of(view, namespace)) is None:
        return f"the namespace {namespace} is not admitted: ask for an entry in {source}"
    if RANKS[role] > RANKS[limit.role]:
        return f"this needs the role {role}, but {source} limits {namespace} to {limit.role}"
    for name in names:
        if not name.startswith(tuple(limit.prefixes)):
            return f"{name!r} is outside the prefixes {limit.prefixes} of {namespace} in {source}"
    return ""
