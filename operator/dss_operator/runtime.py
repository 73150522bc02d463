"""Assembles the operator process: API client, leader election, metrics and background tasks.

There is one task per DSSCluster, one for all DSSBackups, and one for all DSSQueues and DSSUsers.
This module does not depend on kopf.
"""

import asyncio
import hashlib
import logging
import secrets
import time
from typing import Final

from prometheus_client import start_http_server

from dss.base.tasks import TaskSet
from dss_operator.backup.controller import BackupController
from dss_operator.clients.kube import Kube, Transport
from dss_operator.clients.lease import Leadership
from dss_operator.clients.node_client import HttpNodeClient, NodeClient
from dss_operator.cluster import ClusterReconciler, Deps
from dss_operator.metrics import Metrics
from dss_operator.observe.observe import Observer
from dss_operator.plan.crd_protection import protect_crd
from dss_operator.resources.controller import ResourceController
from dss_operator.resources.users import admit_existing_users
from dss_operator.settings import Settings
from dss_operator.state import FIELD_MANAGER

log = logging.getLogger(__name__)

CRD_POLL_INTERVAL_S: Final = 2.0
"""The interval between checks for the CRD, while it is not installed yet."""
SECRET_BYTES: Final = 32
"""The random bytes in each generated secret, which give 43 characters of base64url."""


def lease_name(namespaces: tuple[str, ...]) -> str:
    """Return the name of the leader election Lease for an operator that watches `namespaces`.

    A list of several namespaces is hashed, to keep the name short.
    """
    if len(namespaces) > 1:
        scope = hashlib.sha256(",".join(namespaces).encode()).hexdigest()[:12]
        return f"{FIELD_MANAGER}.{scope}"
    return ".".join((FIELD_MANAGER, *namespaces))


class Runtime:
    """Owns the operator's shared resources and tasks. Start it once, and close it once."""

    def __init__(
        self, settings: Settings, transport: Transport, nodes: NodeClient | None = None
    ) -> None:
        self.settings = settings
        self.metrics = Metrics()
        self.kube = Kube(
            transport,
            lease_remaining_s=lambda: self.leadership.remaining_s,
            on_call=self.metrics.on_call,
            exit_at_call=settings.exit_at_call,
        )
        self.leadership = Leadership(
            self.kube,
            namespace=settings.pod_namespace,
            name=lease_name(settings.watch_namespaces),
            identity=settings.pod_id,
            lease_s=settings.lease_s,
            clock=time.monotonic,
            on_standby=self._on_standby,
        )
        self._own_nodes = HttpNodeClient() if nodes is None else None
        self._deps = Deps(
            kube=self.kube,
            observer=Observer(self.kube, time.monotonic),
            nodes=nodes or self._own_nodes or HttpNodeClient(),
            leadership=self.leadership,
            metrics=self.metrics,
            settings=settings,
            reconcile_slots=asyncio.Semaphore(settings.parallel),
            clock=time.monotonic,
            wall=time.time,
            new_secret=lambda: secrets.token_urlsafe(SECRET_BYTES),
            admit_users=admit_existing_users,
        )
        self._clusters: dict[tuple[str, str], ClusterReconciler] = {}
        self._tasks = TaskSet()

    def _on_standby(self) -> None:
        self.metrics.forget_all()
        for cluster in self._clusters.values():
            cluster.forget_users()

    async def wait_for_crd(self) -> None:
        """Wait until the API server serves DSSClusters.

        kopf discovers resources only once, and the CRD may be installed after the operator.
        """
        logged = False
        while True:
            try:
                if await self.kube.crd_installed():
                    return
                problem = "the CRD dssclusters.dss.io is not installed"
            except Exception as error:  # such as an ApiError, or a malformed discovery document
                problem = str(error)
            if not logged:
                log.warning("waiting: %s", problem)
            logged = True
            await asyncio.sleep(CRD_POLL_INTERVAL_S)

    def start(self) -> None:
        if self.settings.metrics_port:
            host = self.settings.bind_host.strip("[]")
            start_http_server(self.settings.metrics_port, host, registry=self.metrics.registry)
        self.metrics.holder.set_function(lambda: float(self.leadership.held))
        self._tasks.spawn(self.leadership.run(), "lease")
        self._tasks.spawn(BackupController(self._deps).run(), "backups")
        self._tasks.spawn(ResourceController(self._deps, self._clusters).run(), "resources")
        if not self.settings.watch_namespaces:
            self._tasks.spawn(protect_crd(self.kube, self.leadership), "keep")

    def changed(
        self, namespace: str, name: str, fingerprint: object, *, deleted: bool = False
    ) -> None:
        """Handle a DSSCluster watch event by waking the cluster's reconciler.

        `fingerprint` holds the resource's UID, generation, annotations and deletion state. If it is
        the same as in the previous event, as after a status write, the event is ignored.
        """
        cluster = self._clusters.get((namespace, name))
        if cluster is not None and cluster.fingerprint == fingerprint:
            return
        self.wake(namespace, name)
        cluster = self._clusters[namespace, name]
        cluster.fingerprint, cluster.deleted = fingerprint, deleted

    def wake(self, namespace: str, name: str, *, known_only: bool = False) -> None:
        """Request a reconcile of a cluster, and start the cluster's reconcile task if it has none.

        Args:
            known_only: ignore a cluster that has no task. Used for StatefulSet watch events.
        """
        key = (namespace, name)
        cluster = self._clusters.get(key)
        if cluster is None:
            if known_only:
                return
            cluster = self._clusters[key] = ClusterReconciler(self._deps, namespace, name)
            self._tasks.spawn(self._run(key, cluster), f"{namespace}/{name}")
        cluster.wake()

    async def _run(self, key: tuple[str, str], cluster: ClusterReconciler) -> None:
        self.metrics.clusters.inc()
        try:
            await cluster.run()
        finally:
            self.metrics.clusters.dec()
            if self._clusters.get(key) is cluster:
                del self._clusters[key]

    async def close(self) -> None:
        """Cancel all tasks, release the leader election Lease, and close the connections."""
        await self._tasks.stop()
        if self._own_nodes is not None:
            await self._own_nodes.close()
        await self.kube.close()
