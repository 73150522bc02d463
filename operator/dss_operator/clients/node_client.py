"""The operator's HTTP client for DSS nodes, which it calls at their pod IP addresses."""

import asyncio
import hashlib
import json
import ssl
from collections.abc import Collection, Mapping
from http import HTTPStatus
from typing import Any, Final, NamedTuple, Protocol

import aiohttp
import msgspec

from dss.base.trust import bundle_context, describe_tls_error
from dss.deploy.model import HTTP_PORT
from dss.server.common.store_status import PairStatus
from dss_operator.state import Object

REQUEST_TIMEOUT_S: Final = 2.0
"""The timeout of an ordinary request. A healthy node responds in milliseconds."""
CHANGE_TIMEOUT_S: Final = 25.0
"""The timeout of a request to add or remove a member.

It is longer than the time for which a lock node itself keeps retrying the change.
"""
RESPONSE_BYTES_MAX: Final = 4 * 1024 * 1024


class MemberStatus(msgspec.Struct, frozen=True, kw_only=True):
    """The result of polling one member: its Raft status in `body`, or the `reason` for failure."""

    member: str
    pod: str
    pod_uid: str
    at_ms: int
    body: dict[str, Any] | None = None
    reason: str = ""
    cause: str = ""
    """The node's problem, if it gave one for the failure."""
    pair: PairStatus | None = None
    """A cache node's view of the managed Redis pair."""

    @property
    def is_silent(self) -> bool:
        """True if the poll got no response at all, not even an HTTP or TLS error."""
        return self.reason.startswith("does not answer")


class Trust(NamedTuple):
    """Which of a cluster's pods speak TLS, and how to verify them."""

    bundle: str
    """The cluster's CAs, as PEM."""
    names: Mapping[str, str]
    """The name in each such pod's certificate, by IP address. Other pods get plaintext."""


class NodeClient(Protocol):
    """The interface for calling DSS nodes. Tests substitute a fake."""

    def for_cluster(self) -> NodeClient:
        """Return a client that shares this one's connections, but has its own `Trust`."""

    def use_trust(self, trust: Trust) -> None: ...

    async def fingerprint(self, host: str, port: int) -> str:
        """Return the SHA-256 fingerprint of the certificate that a TLS server presents."""

    async def get(self, host: str, path: str, token: str) -> dict[str, Any]: ...

    async def read(self, host: str, path: str, token: str) -> bytes:
        """Send a GET request, and return the response body without parsing it as JSON."""

    async def post(self, host: str, path: str, token: str, body: dict[str, Any]) -> None: ...

    async def change(
        self, method: str, host: str, path: str, token: str, body: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        """Send a request, such as a membership change, that may take up to `CHANGE_TIMEOUT_S`."""


class NodeError(Exception):
    """A node did not respond, or returned an error. `detail` is the node's own explanation."""

    def __init__(self, text: str, detail: str = "", *, status: int = 0, cause: str = "") -> None:
        super().__init__(text)
        self.detail = detail
        self.cause = cause
        self.status = status
        self.no_route = status == HTTPStatus.NOT_FOUND
        """True if the node responded with 404."""


class HttpNodeClient:
    """A `NodeClient` that uses one shared aiohttp session."""

    def __init__(self, parent: HttpNodeClient | None = None) -> None:
        self._root = parent or self
        self._session: aiohttp.ClientSession | None = None
        self._trust = Trust("", {})
        self._context: ssl.SSLContext | None = None

    def for_cluster(self) -> HttpNodeClient:
        return HttpNodeClient(self._root)

    def use_trust(self, trust: Trust) -> None:
        if trust.bundle != self._trust.bundle:
            self._context = None
        self._trust = trust

    async def fingerprint(self, host: str, port: int) -> str:
        try:
            async with asyncio.timeout(REQUEST_TIMEOUT_S):
                _, writer = await asyncio.open_connection(host, port, **self._tls_options(host))
        except OSError as error:
            raise _no_response(error) from error
        certificate = writer.get_extra_info("ssl_object").getpeercert(binary_form=True)
        writer.close()
        return hashlib.sha256(certificate).hexdigest()

    async def get(self, host: str, path: str, token: str) -> dict[str, Any]:
        return _json_object(await self.read(host, path, token))

    async def read(self, host: str, path: str, token: str) -> bytes:
        return await self._send("GET", host, path, token, None)

    async def post(self, host: str, path: str, token: str, body: dict[str, Any]) -> None:
        _json_object(await self._send("POST", host, path, token, body))

    async def change(
        self, method: str, host: str, path: str, token: str, body: dict[str, Any] | None = None
    ) -> dict[str, Any]:
        data = await self._send(method, host, path, token, body, CHANGE_TIMEOUT_S)
        return _json_object(data) if data else {}

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    def _tls_options(self, host: str) -> dict[str, Any]:
        """Return the options that verify the pod at `host`, or none if it does not speak TLS."""
        if host not in self._trust.names:
            return {}
        if self._context is None:
            self._context = bundle_context(self._trust.bundle)
        return {"ssl": self._context, "server_hostname": self._trust.names[host]}

    async def _send(
        self,
        method: str,
        host: str,
        path: str,
        token: str,
        body: dict[str, Any] | None,
        timeout_s: float = REQUEST_TIMEOUT_S,
    ) -> bytes:
        if self._root._session is None:
            self._root._session = aiohttp.ClientSession()
        tls = self._tls_options(host)
        shown = f"[{host}]" if ":" in host else host
        url = f"{'https' if tls else 'http'}://{shown}:{HTTP_PORT}{path}"
        headers = {"Authorization": f"Bearer {token}"} if token else {}
        timeout = aiohttp.ClientTimeout(total=timeout_s)
        try:
            async with self._root._session.request(
                method, url, headers=headers, json=body, timeout=timeout, **tls
            ) as response:
                data = b""
                async for chunk in response.content.iter_any():
                    data += chunk
                    if len(data) > RESPONSE_BYTES_MAX:
                        raise NodeError(f"answered more than {RESPONSE_BYTES_MAX} bytes")
                status = response.status
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise _no_response(error) from error
        if status >= HTTPStatus.BAD_REQUEST:
            problem = _parsed(data) or {}
            text = f"answered {status} {problem.get('code') or ''}".rstrip()
            detail = str(problem.get("detail") or "")
            cause = str(problem.get("cause") or "")
            raise NodeError(text, detail, status=status, cause=cause)
        return data


def _no_response(error: Exception) -> NodeError:
    if isinstance(cause := error.__cause__ or error, ssl.SSLError):
        return NodeError(f"cannot be reached: {describe_tls_error(cause, 'ca.crt')}")
    return NodeError(f"does not answer ({type(error).__name__})")


def _parsed(data: bytes) -> dict[str, Any] | None:
    try:
        parsed = json.loads(data)
    except ValueError:
        return None
    return parsed if isinstance(parsed, dict) else None


def _json_object(data: bytes) -> dict[str, Any]:
    parsed = _parsed(data)
    if parsed is None:
        raise NodeError("answered something that is not a JSON object")
    return parsed


def member_of(pod: Object) -> tuple[str, str]:
    """Return the role and member ID of a node's pod, or two empty strings for any other pod."""
    labels = pod["metadata"].get("labels") or {}
    role = labels.get("app.kubernetes.io/component", "")
    ordinal = pod["metadata"]["name"].rpartition("-")[2]
    if role not in ("lock", "queue", "cache") or not ordinal.isdigit():
        return "", ""
    return role, f"{role}-{ordinal}"


async def all_accept(nodes: NodeClient, hosts: Collection[str], token: str) -> bool:
    """Return True if there are `hosts`, and each of them accepts `token`."""
    try:
        await asyncio.gather(*(nodes.get(host, "/v1/cluster", token) for host in hosts))
    except NodeError:
        return False
    return bool(hosts)


async def fetch_statuses(
    nodes: NodeClient, pods: Mapping[str, Object], members: list[str], token: str, at_ms: int
) -> list[MemberStatus]:
    """Fetch the Raft status of all members concurrently.

    Args:
        pods: each member's pod. A member without a pod is reported as not responding.
    """

    async def fetch(member: str) -> MemberStatus:
        pod = pods.get(member)
        if pod is None:
            return MemberStatus(member=member, pod="", pod_uid="", at_ms=at_ms, reason="has no pod")
        name, uid = pod["metadata"]["name"], pod["metadata"]["uid"]
        address = (pod.get("status") or {}).get("podIP") or ""
        if not address:
            reason = "its pod has no address yet"
            return MemberStatus(member=member, pod=name, pod_uid=uid, at_ms=at_ms, reason=reason)
        try:
            body = await nodes.get(address, "/v1/raft/status", token)
        except NodeError as error:
            return MemberStatus(
                member=member,
                pod=name,
                pod_uid=uid,
                at_ms=at_ms,
                reason=str(error),
                cause=error.cause,
            )
        return MemberStatus(member=member, pod=name, pod_uid=uid, at_ms=at_ms, body=body)

    return list(await asyncio.gather(*(fetch(member) for member in members)))
