"""Applies the health policy (health.py) to the requests of the HTTP fallback.

HTTP has no pings, so a late request is checked with probes on other connections. Behind a proxy,
those may reach any node and say nothing about the request's node. There, the client abandons only
requests that it can retry, and it allows more time after each one in case all nodes are slow.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final

import aiohttp
from yarl import URL

from dss.client.clock import clock_s
from dss.client.transport import health
from dss.client.transport.discovery import Nodes
from dss.client.transport.hedging import race
from dss.client.transport.http_codecs import Reply
from dss.client.transport.operations import OPERATIONS

ABANDONED_MAX: Final = 3
"""After this many slow attempts in a row at a proxy, the client assumes that all nodes are slow."""


class HttpWatch:
    """Ends one service's HTTP requests early if their node is unresponsive and another is not."""

    def __init__(self, role: str, nodes: Nodes) -> None:
        self._role = role
        self._nodes = nodes
        self._abandoned: dict[str, int] = {}
        """How many attempts of each operation were abandoned at a proxy since one was quick."""
        self._served: tuple[str, object] | None = None
        self._served_s = 0.0
        """The URL and the queue of the latest request that a node has served, and its time."""

    async def run(
        self,
        url: str,
        request: health.Request,
        size_bytes: int,
        send: Callable[[Callable[[], object]], Awaitable[Reply]],
    ) -> Reply:
        """Return the result of `send`, which calls its argument when the response begins.

        Raises:
            TimeoutError: the request was abandoned.
        """
        pending: asyncio.TimerHandle | asyncio.Task[None]

        async def watch() -> None:
            await self._wait_for_fault(url, request)
            limit.reschedule(0)

        def start() -> None:
            nonlocal pending
            pending = asyncio.create_task(watch(), name="dss-http-watch")

        def stop() -> None:
            pending.cancel()

        async with asyncio.timeout(None) as limit:
            delay_s = max(2 * health.TICK_S, health.upload_s(size_bytes))
            pending = asyncio.get_running_loop().call_later(delay_s, start)
            try:
                reply = await send(stop)
            finally:
                stop()
        if not isinstance(pending, asyncio.Task):
            self._abandoned.pop(request[0], None)
        if reply.status < 500:
            self._served = url, request[1].get("queue")
            self._served_s = clock_s()
        return reply

    async def _wait_for_fault(self, url: str, request: health.Request) -> None:
        role, nodes, (op, args) = self._role, self._nodes, request
        probe = health.probe_for(role, args)
        path = OPERATIONS[role][probe[0]].path_of(probe[1]) if probe else "/v1/cache:stream"
        responds = partial(self._responds, path)
        is_retryable = health.is_retryable(role, op, args)
        may_retry_here = is_retryable and nodes.may_be_proxy(url) and nodes.count(role) > 1
        abandoned = self._abandoned.get(op, 0)
        may_retry_here &= abandoned < ABANDONED_MAX
        due_s = clock_s() + health.wait_s(role, op, args) + health.TICK_S * 2**abandoned
        while True:
            if may_retry_here and clock_s() + health.PROBE_WAITING_S >= due_s:
                # A probe through a round-robin proxy would take the healthy node's turn from the
                # retry. So only other URLs are probed, in case `url` is just one node's alias.
                others = [each for each in nodes.known(role) if each != url]
                other = asyncio.create_task(race(others, responds))
                try:
                    await asyncio.sleep(max(0.0, due_s - clock_s()))
                    await asyncio.sleep(health.TICK_S)  # Read input if the loop was blocked.
                    if await _succeeds(other, 0):
                        nodes.health[role].avoid(url)
                finally:
                    other.cancel()
                self._abandoned[op] = abandoned + 1
                return
            is_recent = clock_s() - self._served_s < health.SUSPECT_S
            if is_recent and self._served == (url, args.get("queue")):
                # The node is only busy, and a probe for each late request would multiply its load.
                await asyncio.sleep(health.TICK_S)
                continue
            if await self._is_faulty(url, path, is_retryable):
                nodes.health[role].avoid(url)
                return
            await asyncio.sleep(health.PROBE_WAITING_S)

    async def _is_faulty(self, url: str, path: str, is_retryable: bool) -> bool:
        """Return True if `url` fails the probe at `path`, and another node passes it."""
        others = [each for each in self._nodes.known(self._role) if each != url]
        if not others:
            return False
        responds = partial(self._responds, path)
        own = asyncio.create_task(race(self._nodes.attempts([url]), responds))
        try:
            grace_s = 0.0 if is_retryable else health.RESUME_S
            limit_s = health.SUSPECT_S if is_retryable else health.ABANDON_S - grace_s
            if await _succeeds(own, limit_s) or not await race(others, responds):
                return False
            return not await _succeeds(own, grace_s)
        finally:
            own.cancel()

    async def _responds(self, path: str, url: str) -> str | None:
        """Return `url` if a node of this service there executes a GET of `path`."""
        http, limit = self._nodes.http, aiohttp.ClientTimeout(total=health.CONNECT_S)
        if http.closed:
            return None
        try:
            async with http.get(URL(url + path, encoded=True), timeout=limit) as response:
                return url if response.status < 500 and response.status not in (401, 421) else None
        except aiohttp.ClientError, OSError, TimeoutError:
            return None


async def _succeeds(probe: asyncio.Task[str | None], within_s: float) -> bool:
    """Return True if the probe succeeds in time. Like a watchdog, count that time in ticks."""
    for _ in range(round(within_s / health.TICK_S)):
        if probe.done() and probe.result():
            break
        await asyncio.sleep(health.TICK_S)
    return probe.done() and bool(probe.result())
