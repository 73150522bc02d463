"""The task that lists all DSSQueues and DSSUsers, and reconciles them cluster by cluster.

Like the task for DSSBackups, it polls, because the CRDs or their permissions may be missing or
installed later. A failed list is never taken for an empty one, which would revoke every token.
"""

import asyncio
import math
from collections.abc import Mapping
from http import HTTPStatus
from typing import Final

from dss.base.tasks import TaskSet, supervised
from dss_operator.changes.view import ClusterView
from dss_operator.clients.kube import CLUSTERS, Api, ApiError, LeaseNotHeld
from dss_operator.cluster import FOLLOW_UP_MAX_S, ClusterReconciler, Deps
from dss_operator.observe.observe import parse_resource
from dss_operator.resources.common import QUEUES, USERS, Item, log
from dss_operator.resources.deletions import QueueLister
from dss_operator.resources.queues import RETAIN_ADVICE, Queues, set_finalizer
from dss_operator.resources.users import Users
from dss_operator.state import ever_ready
from dss_operator.status.ready import State

CRD_GONE_S: Final = 60.0
"""A CRD counts as deleted after so long. A starting API server also responds with 404."""
NAMESPACE_GONE_S: Final = 300.0
"""An admitted namespace counts as deleted once the operator has lacked its Role there for so long.

The API server responds with 403 either way. Restoring a missing Role restores the tokens.
"""
_NO_CLUSTER_ADVICE: Final = (
    "create it, or recreate this resource with the right spec.cluster and spec.clusterNamespace"
)

_Key = tuple[str, str]
"""The namespace and name of a DSSCluster."""


class _Group:
    """The state of one cluster's resources."""

    def __init__(self, deps: Deps, identity: object) -> None:
        self.identity = identity
        self.queues = Queues(deps)
        self.users = Users(deps)
        self.inputs: object = None
        self.changed_at = self.due = 0.0


class ResourceController:
    """Reconciles the DSSQueues and DSSUsers in all watched namespaces."""

    def __init__(self, deps: Deps, clusters: Mapping[_Key, ClusterReconciler]) -> None:
        self._deps = deps
        self._clusters = clusters
        self._groups: dict[_Key, _Group] = {}
        namespaces = deps.settings.watch_namespaces or ("",)
        self._listers = {namespace: QueueLister(deps, namespace) for namespace in namespaces}
        self._failures: dict[tuple[Api, str], tuple[int, float]] = {}
        """The HTTP status with which listing a kind in a namespace fails, and since when."""
        self.tasks = TaskSet()
        """At most one task per cluster, so that unresponsive nodes delay no other cluster."""

    async def run(self) -> None:
        try:
            await self._keep_polling()
        finally:
            await self.tasks.stop()

    @supervised
    async def _keep_polling(self) -> None:
        while True:
            await self._deps.leadership.wait()
            await self.poll()
            await asyncio.sleep(self._deps.settings.sample_s)

    async def poll(self) -> None:
        """List the resources, and start a reconcile for each cluster that needs one."""
        busy = {task.get_name() for task in self.tasks}  # their writes may be newer than the lists
        by_cluster: dict[_Key, list[Item]] = {key: [] for key in self._clusters}
        for api in (QUEUES, USERS):
            for namespace in self._listers:
                for item in await self._list(api, namespace):
                    by_cluster.setdefault(item.cluster, []).append(item)
        self._groups = {key: group for key, group in self._groups.items() if key in by_cluster}
        for key, items in by_cluster.items():
            if str(key) not in busy:
                items.sort(key=lambda item: item.meta["creationTimestamp"])
                self.tasks.spawn(self._reconcile_if_due(key, items), str(key))

    async def _list(self, api: Api, namespace: str) -> list[Item]:
        try:
            if api == QUEUES:
                items = await self._listers[namespace].list()
            else:
                found = await self._deps.kube.list(api, namespace)
                items = [Item(self._deps, api, obj) for obj in found]
        except ApiError as error:
            if self._failures.get((api, namespace), (None,))[0] != error.status:
                log.warning("cannot list %ss: check their CRD and RBAC: %s", api.kind, error)
                self._failures[api, namespace] = error.status, self._deps.clock()
            return []
        self._failures.pop((api, namespace), None)
        return items

    def _unreadable(self, api: Api, view: ClusterView) -> set[str]:
        """Return the namespaces that may have resources of the cluster that were not listed."""
        gone_after_s: dict[int, float] = {HTTPStatus.NOT_FOUND: CRD_GONE_S}
        if not self._failures.keys() & {(api, ""), (api, view.ref.namespace)}:
            gone_after_s[HTTPStatus.FORBIDDEN] = NAMESPACE_GONE_S
        failed = {
            namespace
            for (kind, namespace), (status, since) in self._failures.items()
            if kind == api and self._deps.clock() < since + gone_after_s.get(status, math.inf)
        }
        admitted = {view.ref.namespace, *(each.name for each in view.auth.namespaces)}
        return admitted if "" in failed else admitted & failed

    async def _reconcile_if_due(self, key: _Key, items: list[Item]) -> None:
        cluster, now = self._clusters.get(key), self._deps.clock()
        view = cluster.view if cluster else None
        group, identity = self._groups.get(key), view and view.tokens
        if group is None or group.identity is not identity:
            group = self._groups[key] = _Group(self._deps, identity)
        inputs = (cluster is None, view, [item.meta["resourceVersion"] for item in items])
        if inputs != group.inputs:
            group.inputs, group.changed_at = inputs, now
        elif now < group.due:
            return
        group.due = now
        try:
            if view is not None:
                await self._reconcile(group, view, items)
            elif items:
                await self._report_unavailable(key, items)
                if cluster is not None:  # it may have become ready since its last reconcile
                    cluster.wake()
        except (ApiError, LeaseNotHeld) as error:
            log.warning("the queues and users of %s/%s: %s", *key, error)
            return
        is_pending = any(item.state.reason in ("Waiting", "Rotating") for item in items)
        is_pending |= group.users.is_revocation_pending or group.queues.awaits_successor
        if not is_pending or now > group.changed_at + FOLLOW_UP_MAX_S:
            group.due = now + self._deps.settings.resync_s

    async def _reconcile(self, group: _Group, view: ClusterView, items: list[Item]) -> None:
        queues, users = ([item for item in items if item.api == api] for api in (QUEUES, USERS))
        group.users.revoke(view, users, self._unreadable(USERS, view))
        await group.queues.reconcile(view, queues, self._unreadable(QUEUES, view))
        # An application that started first would create its queue without the immutable settings.
        new = (each for each in queues if not each.status.get("ownsQueue"))
        held = {each.namespace for each in new if each.state.reason == "Waiting"}
        await group.users.reconcile(view, users, held)

    async def _report_unavailable(self, key: _Key, items: list[Item]) -> None:
        """Report on the resources of a cluster that this operator cannot change now."""
        (namespace, name), kube = key, self._deps.kube
        cause = "is new, paused or invalid, or another operator manages it"
        is_gone = is_forming = False
        if namespace in (self._deps.settings.watch_namespaces or (namespace,)):
            found = await kube.list(CLUSTERS, namespace, name=name)
            is_gone = all(each["metadata"].get("deletionTimestamp") for each in found)
            is_forming = not all(ever_ready(parse_resource(each)) for each in found)
        else:
            cause = "is in a namespace that this operator does not watch"
        for item in items:
            async with item.reporting():
                if item.api == QUEUES and (is_gone or item.field("reclaim") != "Delete"):
                    await set_finalizer(kube, item, present=False)
                is_new = item.status.get("observedGeneration") != item.meta["generation"]
                if is_gone:
                    message = f"there is no DSSCluster {name} in {namespace}: {_NO_CLUSTER_ADVICE}"
                    item.state = State("NoCluster", message)
                # A cluster that was created again may have lost what the resource declared.
                elif is_new or (
                    key in self._clusters and (is_forming or item.state.reason == "NoCluster")
                ):
                    advice = RETAIN_ADVICE if item.is_deleting and item.api == QUEUES else ""
                    item.state = State("Waiting", f"the DSSCluster {name} {cause}{advice}")
