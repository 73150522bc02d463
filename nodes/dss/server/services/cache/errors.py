"""Conversion of the failed results of cache operations into exceptions."""

from typing import Any

from dss.base.errors import DssError, NotFound, RemoteError
from dss.server.core.mesi.effects import CacheResult


class UnreachedTag(CacheResult, frozen=True, gc=False):
    """The failure of an operation because this node cannot reach `home`, which serves a tag."""

    tag: str = ""
    generation: int = 0
    """The generation that a stored value has, or 0 if the tag is for a new value."""


def served_elsewhere(node: str) -> CacheResult:
    """Return the result that sends a client to `node`."""
    message = f"a link between cache nodes has failed: send this request to {node}"
    return CacheResult(0, 503, "home_unavailable", message, retry_after_ms=100, home=node)


def to_error(result: CacheResult) -> DssError:
    """Return the exception for a failed result. A 412 includes the key's current version."""
    if result.status == 404:
        return NotFound(result.message)
    body: dict[str, Any] = {"code": result.code, "message": result.message}
    if result.retry_after_ms:
        body["retry_after_ms"] = result.retry_after_ms
    if result.status == 412:
        body["version"] = result.version
    if result.home:
        body["home"] = result.home
    if isinstance(result, UnreachedTag):
        body["tag_check"] = {"tag": result.tag, "generation": result.generation}
    return RemoteError(result.status, body)


def require_success(result: CacheResult) -> CacheResult:
    """Return `result` if the operation succeeded, and raise its error otherwise."""
    if result.status >= 400:
        raise to_error(result)
    return result
