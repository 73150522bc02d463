"""Authentication and authorization for /v1: bearer tokens (RFC 6750), their roles and scopes.

`authorize` makes every access decision, for HTTP requests and for the requests on a stream.

`/healthz`, `/readyz`, `/metrics`, `/openapi.json` and `/docs` need no token, because they must work
when the tokens do not. `/metrics` names only the queues that its caller may describe. A node
without tokens still rejects cross-origin writes from browsers.
"""

import hmac
import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from hashlib import sha256
from typing import Any, Final
from urllib.parse import urlsplit

from dss.base.errors import Forbidden, Unauthenticated
from dss.base.limits import NAME_BYTES_MAX
from dss.server.api.common import audit
from dss.server.api.common.permissions import Requirement, Requirements
from dss.server.common import node_problems
from dss.server.config.metrics_token import metrics_token
from dss.server.config.nodes import TokenSpec
from dss.server.config.scopes import QUEUE_DESCRIBE, Scope
from dss.server.config.tokens import CLIENT, RANKS, VIEWER

SCHEME: Final = "bearer "
GUARDED_PREFIX: Final = "/v1"
NO_TOKENS: Final = "AUTH_TOKENS has no valid token, so this node refuses all requests"
_AUTH_HINT: Final = (
    'send "Authorization: Bearer <token>" (the SDK, dss and Locust take it from DSS_TOKEN)'
)
_PREFIXES_SHOWN_MAX: Final = 5


class Token:
    """A configured token. A reload updates it in place, so that open streams get its new rights.

    Attributes:
        scope: None if the token may use all actions and names that its role allows.
        connections: maps each connection on which the token has a request or stream in progress to
            a function that closes the connection.
    """

    __slots__ = ("connections", "name", "role", "scope", "spec", "until", "until_s")

    def __init__(self, spec: TokenSpec) -> None:
        self.connections: dict[object, Callable[[], None]] = {}
        self._apply(spec)

    def _apply(self, spec: TokenSpec) -> None:
        self.spec = spec
        self.name = spec.name
        self.role = spec.role
        self.scope = None if spec.allow is None else Scope(spec.allow)
        self.until = spec.until
        self.until_s = None if spec.until is None else spec.until.timestamp()

    @property
    def is_expired(self) -> bool:
        return self.until_s is not None and time.time() >= self.until_s

    def update(self, spec: TokenSpec) -> None:
        """Apply the token's new entry. Close its connections if it has lost any right."""
        role, scope = self.role, self.scope
        self._apply(spec)
        keeps_scope = self.scope is None or (scope is not None and self.scope.includes(scope))
        if RANKS[self.role] < RANKS[role] or not keeps_scope:
            self.close_connections("narrowed")

    def close_connections(self, reason: str) -> None:
        """Close the token's streams, and abort its HTTP requests, such as long polls."""
        connections, self.connections = self.connections, {}
        for close in connections.values():
            close()
        if connections:
            audit.write("connections_closed", by=self.name, reason=reason, count=len(connections))


class Guard:
    """Holds the configured tokens, and finds the one that a request presents."""

    def __init__(self, specs: Sequence[TokenSpec], node_id: str = "") -> None:
        self._node_id = node_id
        self._specs: tuple[TokenSpec, ...] = ()
        self._tokens: dict[bytes, Token] = {}
        self.replace(specs)

    def replace(self, specs: Sequence[TokenSpec]) -> bool:
        """Replace the tokens, and return True if they changed. Without any, nobody has access."""
        if tuple(specs) == self._specs:
            return False
        previous, self._tokens, self._specs = self._tokens, {}, tuple(specs)
        for spec in specs:
            digest = bytes.fromhex(spec.sha256)
            known = previous.pop(digest, None)
            token = self._tokens[digest] = known or Token(spec)
            if token.spec != spec:
                token.update(spec)
        for token in previous.values():
            token.close_connections("removed")
        self.close_expired()
        return True

    def close_expired(self) -> None:
        """Close the connections of the tokens that have expired."""
        for token in self._tokens.values():
            if token.is_expired:
                token.close_connections("expired")

    def valid_tokens(self) -> list[Token]:
        return [token for token in self._tokens.values() if not token.is_expired]

    def is_common_queue(self, name: str) -> bool:
        """Return True if every token may know the name of this queue."""
        scopes = (token.scope for token in self._tokens.values())
        return all(scope is None or scope.allows(QUEUE_DESCRIBE, name) for scope in scopes)

    def scraped_queues(
        self, authorization: str | None, cluster_secrets: Iterable[bytes]
    ) -> tuple[str, ...]:
        """Return the prefixes of the queue names that a scrape with this header may see.

        A bad token sees no names, but is not refused, because the alert about a node without valid
        tokens needs its metrics.
        """
        presented = (authorization or "")[len(SCHEME) :].strip().encode("utf-8", "surrogateescape")
        for secret in filter(None, cluster_secrets):
            if hmac.compare_digest(presented, metrics_token(secret.decode()).encode()):
                return ("",)
        try:
            token = self.authenticate(authorization)
        except Unauthenticated:
            return ()
        if token.is_expired:
            return ()
        return ("",) if token.scope is None else token.scope.prefixes[QUEUE_DESCRIBE]

    def authenticate(self, authorization: str | None) -> Token:
        """Return the token in an Authorization header. The caller must then call `authorize`.

        Raises:
            Unauthenticated: the token is missing or unknown.
        """
        if not self._tokens:
            raise Unauthenticated(
                f"{NO_TOKENS}: its administrator must restore AUTH_TOKENS_FILE",
                node_id=self._node_id,
                cause=node_problems.NO_TOKENS,
            )
        if authorization is None:
            raise Unauthenticated(f"no token: {_AUTH_HINT}")
        if authorization[: len(SCHEME)].lower() != SCHEME:
            raise Unauthenticated(f"the Authorization header is not a bearer token: {_AUTH_HINT}")
        value = authorization[len(SCHEME) :].strip()
        digest = sha256(value.encode("utf-8", "surrogateescape")).digest()
        # The timing of this lookup depends only on hashes, from which no token can be derived.
        found = self._tokens.get(digest)
        if found is None:
            raise Unauthenticated("the token is not known here, or not any more")
        return found


def authorize(
    token: Token, requirements: Requirements | None, args: Any, role: str = VIEWER
) -> None:
    """Check a request against a token's expiry, role and scope.

    Args:
        requirements: returns what the request needs. None denies it to scoped tokens.
        args: the request's arguments, for `requirements`.
        role: the lowest role that may use the operation.

    Raises:
        Unauthenticated: the token has expired.
        Forbidden: the token's role or scope does not allow the request.
    """
    if token.until is not None and token.is_expired:
        raise Unauthenticated(
            f"the token {token.name!r} expired at {token.until.isoformat()}: use a new one"
        )
    if RANKS[token.role] < RANKS[role]:
        held = "read-only viewer" if role == CLIENT else token.role
        needed = "a client or admin" if role == CLIENT else "an admin"
        raise Forbidden(
            f"the token {token.name!r} is a {held} token; this route needs {needed} token"
        )
    scope = token.scope
    if scope is None:
        return
    if requirements is None:
        raise Forbidden(
            f"the token {token.name!r} has a scope; this operation needs a token without `allow`"
        )
    for need in requirements(args):
        if not (scope.within if need.partial else scope.allows)(need.action, need.name):
            raise _out_of_scope(token.name, scope, need)


def _out_of_scope(token_name: str, scope: Scope, need: Requirement) -> Forbidden:
    name, prefixes = need.name[:NAME_BYTES_MAX], scope.prefixes[need.action]
    message = f"the token {token_name!r} does not allow {need.action}"
    if prefixes:
        shown = ", ".join(map(repr, prefixes[:_PREFIXES_SHOWN_MAX]))
        more = ", …" if len(prefixes) > _PREFIXES_SHOWN_MAX else ""
        message += f" on {name!r}, only on names that start with {shown}{more}"
    else:
        message += ": add this action to the token's `allow`, or use another token"
    return Forbidden(message, action=need.action, name=name)


def check_origin(headers: Mapping[str, str]) -> None:
    """Reject a request that a browser sent on behalf of another site (cross-site request forgery).

    Without tokens, anyone who can reach a node may write, including a web page in a user's browser.
    Browsers identify a request's source in `Sec-Fetch-Site` and `Origin` (W3C Fetch Metadata, RFC
    6454). curl and the SDK send neither header, and proxies pass them on.

    Raises:
        Forbidden: a page of another origin sent the request.
    """
    origin = headers.get("Origin")
    site = headers.get("Sec-Fetch-Site")
    if site is None:
        same_origin = (
            origin is None or urlsplit(origin).netloc.lower() == headers.get("Host", "").lower()
        )
    else:
        same_origin = site in ("same-origin", "none")
    if not same_origin:
        raise Forbidden(
            f"a page of another origin ({(origin or 'unknown')[:200]!r}) sent this: without tokens "
            "(AUTH_TOKENS_FILE) only this node's own pages may write"
        )
