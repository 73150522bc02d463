"""The exceptions of DSS. Each has a stable code, an HTTP status and a way to recover.

The same `code` and message appear on the command line, in HTTP responses (RFC 9457) and in logs.
"""

from typing import Any

from dss.base.redaction import redact


class DssError(Exception):
    """The base class of all DSS errors. Its `code` is stable, so programs can act on it.

    Args:
        message: one line that says what went wrong and what to do next.
        retry_after_ms: how long to wait before retrying; None if the error suggests no delay.
        extra: additional fields for the problem document. They must be JSON-serializable.

    Example:
        try:
            print(await client.cache.get("price/42"))
        except DssError as error:
            print(error.code, error.message, error.retry_after_ms)
    """

    code = "internal"
    status = 500

    def __init__(self, message: str, *, retry_after_ms: int | None = None, **extra: Any) -> None:
        if isinstance(message, str):  # an application may pass another exception
            message = redact(message)
        super().__init__(message)
        self.message = message
        self.retry_after_ms = retry_after_ms
        self.extra = extra

    def __reduce__(self) -> tuple[Any, ...]:
        """Preserve all fields when the error is copied or pickled, without calling `__init__`.

        By default Python calls `__init__` with `args`, which holds only the message. That fails for
        subclasses that take more arguments, and makes a multiprocessing pool hang while it
        unpickles a worker's exception.
        """
        return _new_uninitialized, (type(self),), {**self.__dict__, "args": self.args}

    def body(self) -> dict[str, Any]:
        """Return the error as a dict, as sent in stream responses and problem documents."""
        body: dict[str, Any] = {"code": self.code, "message": self.message}
        if self.retry_after_ms is not None:
            body["retry_after_ms"] = self.retry_after_ms
        body.update(self.extra)
        return body


def _new_uninitialized(kind: type[DssError]) -> DssError:
    """Create an instance without calling `__init__`. Unpickling then restores its fields."""
    return kind.__new__(kind)


class Invalid(DssError):
    """The request is malformed or a value is out of range. Correct the request before retrying."""

    code = "invalid"
    status = 422


class TooLarge(DssError):
    """A body, name or batch exceeds its size limit."""

    code = "too_large"
    status = 413


class Unauthenticated(DssError):
    """The bearer token is missing, unknown or expired. Retry with a valid token."""

    code = "unauthenticated"
    status = 401


class Forbidden(DssError):
    """The bearer token's role or scope does not allow the request, or another website sent it."""

    code = "forbidden"
    status = 403


class NotFound(DssError):
    """The named resource does not exist. Create it first, or check the name for typos."""

    code = "not_found"
    status = 404


class Conflict(DssError):
    """The request conflicts with the current state.

    `code` names the specific conflict, such as `not_holder` or `lock_timeout`.
    """

    status = 409

    def __init__(self, code: str, message: str, **extra: Any) -> None:
        super().__init__(message, **extra)
        self.code = code


class WrongRole(DssError):
    """The request went to the wrong kind of node, such as a lock request to a cache node.

    The error message names the nodes that can serve the request.
    """

    code = "wrong_role"
    status = 421


class Overloaded(DssError):
    """The node has reached a capacity limit (backpressure). Back off, then retry."""

    code = "overloaded"
    status = 429


class NoQuorum(DssError):
    """No leader with a quorum is known. The request had no effect; retry after `retry_after_ms`."""

    code = "no_quorum"
    status = 503


class Unavailable(DssError):
    """A component that the request needs is down. The request had no effect; retry later."""

    code = "unavailable"
    status = 503


class Indeterminate(DssError):
    """The write may or may not have taken effect.

    Read the state to find out, or retry if the operation is idempotent.
    """

    code = "indeterminate"
    status = 504


class CorruptData(DssError):
    """Data that was known to be durable is missing or fails its checksum. The node must stop."""

    code = "corrupt_data"
    status = 500


class StorageFailed(DssError):
    """A disk write or fsync failed. Later writes may not be durable, so the node must stop."""

    code = "storage_failed"
    status = 500


class ConfigProblem(DssError):
    """A setting is invalid. The process prints `message` and exits with 78 (EX_CONFIG)."""

    code = "bad_configuration"
    status = 500


EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_UNREACHABLE = 69
EXIT_TRY_AGAIN = 75
EXIT_CONFIG = 78


class RemoteError(DssError):
    """An error that another node returned. The error keeps its original code and status."""

    def __init__(self, status: int, body: dict[str, Any]) -> None:
        extra = {
            key: value
            for key, value in body.items()
            if key not in ("code", "message", "retry_after_ms")
        }
        super().__init__(
            str(body.get("message", "no message")),
            retry_after_ms=body.get("retry_after_ms"),
            **extra,
        )
        self.code = str(body.get("code", "internal"))
        self.status = status
