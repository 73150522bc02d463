"""A small blocking HTTP client that finds a node of the required role (lock, queue or cache).

An endpoint can be a node of any role, or an ingress. The client tries the endpoints in order, and
skips those that are unreachable or respond with 421 `wrong_role`. If no endpoint has the role, the
client discovers more nodes through `GET /v1/cluster`.

A write is retried on another endpoint only if the previous endpoint cannot have executed it. The
module avoids aiohttp, which takes longer to import than most commands take to run.
"""

import contextlib
import http.client
import json
import re
import ssl
import sys
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any
from urllib.parse import quote, urlencode, urlsplit

import msgspec

from dss.base import error_text
from dss.base.bearer import authorization, require_single_line
from dss.base.errors import EXIT_FAILED, EXIT_TRY_AGAIN, EXIT_UNREACHABLE, EXIT_USAGE
from dss.base.installation import INSTALLATION_HEADER, WrongInstallation
from dss.base.redaction import redact, redact_url
from dss.base.trust import (
    bundle_context,
    client_context,
    describe_tls_error,
    is_expired_certificate,
    system_context,
)
from dss.cli.common import json_bodies
from dss.cli.common.suggestions import program
from dss.client_common.endpoints import rebase_urls

ROLES = ("lock", "queue", "cache")
_DEFAULT_TIMEOUT_S = 10.0
_READ_TIMEOUT_S = 5.0
"""The timeout for a GET, which is short because a GET can safely be retried on the next node.

It must still exceed the time that a node takes to report that it has no quorum.
"""
_PROBE_TIMEOUT_S = 1.0
_TRY_AGAIN_CODES = frozenset({"lock_timeout", "deadlock", "no_quorum", "overloaded"})
_NODE_FAULT_CODES = frozenset({WrongInstallation.code, "home_unavailable"})
_TRY_AGAIN_STATUSES = frozenset({429, 503})


class CliError(Exception):
    """A failed command: a one-line message, an exit code, and an error code for --json."""

    def __init__(self, message: str, exit_code: int = EXIT_FAILED, code: str = "") -> None:
        super().__init__(redact(message))
        self.exit_code = exit_code
        self.code = code


class Problem(CliError):
    """An HTTP error response, with its problem details document (RFC 9457)."""

    def __init__(self, status: int, document: Mapping[str, Any], endpoint: str) -> None:
        self.status = status
        self.document = dict(document)
        code = str(document.get("code") or "")
        message = str(
            document.get("detail") or document.get("title") or f"{endpoint} returned HTTP {status}"
        )
        if status == 404 and (not code or error_text.is_unknown_route(message)):
            code = "unknown_route"  # proxies send no code, and release 0.1.0 sends `not_found`
        if document.get("code"):
            message = error_text.with_upgrade_advice(code, message)
        retryable = code in _TRY_AGAIN_CODES or status in _TRY_AGAIN_STATUSES
        is_usage_error = status in (413, 422)
        exit_code = EXIT_TRY_AGAIN if retryable else EXIT_USAGE if is_usage_error else EXIT_FAILED
        super().__init__(message, exit_code, code)


class Response:
    """A successful HTTP response (2xx or 304). Header names are in lower case."""

    def __init__(self, status: int, headers: Mapping[str, str], body: bytes, endpoint: str) -> None:
        self.status = status
        self.headers = {name.lower(): value for name, value in headers.items()}
        self.body = body
        self.endpoint = endpoint

    def json(self, *, exact: bool = False) -> Any:
        """Decode the body as JSON.

        With `exact`, non-integer numbers stay as raw text, so they print with their original digits
        but cannot be used in arithmetic.
        """
        if not self.body:
            return {}
        try:
            return json_bodies.loads(self.body) if exact else json.loads(self.body)
        except ValueError:
            raise CliError(
                f"{self.endpoint} returned a response that is not JSON. Is it a DSS node? "
                "Check --endpoints"
            ) from None


class HttpClient:
    """Sends HTTP requests to the cluster's nodes.

    It remembers which endpoint serves each node role (lock, queue or cache). It stays with
    the first installation that an endpoint reports, so that no command acts on two of them.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        token: str = "",
        host_header: str = "",
        ca_file: str | None = None,
    ) -> None:
        # urllib would take a login for a part of the host name, and quote it in errors.
        self.endpoints = [re.sub(r"(?<=://)[^/]*@", "", url).rstrip("/") for url in endpoints]
        for endpoint in self.endpoints:
            parts = urlsplit(endpoint)
            if parts.scheme not in ("http", "https") or not parts.hostname:
                raise CliError(
                    f"endpoint {redact_url(endpoint)!r}: expected a URL such as "
                    "http://127.0.0.1:8001",
                    EXIT_USAGE,
                )
        self._only_https = all(urlsplit(url).scheme == "https" for url in self.endpoints)
        extra_headers = authorization(token)
        if host := require_single_line(host_header, "DSS_HOST_HEADER"):
            extra_headers["Host"] = host
        self._headers = {"Accept": "application/json", "User-Agent": "dss-cli"}
        # http.client encodes headers as Latin-1, but the nodes decode them as UTF-8.
        self._headers |= {
            name: text.encode().decode("latin-1") for name, text in extra_headers.items()
        }
        self._endpoint_by_role: dict[str, str] = {}
        self._joined_at = ""
        """The endpoint that has reported the client's installation id."""
        self._was_refused = False
        self._probed: set[str] = set()
        self._unresponsive: set[str] = set()
        """Endpoints that failed to respond. Later requests try them last."""
        self.expired: set[str] = set()
        """Endpoints that have presented an expired certificate."""
        self.foreign: dict[str, str] = {}
        """The installation id of each probed URL that belongs to another installation."""
        # Ignore proxy settings and connect to the nodes directly, as the SDK does.
        self._opener = urllib.request.build_opener(
            urllib.request.ProxyHandler({}),
            _HttpsHandler(client_context(ca_file)),
            _RedirectHandler(),
        )

    def request(
        self,
        role: str,
        method: str,
        path: str,
        body: Any = None,
        *,
        raw: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        wait_ms: int = 0,
    ) -> Response:
        """Send a request to a node of `role`. Use the role `any` for routes that all nodes serve.

        Args:
            body: a value to send as JSON, or None for no body.
            raw: bytes to send unchanged, instead of `body`.
            wait_ms: how long the node may block before it responds. Added to the timeout.

        Raises:
            Problem: a node returned an error.
            CliError: no node of the role responded (exit code 69), or a write's outcome is unknown.
        """
        request_headers = dict(headers or {})
        data = raw
        if body is not None:
            data = msgspec.json.encode(body)
            request_headers.setdefault("Content-Type", "application/json")
        timeout_s = (_READ_TIMEOUT_S if method == "GET" else _DEFAULT_TIMEOUT_S) + wait_ms / 1000
        failures: dict[str, _NoResponse] = {}
        refusal: Problem | None = None
        for endpoint in self._candidates(role, is_write=method != "GET"):
            try:
                response = self._send(endpoint, method, path, data, request_headers, timeout_s)
            except _NoResponse as error:
                self._unresponsive.add(endpoint)
                failures[endpoint] = error
            except Problem as problem:
                if "tag_check" in problem.document:
                    raise
                if "cause" in problem.document or problem.code in _NODE_FAULT_CODES:
                    refusal = problem  # Another node may not have this fault.
                elif problem.code == "wrong_role":
                    self._join_installation(endpoint, problem.document)
                else:
                    raise
            else:
                self._endpoint_by_role[role] = endpoint
                self._unresponsive.discard(endpoint)
                return response
        if refusal is not None:
            raise refusal
        raise CliError(self._unreachable_message(role, failures), EXIT_UNREACHABLE, "unreachable")

    def _candidates(self, role: str, *, is_write: bool) -> Iterator[str]:
        """Yield the URLs to try for a request, with the unresponsive ones last."""
        postponed = []
        for url in self._urls(role):
            is_only = self.endpoints == [url]  # Other nodes can be discovered only through it.
            if not is_only and (url in self._unresponsive or (is_write and self._is_hung(url))):
                postponed.append(url)
            else:
                yield url
        yield from postponed

    def _urls(self, role: str) -> Iterator[str]:
        """Yield the known URLs, and then discover the other nodes of `role`."""
        known = dict.fromkeys(filter(None, (self._endpoint_by_role.get(role), *self.endpoints)))
        yield from known
        if role in ROLES:
            yield from (url for url in dict.fromkeys(self._discover(role)) if url not in known)

    def _is_hung(self, endpoint: str) -> bool:
        """Return True if an endpoint that has not been used yet does not respond to a probe.

        A write to a hung node would have an unknown outcome, so it could not be retried elsewhere.
        """
        if endpoint in self._probed or endpoint in self._endpoint_by_role.values():
            return False
        self._probed.add(endpoint)
        with contextlib.suppress(CliError):
            return self.get_from(endpoint, "/healthz", _PROBE_TIMEOUT_S) is None
        return False

    def get_from(
        self, endpoint: str, path: str, timeout_s: float = _DEFAULT_TIMEOUT_S
    ) -> Response | None:
        """GET `path` from one endpoint, without failover. Return None if it does not respond.

        Raises:
            Problem: the node returned an error.
        """
        try:
            return self._send(endpoint, "GET", path, None, {}, timeout_s)
        except _NoResponse:
            self._unresponsive.add(endpoint)
            return None

    def post_to(self, endpoint: str, path: str, body: Any) -> Response | None:
        """POST JSON to one endpoint, without failover. Return None if the request was not sent.

        Raises:
            Problem: the node returned an error.
            CliError: it is unknown whether the request was executed.
        """
        request_headers = {"Content-Type": "application/json"}
        data = msgspec.json.encode(body)
        try:
            return self._send(endpoint, "POST", path, data, request_headers, _DEFAULT_TIMEOUT_S)
        except _NoResponse:
            return None

    def delete_at(self, endpoint: str, path: str, timeout_s: float) -> None:
        """DELETE `path` at one endpoint, as a cleanup whose failure does not matter."""
        with contextlib.suppress(_NoResponse, CliError):
            self._send(endpoint, "DELETE", path, None, {}, timeout_s)

    def get_from_all(self, role: str, path: str) -> list[Any]:
        """GET `path` from every reachable node of `role`, and return the JSON bodies.

        Both the configured endpoints and the nodes' advertised URLs are tried, because either set
        may be unreachable from this machine. A node that is reachable at two URLs appears twice in
        the result.
        """
        urls = [*self.endpoints, *self._discover(role)]

        def get(url: str) -> Any:
            try:
                response = self.get_from(url, path)
                return response.json() if response is not None else None
            except CliError:
                return None

        with ThreadPoolExecutor(max_workers=8) as pool:
            return [body for body in pool.map(get, dict.fromkeys(urls)) if body is not None]

    def list_nodes(self) -> list[dict[str, Any]]:
        """Return every node of the cluster, with its `id`, `role` and `url`."""
        return parse_node_list(self.cluster())

    def cluster(self) -> Any:
        """Return the body of one node's `GET /v1/cluster`."""
        response = self.request("any", "GET", "/v1/cluster")
        parse_node_list(cluster := response.json())
        rebase_urls(cluster, response.endpoint)
        self._join_installation(response.endpoint, cluster)
        return cluster

    def _join_installation(self, endpoint: str, document: Mapping[str, Any]) -> None:
        installation = document.get("installation_id")
        if installation and endpoint in self.endpoints and not self._joined_at:
            self._joined_at, self._headers[INSTALLATION_HEADER] = endpoint, str(installation)

    def follow_reset(self) -> bool:
        """Move to a new installation and return True, if the endpoints no longer have the old one.

        This is for commands that run indefinitely. It sends requests only after a node's refusal.
        """
        was_refused, self._was_refused = self._was_refused, False
        reported = {}
        for url in self.endpoints if was_refused else ():
            with contextlib.suppress(CliError):
                if response := self.get_from(url, "/v1/cluster", _READ_TIMEOUT_S):
                    reported[url] = response.json().get("installation_id")
        old, new = self._headers.get(INSTALLATION_HEADER), reported.get(self._joined_at)
        if not new or old in reported.values():
            return False
        print(f"installation {new} has replaced {old}: continuing with it", file=sys.stderr)
        self._headers[INSTALLATION_HEADER] = str(new)
        self._endpoint_by_role, self.foreign = {}, {}
        return True

    def _discover(self, role: str) -> list[str]:
        """Return the advertised URLs of the nodes of `role`, or [] if the lookup fails."""
        try:
            return [str(node["url"]) for node in self.list_nodes() if node.get("role") == role]
        except CliError:
            return []

    def _unreachable_message(self, role: str, failures: Mapping[str, _NoResponse]) -> str:
        target = "node" if role not in ROLES else f"{role} node"
        for endpoint, error in failures.items():
            if error.is_tls_failure:
                return f"cannot connect to {endpoint}: {error}"
        if failures and all(error.connection_refused for error in failures.values()):
            reason = "connection refused"
        else:
            causes = [f"{endpoint}: {error}" for endpoint, error in failures.items()]
            reason = "; ".join(causes[:2]) or "the endpoints belong to other roles"
        shown = ", ".join(self.endpoints[:3]) + (", …" if len(self.endpoints) > 3 else "")
        advice = f"Start a cluster with: {program()} up, or point to one with --endpoints"
        if any(error.timed_out for error in failures.values()):
            advice = "Check whether the nodes are paused or overloaded, or a firewall blocks them"
        return f"cannot reach a {target} at {shown} ({reason}). {advice}"

    def _send(
        self,
        endpoint: str,
        method: str,
        path: str,
        data: bytes | None,
        headers: Mapping[str, str],
        timeout_s: float,
    ) -> Response:
        if self._only_https and urlsplit(endpoint).scheme != "https":
            raise _NoResponse("skipped: it uses http://, but all given endpoints use https://")
        request = urllib.request.Request(  # noqa: S310  # the scheme is checked in __init__
            endpoint + path, data=data, method=method, headers={**self._headers, **headers}
        )
        try:
            with self._opener.open(request, timeout=timeout_s) as response:
                return Response(
                    response.status, dict(response.headers.items()), response.read(), endpoint
                )
        except urllib.error.HTTPError as error:
            text = b""
            with error, contextlib.suppress(OSError, http.client.HTTPException):
                text = error.read()
            if error.code == 304:
                return Response(304, dict(error.headers.items()), b"", endpoint)
            if location := error.headers.get("Location"):
                url = urlsplit(location)
                origin = f"{url.scheme}://{url.netloc.rpartition('@')[2]}"
                raise CliError(
                    f"{endpoint} redirects {method} to {origin}; the request was not executed. "
                    f"Use: --endpoints {origin}"
                ) from None
            document = _parse_problem(text)
            # A proxy also returns 502 or 503 if the node died after executing the request.
            if error.code >= 500 and method != "GET" and not _is_from_node(document):
                raise _indeterminate(f"{endpoint} returned HTTP {error.code}") from None
            if document.get("code") == WrongInstallation.code:
                self._was_refused = True
            raise Problem(error.code, document, endpoint) from None
        except urllib.error.URLError as error:
            if is_expired_certificate(error.reason):
                self.expired.add(endpoint)
            if _failed_before_send(error.reason):
                raise _NoResponse(error.reason) from None
            raise self._connection_lost(method, endpoint, error.reason) from None
        except (OSError, http.client.HTTPException) as error:
            raise self._connection_lost(method, endpoint, error) from None

    @staticmethod
    def _connection_lost(method: str, endpoint: str, error: object) -> Exception:
        """Return the error to raise when the connection breaks after the request was sent."""
        if method == "GET":
            return _NoResponse(error)
        return _indeterminate(f"{endpoint} closed the connection ({_describe(error)})")


class _HttpsHandler(urllib.request.HTTPSHandler):
    """Loads the system's CAs only for an HTTPS request, because that is slower than a request."""

    def __init__(self, context: ssl.SSLContext | None) -> None:
        super().__init__(context=bundle_context(""))  # With None, Python loads the CAs.
        self._trust = context

    def https_open(self, req: urllib.request.Request) -> http.client.HTTPResponse:
        self._trust = self._trust or system_context()
        return self.do_open(http.client.HTTPSConnection, req, context=self._trust)


class _RedirectHandler(urllib.request.HTTPRedirectHandler):
    """Follows redirects for GET only, because urllib would turn a redirected write into a GET.

    The bearer token and the Host header are forwarded only to the same server, or to its HTTPS
    address.
    """

    def redirect_request(
        self, req: urllib.request.Request, fp: Any, code: int, msg: str, headers: Any, newurl: str
    ) -> urllib.request.Request | None:
        if req.get_method() != "GET":
            return None
        new = super().redirect_request(req, fp, code, msg, headers, newurl)
        before, after = urlsplit(req.full_url), urlsplit(newurl)
        same = before[:2] == after[:2] or (
            before.hostname == after.hostname and (before.scheme, after.scheme) == ("http", "https")
        )
        if new is not None and not same:
            new.remove_header("Authorization")
            new.remove_header("Host")
        return new


class _NoResponse(Exception):
    """The endpoint did not respond, and the request can safely be retried on another endpoint."""

    def __init__(self, cause: object) -> None:
        super().__init__(_describe(cause))
        self.connection_refused = isinstance(cause, ConnectionRefusedError)
        self.timed_out = isinstance(cause, TimeoutError)
        self.is_tls_failure = isinstance(cause, ssl.SSLError)


def parse_node_list(cluster: Any) -> list[dict[str, Any]]:
    """Return the list of nodes in a `GET /v1/cluster` body. Raises CliError if there is none."""
    nodes = cluster.get("nodes") if isinstance(cluster, dict) else None
    if not isinstance(nodes, list):
        raise CliError("the response has no list of nodes. Is it a DSS node? Check --endpoints")
    return nodes


def segment(name: str) -> str:
    """Percent-encode `name` as a single URL path segment, including any slashes."""
    return quote(name, safe="")


def query(**values: object) -> str:
    """Build a query string such as `?a=1&b=2&b=3`, or "" if there are no parameters.

    None values are omitted, and a list repeats its parameter.
    """
    parameters = {key: value for key, value in values.items() if value is not None}
    return "?" + urlencode(parameters, doseq=True) if parameters else ""


def _indeterminate(cause: str) -> CliError:
    return CliError(
        f"{cause}: it is unknown whether the request was executed. Check the state before you "
        "retry it",
        EXIT_FAILED,
        "indeterminate",
    )


def _is_from_node(document: Mapping[str, Any]) -> bool:
    """Return True if an error body comes from a DSS node rather than from a proxy or gateway.

    A node's `code` is a string, whereas some gateways send a numeric one.
    """
    return isinstance(document.get("code"), str) and "detail" in document


def _failed_before_send(reason: object) -> bool:
    """Return True if the cause of a URLError proves that the server did not receive the request.

    urllib raises URLError for any failure while connecting or sending. A server that reset the
    connection may already have read the whole request.
    """
    return not isinstance(reason, (BrokenPipeError, ConnectionResetError, ConnectionAbortedError))


def _describe(error: object) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if isinstance(error, TimeoutError):
        return "timed out"
    if isinstance(error, ssl.SSLError):
        return describe_tls_error(error)
    if isinstance(error, OSError) and error.strerror:
        return error.strerror.lower()
    return str(error) or type(error).__name__


def _parse_problem(text: bytes) -> dict[str, Any]:
    try:
        document = json.loads(text)
    except ValueError:
        return {}
    return document if isinstance(document, dict) else {}
