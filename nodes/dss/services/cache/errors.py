"""Conversion of the failed results of cache operations into exceptions."""

from __future__ import annotations

from typing import Any

from dss.base.errors import DssError, NotFound, RemoteError
from dss.core.mesi.effects import CacheResult


def to_error(result: CacheResult) -> DssError:
    """Return the exception for a failed result. A 412 includes the key's current version."""
    if result.status == 404:
        return NotFound(result.message)
    body: dict[str, Any] = {"code": result.code, "message": result.message}
    if result.retry_after_ms:
        body["retry_after_ms"] = result.retry_after_ms
    if result.status == 412:
        body["version"] = result.version
    return RemoteError(result.status, body)


def require_success(result: CacheResult) -> CacheResult:
    """Return `result` if the operation succeeded, and raise its error otherwise."""
    if result.status >= 400:
        raise to_error(result)
    return result
