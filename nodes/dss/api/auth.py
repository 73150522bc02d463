"""Authentication for /v1: bearer tokens (RFC 6750), compared by their SHA-256 digests.

`/healthz`, `/readyz`, `/metrics`, `/openapi.json` and `/docs` need no token, because probes and
Prometheus have none and these routes expose no secrets. A node without tokens still rejects
cross-origin writes from browsers.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from hashlib import sha256
from hmac import compare_digest
from typing import Final
from urllib.parse import urlsplit

from dss.base.errors import Forbidden, Unauthenticated
from dss.topology.nodes import TokenSpec
from dss.topology.tokens import ADMIN, VIEWER

SCHEME: Final = "bearer "
GUARDED_PREFIX: Final = "/v1"
_AUTH_HINT: Final = (
    'send "Authorization: Bearer <token>" (the SDK, dss and Locust take it from DSS_TOKEN)'
)


class Guard:
    """Checks each request's bearer token against the currently valid tokens."""

    def __init__(self, tokens: Sequence[TokenSpec]) -> None:
        self._digests: list[tuple[bytes, TokenSpec]] = []
        self.replace(tokens)

    def replace(self, tokens: Sequence[TokenSpec]) -> bool:
        """Replace the valid tokens, starting with the next request. Return True if they changed."""
        before = self._digests
        self._digests = [(bytes.fromhex(token.sha256), token) for token in tokens]
        return self._digests != before

    def check(self, authorization: str | None, *, admin: bool, writes: bool = False) -> TokenSpec:
        """Authenticate a request, and return its token's name and role as a TokenSpec.

        Args:
            authorization: the value of the Authorization header.
            admin: True if the route requires an admin token.
            writes: True if the route can change state, which a viewer token may not.

        Raises:
            Unauthenticated: the token is missing or unknown.
            Forbidden: the token's role does not allow the route.
        """
        if authorization is None:
            raise Unauthenticated(f"no token: {_AUTH_HINT}")
        if authorization[: len(SCHEME)].lower() != SCHEME:
            raise Unauthenticated(f"the Authorization header is not a bearer token: {_AUTH_HINT}")
        token = authorization[len(SCHEME) :].strip()
        digest = sha256(token.encode("utf-8", "surrogateescape")).digest()
        found: TokenSpec | None = None
        # Compare all tokens, so that the timing does not reveal which one matched.
        for known, spec in self._digests:
            if compare_digest(known, digest):
                found = spec
        if found is None:
            raise Unauthenticated("the token is not known here, or not any more")
        if admin and found.role != ADMIN:
            raise Forbidden(
                f"the token {found.name!r} is a {found.role} token; this route needs an admin token"
            )
        if writes and found.role == VIEWER:
            raise Forbidden(
                f"the token {found.name!r} is a read-only viewer token; this route needs a client "
                "or admin token"
            )
        return found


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
