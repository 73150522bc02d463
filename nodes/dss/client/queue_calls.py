"""Requests to queue nodes. Sends gather in bundles, which no other request passes."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any

from dss.client.affinity import Affinity
from dss.client.bundles import Bundles
from dss.client.calls import Calls
from dss.client.operations import QUEUE
from dss.client.requests import Requests
from dss.client.stream import Answer, Stream


class QueueCalls(Calls):
    """See the module."""

    def __init__(self, stream: Stream, requests: Requests, affinity: Affinity) -> None:
        super().__init__("queue", QUEUE, stream, requests, affinity)
        self._bundles = Bundles(stream)

    def begin_send(self, args: dict[str, Any]) -> asyncio.Future[Answer] | None:
        """`begin` of a send of one message."""
        self._affinity.check()
        return None if self._uses_http() else self._bundles.send(args)

    def carry_out(self, *args: Any, **options: Any) -> Coroutine[Any, Any, Answer]:
        self._bundles.leave()
        return super().carry_out(*args, **options)
