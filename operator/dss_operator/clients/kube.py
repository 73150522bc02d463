"""A thin Kubernetes API client over `kubernetes.aio`, with retries. Objects are plain dicts.

Every API call goes through `Kube.request`, which counts the call, and rejects writes once the
leader election Lease is lost. Crash tests can also make that method exit the process at a chosen
call. Only kopf's two watches use a separate connection.
"""

import asyncio
import json
import os
import random
from collections.abc import Callable, Mapping
from http import HTTPStatus
from http.client import responses
from typing import Any, Final, Protocol
from urllib.parse import quote, urlencode

import aiohttp
import msgspec

from dss.base.backoff import Backoff
from dss_operator.state import FIELD_MANAGER, GROUP, PLURAL, VERSION, Object

REQUEST_TIMEOUT_S: Final = 15.0
"""The timeout of one attempt at a Kubernetes API call.

The API server allows writes more time, but retrying is better than blocking a reconcile for a
minute.
"""
RETRIES_MAX: Final = 3
"""Retries per API call. After the last one, the reconcile fails and is retried with backoff."""
RETRY_AFTER_S_MAX: Final = 5.0
RETRY_BACKOFF: Final = Backoff(0.2, RETRY_AFTER_S_MAX)
LIST_LIMIT: Final = 500
"""The page size of a LIST, which bounds the memory that one response needs."""
LIST_PAGES_MAX: Final = 50
"""The most pages of one LIST, so that a server that always promises more cannot hold the caller."""
REPLAY_S: Final = 2
"""How long a watch for past events lasts. The API server sends them at once."""
APPLY: Final = "application/apply-patch+yaml"
MERGE: Final = "application/merge-patch+json"
EXIT_KILLED: Final = 137


class Api(msgspec.Struct, frozen=True):
    """A kind of Kubernetes object, with the names needed to build its URL paths."""

    api_version: str
    kind: str
    plural: str

    def path(self, namespace: str, name: str = "", subresource: str = "") -> str:
        root = "/api" if "/" not in self.api_version else "/apis"
        parts = [root, self.api_version]
        if namespace:
            parts += ["namespaces", quote(namespace, safe="")]
        parts.append(self.plural)
        if name:
            parts.append(quote(name, safe=""))
        if subresource:
            parts.append(subresource)
        return "/".join(parts)


CLUSTERS: Final = Api(f"{GROUP}/{VERSION}", "DSSCluster", PLURAL)
PODS: Final = Api("v1", "Pod", "pods")
PVCS: Final = Api("v1", "PersistentVolumeClaim", "persistentvolumeclaims")
PERSISTENT_VOLUMES: Final = Api("v1", "PersistentVolume", "persistentvolumes")
NODES: Final = Api("v1", "Node", "nodes")
REVISIONS: Final = Api("apps/v1", "ControllerRevision", "controllerrevisions")
SECRETS: Final = Api("v1", "Secret", "secrets")
EVENTS: Final = Api("v1", "Event", "events")
LEASES: Final = Api("coordination.k8s.io/v1", "Lease", "leases")


class ApiError(Exception):
    """A failed API call. `status` is the HTTP status, or 0 without a usable response."""

    def __init__(self, status: int, reason: str, message: str, body: Object | None = None) -> None:
        super().__init__(f"{status} {reason}: {message}" if status else message)
        self.status = status
        self.reason = reason
        self.message = message
        self.body = body or {}

    @property
    def causes(self) -> list[dict[str, Any]]:
        details = self.body.get("details") or {}
        causes: list[dict[str, Any]] = details.get("causes") or []
        return causes

    @property
    def namespace_terminating(self) -> bool:
        """True if the call failed because the namespace is being deleted."""
        return any(cause.get("reason") == "NamespaceTerminating" for cause in self.causes)

    @property
    def transient(self) -> bool:
        return self.status == 0 or self.status == HTTPStatus.TOO_MANY_REQUESTS or self.status >= 500


class LeaseNotHeld(Exception):
    """A write was blocked because this process may no longer hold the leader election Lease."""


class Response(msgspec.Struct, frozen=True):
    status: int
    headers: Mapping[str, str]
    body: bytes


class Transport(Protocol):
    async def send(
        self, method: str, path: str, headers: dict[str, str], body: Object | None, timeout_s: float
    ) -> Response: ...

    async def close(self) -> None: ...


class ClientTransport:
    """A `Transport` that uses the connection pool, TLS and token refresh of `kubernetes.aio`."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def send(
        self, method: str, path: str, headers: dict[str, str], body: Object | None, timeout_s: float
    ) -> Response:
        await self._client.update_params_for_auth(headers, [], ["BearerToken"], path, method, body)
        url = self._client.configuration.host + path
        timeout = aiohttp.ClientTimeout(total=timeout_s)
        response = await self._client.rest_client.request(
            method, url, headers=headers, body=body, _request_timeout=timeout
        )
        data = await response.read()
        return Response(response.status, dict(response.headers), data)

    async def close(self) -> None:
        await self._client.close()


async def connect() -> ClientTransport:
    """Create a transport from the pod's ServiceAccount token, or else from $KUBECONFIG."""
    from kubernetes.aio import config
    from kubernetes.aio.client import ApiClient, Configuration

    configuration = Configuration()
    if os.environ.get("KUBERNETES_SERVICE_HOST") and not os.environ.get("KUBECONFIG"):
        config.load_incluster_config(configuration)  # type: ignore[no-untyped-call]
    else:
        await config.load_kube_config(  # type: ignore[no-untyped-call]
            config_file=os.environ.get("KUBECONFIG"), client_configuration=configuration
        )
    configuration.connection_pool_maxsize = 8
    configuration.disable_strict_ssl_verification = True  # see `handlers._Connection`
    return ClientTransport(ApiClient(configuration))


class Kube:
    """The Kubernetes API client, limited to the verbs that the operator uses.

    Args:
        lease_remaining_s: returns for how many more seconds the leader election Lease is held. That
            time caps the timeout of every write, so that no write outlives the Lease. Writes to the
            Lease itself are exempt.
        on_call: called with (verb, plural, status) after every attempt.
        exit_at_call: makes the process exit at a chosen API call, in crash tests; see
            `Settings.exit_at_call`.
    """

    def __init__(
        self,
        transport: Transport,
        *,
        lease_remaining_s: Callable[[], float] = lambda: float("inf"),
        on_call: Callable[[str, str, int], None] = lambda verb, plural, status: None,
        exit_at_call: int = 0,
        sleep: Callable[[float], Any] = asyncio.sleep,
    ) -> None:
        self.lease_remaining_s = lease_remaining_s
        self.on_call = on_call
        self.calls = 0
        self._transport = transport
        self._exit_at_call = exit_at_call
        self._sleep = sleep

    async def close(self) -> None:
        await self._transport.close()

    # --- reads ---

    async def get(self, api: Api, namespace: str, name: str) -> Object | None:
        """Return the object, or None if it does not exist."""
        try:
            return await self.request("get", api, api.path(namespace, name))
        except ApiError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return None
            raise

    async def list_with_version(
        self,
        api: Api,
        namespace: str,
        *,
        labels: str = "",
        name: str = "",
        fields: str = "",
        convert: Callable[[Object], Object | None] = lambda item: item,
    ) -> tuple[list[Object], str]:
        """Return the items of all pages, with `apiVersion` and `kind`, and the list's version.

        `convert` reduces each item as its page arrives, or drops it by returning None.
        """
        query = {"limit": str(LIST_LIMIT)}
        if labels:
            query["labelSelector"] = labels
        if name or fields:
            query["fieldSelector"] = fields or f"metadata.name={name}"
        items: list[Object] = []
        for _ in range(LIST_PAGES_MAX):
            page = await self.request("list", api, api.path(namespace), query=query)
            for item in page.get("items") or []:
                if kept := convert({"apiVersion": api.api_version, "kind": api.kind, **item}):
                    items.append(kept)
            meta = page.get("metadata") or {}
            if not (token := meta.get("continue")):
                return items, meta.get("resourceVersion", "")
            query["continue"] = token
        raise ApiError(0, "Malformed", f"the list of {api.plural} exceeds {LIST_PAGES_MAX} pages")

    async def list(self, api: Api, namespace: str, **options: Any) -> list[Object]:
        """Return only the items of `list_with_version`."""
        return (await self.list_with_version(api, namespace, **options))[0]

    async def deleted_since(self, api: Api, namespace: str, version: str) -> dict[str, Object]:
        """Return the final state of each object that was deleted after a list, by UID.

        The result is empty if the API server no longer has the events since that `version`.
        """
        query = {"watch": "true", "resourceVersion": version, "timeoutSeconds": str(REPLAY_S)}
        events = (await self.request("watch", api, api.path(namespace), query=query))["items"]
        deleted = (event["object"] for event in events if event.get("type") == "DELETED")
        return {obj["metadata"]["uid"]: obj for obj in deleted}

    async def crd_installed(self) -> bool:
        """Return True if the DSSCluster CRD is installed and visible in API discovery.

        This also checks the API server's list of API groups. kopf discovers resources through that
        list, and a new CRD appears in it only after a short delay.
        """
        groups = await self.request("get", CLUSTERS, "/apis")
        if not any(each.get("name") == GROUP for each in groups.get("groups") or []):
            return False
        group = f"/apis/{CLUSTERS.api_version}"
        try:
            found = await self.request("get", CLUSTERS, group)
        except ApiError as error:
            if error.status == HTTPStatus.NOT_FOUND:
                return False
            raise
        return any(each.get("name") == PLURAL for each in found.get("resources") or [])

    # --- writes ---

    async def apply(self, api: Api, obj: Object, *, force: bool = False) -> Object:
        """Server-side apply an object. Raise ApiError 409 on a conflict with another manager."""
        meta = obj["metadata"]
        query = {"fieldManager": FIELD_MANAGER, "force": "true" if force else "false"}
        path = api.path(meta.get("namespace", ""), meta["name"])
        return await self.request("patch", api, path, query=query, body=obj, content_type=APPLY)

    async def merge(self, api: Api, namespace: str, name: str, patch: Object) -> Object:
        """Send a JSON merge patch. Unlike an apply, it can remove other managers' fields."""
        query = {"fieldManager": FIELD_MANAGER}
        path = api.path(namespace, name)
        return await self.request("patch", api, path, query=query, body=patch, content_type=MERGE)

    async def apply_status(self, obj: Object, api: Api = CLUSTERS) -> Object:
        meta = obj["metadata"]
        path = api.path(meta["namespace"], meta["name"], "status")
        query = {"fieldManager": FIELD_MANAGER, "force": "true"}
        return await self.request("patch", api, path, query=query, body=obj, content_type=APPLY)

    async def delete(
        self,
        api: Api,
        namespace: str,
        name: str,
        *,
        uid: str,
        version: str = "",
        propagation: str = "Background",
        immediate: bool = False,
    ) -> bool:
        """Delete an object. Return False if it is missing or a precondition fails.

        Args:
            uid: a precondition that protects a recreated object of the same name.
            version: if given, delete only if the resourceVersion still matches.
            immediate: skip the grace period, and do not wait for the kubelet.
        """
        body: Object = {
            "apiVersion": "v1",
            "kind": "DeleteOptions",
            "preconditions": {"uid": uid} | ({"resourceVersion": version} if version else {}),
            "propagationPolicy": propagation,
        }
        if immediate:
            body["gracePeriodSeconds"] = 0
        try:
            await self.request("delete", api, api.path(namespace, name), body=body)
        except ApiError as error:
            if error.status in (HTTPStatus.NOT_FOUND, HTTPStatus.CONFLICT):
                return False
            raise
        return True

    async def evict(self, namespace: str, pod: str, uid: str) -> None:
        """Evict a pod, subject to its PodDisruptionBudget.

        The call is never retried: a 429 means that the budget refused, and after a lost response
        the eviction may already have happened.
        """
        body = {
            "apiVersion": "policy/v1",
            "kind": "Eviction",
            "metadata": {"name": pod, "namespace": namespace},
            "deleteOptions": {"preconditions": {"uid": uid}},
        }
        path = PODS.path(namespace, pod, "eviction")
        await self.request("create", PODS, path, body=body, retry=False)

    async def bind(self, namespace: str, pod: str, uid: str, machine: str) -> None:
        """Assign an unscheduled pod to a Node. Raise ApiError 409 if it already has one."""
        body = {
            "apiVersion": "v1",
            "kind": "Binding",
            "metadata": {"name": pod, "namespace": namespace, "uid": uid},
            "target": {"kind": "Node", "name": machine},
        }
        await self.request("create", PODS, PODS.path(namespace, pod, "binding"), body=body)

    async def create(
        self, api: Api, namespace: str, body: Object, *, dry_run: bool = False
    ) -> Object:
        query = {"fieldManager": FIELD_MANAGER} | ({"dryRun": "All"} if dry_run else {})
        return await self.request("create", api, api.path(namespace), query=query, body=body)

    async def replace(self, api: Api, namespace: str, name: str, body: Object) -> Object:
        """Replace an object. Raise ApiError 409 if the resourceVersion in `body` is stale."""
        query = {"fieldManager": FIELD_MANAGER}
        path = api.path(namespace, name)
        return await self.request("update", api, path, query=query, body=body)

    # --- the request path ---

    async def request(
        self,
        verb: str,
        api: Api,
        path: str,
        *,
        query: Mapping[str, str] | None = None,
        body: Object | None = None,
        content_type: str = "application/json",
        retry: bool = True,
    ) -> Object:
        """Make one API call, retrying transient errors with exponential backoff.

        Raises:
            ApiError: the call failed.
            LeaseNotHeld: the call is a write, and this process lacks the leader election Lease.
        """
        method = _METHODS[verb]
        url = f"{path}?{urlencode(query)}" if query else path
        for attempt in range(RETRIES_MAX + 1):
            timeout_s = REQUEST_TIMEOUT_S
            if method != "GET" and api != LEASES:
                timeout_s = min(timeout_s, self.lease_remaining_s())
                if timeout_s <= 0:
                    raise LeaseNotHeld(f"{verb} {path}")
            try:
                return await self._attempt(verb, api, method, url, body, content_type, timeout_s)
            except ApiError as error:
                if not retry or not error.transient or attempt == RETRIES_MAX:
                    raise
                wait_s = RETRY_BACKOFF.delay_s(attempt) * random.uniform(0.75, 1.25)  # noqa: S311
                retry_after_s = float(error.body.get("retry_after_s", 0))
                await self._sleep(min(max(wait_s, retry_after_s), RETRY_AFTER_S_MAX))
        raise AssertionError("unreachable: the last attempt returns or raises")

    async def _attempt(
        self,
        verb: str,
        api: Api,
        method: str,
        url: str,
        body: Object | None,
        content_type: str,
        timeout_s: float,
    ) -> Object:
        self.calls += 1
        number = self.calls
        self._maybe_exit(2 * number - 1)
        headers = {"Accept": "application/json", "Content-Type": content_type}
        try:
            async with asyncio.timeout(timeout_s):  # a token refresh can hang too
                response = await self._transport.send(method, url, headers, body, timeout_s)
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            self.on_call(verb, api.plural, 0)
            text = str(error) or type(error).__name__
            raise ApiError(0, "Unreachable", f"{method} {url}: {text}") from error
        self._maybe_exit(2 * number)
        self.on_call(verb, api.plural, response.status)
        return _parsed(verb, url, response)

    def _maybe_exit(self, point: int) -> None:
        if point == self._exit_at_call:
            os._exit(EXIT_KILLED)


_METHODS: Final = {
    "get": "GET",
    "list": "GET",
    "watch": "GET",
    "create": "POST",
    "update": "PUT",
    "patch": "PATCH",
    "delete": "DELETE",
}


def _parsed(verb: str, url: str, response: Response) -> Object:
    """Return the body of a successful response, or raise ApiError.

    A success status with a foreign body, such as a proxy's login page, is an error too. If it
    counted as an empty list, the operator would conclude that objects or machines are gone.
    """
    call = f"{_METHODS[verb]} {url.partition('?')[0]}"
    try:
        if verb == "watch" and response.status < 400:
            return {"items": list(map(json.loads, response.body.splitlines()))}
        body = json.loads(response.body) if response.body else {}
    except ValueError, RecursionError:
        body = {}
    if not isinstance(body, dict):
        body = {}
    if response.status < 400:
        if body.keys() & ({"items"} if verb == "list" else {"kind", "metadata"}):
            return body
        problem = f"the response ({response.status}) is not from Kubernetes: check any proxy"
        raise ApiError(0, "Malformed", f"{call}: {problem}")
    seconds = response.headers.get("Retry-After", "")
    body["retry_after_s"] = float(seconds) if seconds.isdecimal() else 0.0
    reason = str(body.get("reason") or responses.get(response.status, "Error"))
    message = str(body.get("message") or response.body[:200].decode(errors="replace").strip())
    raise ApiError(response.status, reason, f"{call}: {message}", body)
