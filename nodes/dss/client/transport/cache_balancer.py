"""Moves a client's cache stream to its preferred node, after a restart or a scale-up.

Each client ranks the nodes in its own random order (`Nodes.rank`), and polls its node for the nodes
that serve. It moves only up in that order, so it cannot oscillate, and a new node attracts just its
share of the clients.

A move neither loses nor reorders requests. The new connection is opened and verified first. New
requests then wait until the old node has responded to those in flight.
"""

import asyncio
import math
from contextlib import suppress
from typing import Final

from dss.base.errors import DssError, Overloaded
from dss.base.tasks import TaskSet
from dss.client.clock import clock_s
from dss.client.transport.discovery import Nodes
from dss.client.transport.link import Link
from dss.client.transport.stream import Stream

POLL_S: Final = 3.0
"""The poll interval. It is below PING_IDLE_S, so the polls replace an idle connection's pings."""
RETRY_S_MAX: Final = 120.0
"""The longest backoff after a failed move, as to a node that this client cannot reach."""
DRAIN_S: Final = 0.1
"""How long a move may delay new requests, beyond a round trip. It is then postponed."""
SLOW_S: Final = 0.01
SLOW_POLLS: Final = 3
"""A client prefers the only cache node among its endpoints, until this many polls in a row have
taken longer than SLOW_S.
"""


class CacheBalancer:
    """Keeps `stream` on the best node that serves and that this client can reach."""

    def __init__(self, stream: Stream, nodes: Nodes) -> None:
        self._stream = stream
        self._nodes = nodes
        self._tasks = TaskSet()
        self._link: Link | None = None
        self._poll_at_s = 0.0
        self._slow_polls = 0
        self._first_boots: set[str] = set()
        """The boot ids of the nodes that served at the first poll."""
        self._retries: dict[str, tuple[float, float]] = {}
        """By the boot id of a failed move's target, when to try again and the backoff."""
        stream.on_tick.append(self._tick)

    async def close(self) -> None:
        """Abandon a move. The caller must have closed the stream."""
        await self._tasks.stop()

    def _tick(self) -> None:
        link = self._stream.link
        if link is None or not self._nodes.count("cache") or self._tasks.is_running("dss-balance"):
            return
        if link is not self._link:
            is_baseline = self._link is None and self._nodes.may_be_proxy(link.endpoint)
            self._link = link
            self._poll_at_s = 0.0 if is_baseline else clock_s() + POLL_S
        elif clock_s() >= self._poll_at_s:
            self._poll_at_s = clock_s() + POLL_S
            self._tasks.spawn(self._poll(link), "dss-balance")

    async def _poll(self, old: Link) -> None:
        started_s = clock_s()
        with suppress(DssError):
            status, view = await self._stream.request("node", {})
            round_trip_s = clock_s() - started_s
            if self._slow_polls < SLOW_POLLS:
                is_slow = round_trip_s > SLOW_S or status == Overloaded.status
                self._slow_polls = self._slow_polls + 1 if is_slow else 0
            if status == 403:  # The token lacks the scope.
                self._poll_at_s = math.inf
            elif status == 200 and (best := self._choose(old, view["node_id"], view["serving"])):
                await self._move(old, best, view["serving"][best], round_trip_s + DRAIN_S)

    def _choose(self, old: Link, current: str, serving: dict[str, str]) -> str | None:
        """Return a better node than `current`. `serving` maps node ids to boot ids."""
        boots = set(serving.values())
        self._first_boots = self._first_boots or boots
        self._retries = {boot: retry for boot, retry in self._retries.items() if boot in boots}
        postponed = {boot for boot, (at_s, _) in self._retries.items() if clock_s() < at_s}
        given = self._nodes.only_given("cache") if self._slow_polls < SLOW_POLLS else None
        best = min(
            [current, *(node for node, boot in serving.items() if boot not in postponed)],
            key=lambda node: (node != given, self._nodes.rank(node)),
        )
        # A load balancer has already spread its connections over the nodes that were up.
        is_spread = (
            self._nodes.may_be_proxy(old.endpoint) and serving.get(best) in self._first_boots
        )
        return None if best == current or is_spread else best

    async def _move(self, old: Link, node_id: str, boot_id: str, drain_s: float) -> None:
        new = await self._connect(old, node_id, boot_id)
        try:
            if new is not None and await self._drain(old, drain_s) and new.end.is_open:
                self._stream.switch_to(new)
                self._nodes.prefer("cache", new.endpoint)
                self._retries.pop(boot_id, None)
                return
        finally:
            old.pause(False)
            if new is not None and new is not self._stream.link:
                new.release()
        backoff_s = min(2 * self._retries.get(boot_id, (0, POLL_S / 4))[1], RETRY_S_MAX)
        self._retries[boot_id] = clock_s() + backoff_s, backoff_s

    async def _connect(self, old: Link, node_id: str, boot_id: str) -> Link | None:
        """Connect to the process with `boot_id`. A client that uses a proxy never bypasses it."""
        nodes = self._nodes
        for url in await nodes.attempts_at(node_id, "cache"):
            bypasses = nodes.may_be_proxy(old.endpoint) and not nodes.may_be_proxy(url)
            if bypasses or nodes.health["cache"].avoided_s(url):
                continue
            link = await self._stream.open_link(url)
            if link is None:
                continue
            is_right = False
            try:
                status, view = await link.request(("node", {})) or (0, {})
                is_right = status == 200 and view["node_id"] == node_id
                is_right = is_right and view["serving"].get(node_id) == boot_id
            finally:
                if not is_right:
                    link.release()
            if is_right:
                return link
        return None

    async def _drain(self, old: Link, drain_s: float) -> bool:
        """Hold back new requests, and return True once only long polls are in flight."""
        stream = self._stream
        if old is not stream.link:
            return False
        if stream.on_broken is not None:
            # Give up the near cache's copies, or writers would wait for their lease to expire.
            stream.on_broken()
            stream.notify("near_renew", {"fresh": True})
        old.pause(True)
        pending = [request.future for request in old.sent.values() if request.op != "wait"]
        if pending:
            await asyncio.wait(pending, timeout=drain_s)
        # A write whose caller was cancelled has a done future, but is still in flight.
        return old is stream.link and all(request.op == "wait" for request in old.sent.values())
