"""The `Transport` interface: implemented over WebSocket and HTTP, and by wrappers around them."""

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

from dss.base.errors import Overloaded
from dss.base.overload import SHED_REASON

Response = tuple[int, Any]
"""A response's HTTP status and decoded body. From 400 on, the body describes the error."""

LateResponseHandler = Callable[[Any], None]
"""A callback for a successful response that arrives after its caller was cancelled. It gets the
response's body, and releases what was granted, such as received messages.
"""


class Transport(Protocol):
    """Sends a request to a node once, without retries."""

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send one request, and return the node's response, which may have an error status.

        Raises:
            Unavailable: the request was not executed, because no node could be reached.
            Indeterminate: the request was sent and the response was lost.
            DssError: the request cannot be sent. A transport may also raise a node's error response
                instead of returning it.
        """


def is_shed(response: Response, reason: str = SHED_REASON) -> bool:
    """Return True if a node has refused a request, without any effect, for this reason."""
    status, body = response
    return status == Overloaded.status and type(body) is dict and body.get("reason") == reason
