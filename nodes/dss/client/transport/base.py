"""The interface that the stream, HTTP and the interceptors in front of the stream share."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any, Protocol

Response = tuple[int, Any]
"""A response's HTTP status and decoded body. From 400 on, the body describes the error."""

LateResponseHandler = Callable[[Any], None]
"""Receives the body of a successful response that arrives after its caller was cancelled, so that
it can release what the response granted."""


class Transport(Protocol):
    """Sends a request to a node once, without retries."""

    def request(
        self, op: str, args: dict[str, Any], on_late_response: LateResponseHandler | None = None
    ) -> Awaitable[Response]:
        """Send one request, and return the node's response, which may have an error status.

        Raises:
            Unavailable: the request was not executed, because no node could be reached.
            Indeterminate: the request was sent and the response was lost.
            DssError: the request cannot be sent, or the transport has raised the node's error.
        """
