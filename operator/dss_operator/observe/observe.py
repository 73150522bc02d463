"""Reads a cluster's observed state from the API server.

Objects are listed by label, and Secrets are read by name. There is no cache: each reconcile gets
the results of LIST calls that started after it asked for them. It therefore never acts on state
that went stale during an outage. Concurrent reconciles of clusters in the same namespace share LIST
calls.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from http import HTTPStatus
from typing import Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.deploy.crd import cluster_of_resource
from dss.deploy.kube import MANAGED_KINDS, OPTIONAL_KINDS, secret_names
from dss.deploy.kube.names import tls_mode_of
from dss.deploy.kube.override_checks import cluster_template_problems
from dss.deploy.kube.tls import bundle_name, tls_secret_names
from dss_operator.clients.kube import CLUSTERS, PODS, PVCS, SECRETS, Api, ApiError, Kube
from dss_operator.state import CLUSTER_LABEL, Object, Observed, Resource, key_of, retained_by, unix

BATCH_CLUSTERS_MAX: Final = 25
"""The most clusters in one LIST. This bounds the response size and the selector's length."""
CONCURRENT_LISTS_MAX: Final = 4
"""The most concurrent LISTs per namespace, to stay within API Priority and Fairness limits."""

MISSING_KIND_RETRY_S: Final = 600.0
"""How long to wait before trying again to list an optional kind, such as ServiceMonitor."""

MANAGED: Final[Mapping[str, Api]] = {names[1]: Api(*names) for names in MANAGED_KINDS}
"""The Kubernetes kinds that the operator lists. Secrets are read by name, as RBAC requires."""
OPTIONAL: Final[Mapping[str, Api]] = {names[1]: Api(*names) for names in OPTIONAL_KINDS}
"""The kinds defined by third-party CRDs, which may not be installed."""


def api_of(kind: str) -> Api:
    return {"Secret": SECRETS, PVCS.kind: PVCS, **MANAGED, **OPTIONAL}[kind]


async def read_resource(
    kube: Kube, namespace: str, name: str, *, allow_overrides: bool
) -> Resource | None:
    """Read and parse a DSSCluster. Return None if it does not exist."""
    obj = await kube.get(CLUSTERS, namespace, name)
    return None if obj is None else parse_resource(obj, allow_overrides=allow_overrides)


def parse_resource(obj: Object, *, allow_overrides: bool = True) -> Resource:
    meta = obj["metadata"]
    spec, spec_error, created = None, "", meta.get("creationTimestamp")
    try:
        spec = cluster_of_resource(obj)
        spec_error = "; ".join(cluster_template_problems(spec, allow_overrides=allow_overrides)[:5])
    except ConfigProblem as problem:
        spec_error = str(problem)
    return Resource(
        name=meta["name"],
        namespace=meta["namespace"],
        uid=meta["uid"],
        generation=meta.get("generation", 0),
        resource_version=meta.get("resourceVersion", ""),
        annotations=meta.get("annotations") or {},
        spec=spec,
        image=(obj.get("spec") or {}).get("image") or "",
        status=obj.get("status") or {},
        spec_error=spec_error,
        deleting=bool(meta.get("deletionTimestamp")),
        created=unix(created) if created else 0.0,
    )


def _belongs(secret: Object, cluster: str) -> bool:
    """Return True if a Secret is labelled with `cluster`, or is owned or retained by it.

    One sign is enough, because overlooking a Secret is harmful: the operator would treat it as
    missing, and could overwrite it with newly generated values.
    """
    meta = secret["metadata"]
    owners = meta.get("ownerReferences") or []
    by_owner = any((o["kind"], o["name"]) == (CLUSTERS.kind, cluster) for o in owners)
    return by_owner or cluster in (
        retained_by(secret),
        (meta.get("labels") or {}).get(CLUSTER_LABEL),
    )


def uses_tls(objects: Iterable[Object]) -> bool:
    """Return True if any pod or StatefulSet among `objects` has TLS."""
    pods = (obj["spec"]["template"] if obj["kind"] == "StatefulSet" else obj for obj in objects)
    return any(tls_mode_of(pod) != "off" for pod in pods)


class ListResult(msgspec.Struct, frozen=True):
    """The Kubernetes objects that were listed for a batch of clusters in one namespace."""

    by_cluster: dict[str, list[Object]]
    missing_kinds: frozenset[str]


class Observer:
    """Reads clusters' live Kubernetes objects, and batches concurrent reads into shared LISTs."""

    def __init__(self, kube: Kube, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._clock = clock
        self._missing: dict[tuple[str, str], float] = {}
        """Maps (namespace, kind) to the time at which listing that optional kind failed.

        The key includes the namespace because RBAC permissions can differ between namespaces.
        """
        self._pending: dict[str, dict[str, asyncio.Future[ListResult]]] = {}
        self._readers: dict[str, asyncio.Task[None]] = {}

    async def observe(self, namespace: str, name: str, *, tls: bool = False) -> Observed:
        """Read all live Kubernetes objects of one cluster. May raise ApiError.

        The result is never stale: it comes from API requests that start after this call.

        Args:
            tls: False if the spec disables TLS. The TLS Secrets are then read only if the other
                objects show that the cluster has had TLS.
        """
        lists = await self._request(namespace, name)
        owned = {}
        pods, pvcs = {}, {}
        for obj in lists.by_cluster.get(name, ()):
            if obj["kind"] == PODS.kind:
                pods[obj["metadata"]["name"]] = obj
            elif obj["kind"] == PVCS.kind:
                pvcs[obj["metadata"]["name"]] = obj
            else:
                owned[key_of(obj)] = obj
        names = secret_names(name)
        if (
            tls
            or ("ConfigMap", bundle_name(name)) in owned
            or uses_tls(lists.by_cluster.get(name, ()))
        ):
            names += tls_secret_names(name)
        for secret in await self._secrets(namespace, names):
            if _belongs(secret, name):
                owned[key_of(secret)] = secret
        return Observed(owned=owned, pods=pods, pvcs=pvcs, missing_kinds=lists.missing_kinds)

    async def _secrets(self, namespace: str, names: Iterable[str]) -> list[Object]:
        found = []
        for name in names:
            secret = await self._kube.get(SECRETS, namespace, name)
            if secret is not None:
                found.append({"apiVersion": "v1", "kind": "Secret", **secret})
        return found

    async def _request(self, namespace: str, name: str) -> ListResult:
        pending = self._pending.setdefault(namespace, {})
        if name not in pending:
            pending[name] = asyncio.get_running_loop().create_future()
        future = pending[name]
        if namespace not in self._readers:
            self._readers[namespace] = asyncio.create_task(self._read(namespace))
        return await asyncio.shield(future)

    async def _read(self, namespace: str) -> None:
        """Serve the pending `observe` calls for `namespace`, sharing LIST calls among clusters."""
        try:
            while pending := self._pending.get(namespace):
                batch = {name: pending.pop(name) for name in list(pending)[:BATCH_CLUSTERS_MAX]}
                try:
                    lists = await self._list_all(namespace, sorted(batch))
                except BaseException as error:
                    for future in batch.values():
                        if not future.done():
                            future.set_exception(error)
                            future.exception()  # mark it retrieved: the caller may be cancelled
                    if not isinstance(error, Exception):
                        raise
                    continue
                for future in batch.values():
                    if not future.done():
                        future.set_result(lists)
        finally:
            self._pending.pop(namespace, None)
            self._readers.pop(namespace, None)

    async def _list_all(self, namespace: str, names: list[str]) -> ListResult:
        labels = f"{CLUSTER_LABEL} in ({','.join(names)})"
        if len(names) == 1:
            labels = f"{CLUSTER_LABEL}={names[0]}"
        slots = asyncio.Semaphore(CONCURRENT_LISTS_MAX)
        oldest = self._clock() - MISSING_KIND_RETRY_S
        self._missing = {key: at for key, at in self._missing.items() if at > oldest}

        async def list_kind(api: Api) -> list[Object]:
            async with slots:
                return await self._kube.list(api, namespace, labels=labels)

        async def list_optional(api: Api) -> list[Object]:
            if (namespace, api.kind) in self._missing:
                return []
            try:
                return await list_kind(api)
            except ApiError as error:
                if error.status not in (HTTPStatus.NOT_FOUND, HTTPStatus.FORBIDDEN):
                    raise
                self._missing[namespace, api.kind] = self._clock()
                return []

        pages = await asyncio.gather(
            *(list_kind(api) for api in (*MANAGED.values(), PODS, PVCS)),
            *(list_optional(api) for api in OPTIONAL.values()),
        )
        by_cluster: dict[str, list[Object]] = {}
        for page in pages:
            for obj in page:
                owner = obj["metadata"]["labels"][CLUSTER_LABEL]
                obj["metadata"].pop("managedFields", None)  # large and unused
                by_cluster.setdefault(owner, []).append(obj)
        missing = frozenset(kind for where, kind in self._missing if where == namespace)
        return ListResult(by_cluster, missing)
