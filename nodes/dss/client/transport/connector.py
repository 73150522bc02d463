"""Opens a WebSocket to the first node that accepts it, or explains why none does."""

import asyncio
import contextlib
from collections import Counter, defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import aiohttp
import msgspec

from dss.base.errors import DssError, WrongRole
from dss.base.installation import WrongInstallation
from dss.client.clock import clock_s
from dss.client.errors import describe_error, error_of, unreachable
from dss.client.transport import health
from dss.client.transport.discovery import Nodes
from dss.client.transport.hedging import race
from dss.client.transport.link import Link
from dss.client.transport.websocket_handshake import NoWebSocket, open_websocket, reaches_node


class Connector:
    """One search for a working connection.

    Args:
        next_id: returns an unused request id.
        probe: a request that the node must execute before its connection counts as working.
    """

    def __init__(
        self,
        nodes: Nodes,
        role: str,
        path: str,
        headers: Mapping[str, str],
        next_id: Callable[[], int],
        probe: health.Request | None,
    ) -> None:
        self._nodes = nodes
        self._role = role
        self._path = path
        self._headers = headers
        self._next_id = next_id
        self._probe = probe
        self._health = nodes.health[role]
        self._reasons: dict[str, str] = {}
        self._refusals: dict[str, NoWebSocket] = {}
        self._failures: Counter[str] = Counter()
        self._mutexes: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._has_timed_out = False
        self._has_met_foreign = False

    async def connect(self, endpoints: Sequence[str]) -> Link | None:
        """Try `endpoints` in this order, and return the first working connection, or None."""
        link = await race(self._nodes.attempts(endpoints), self._attempt, Link.release)
        if link is not None:
            self._health.restore(link.endpoint)
        return link

    async def _attempt(self, endpoint: str) -> Link | None:
        if self._nodes.may_be_proxy(endpoint):
            return await self._try(endpoint)
        async with self._mutexes[endpoint]:  # A second handshake would only add to a node's load.
            return await self._try(endpoint)

    async def _try(self, endpoint: str) -> Link | None:
        if self._failures[endpoint] >= health.REFUSALS_MAX:
            return None
        try:
            async with asyncio.timeout(health.CONNECT_S):
                return await self._open(endpoint)
        except NoWebSocket as error:
            if reason := _foreign_reason(error):
                self._note_foreign(endpoint, reason)
                return None
            self._reasons[endpoint], self._refusals[endpoint] = str(error), error
            may_differ_by_node = error.status == 401 or error.status >= 500
            self._failures[endpoint] += 1 if may_differ_by_node else health.REFUSALS_MAX
            if may_differ_by_node:
                self._health.avoid(endpoint, None if error.status == 401 else health.AVOID_CLOSED_S)
        except (aiohttp.ClientError, OSError, TimeoutError) as error:
            self._reasons[endpoint] = describe_error(error)
            self._failures[endpoint] = health.REFUSALS_MAX
            is_silent = isinstance(error, TimeoutError)
            self._has_timed_out |= is_silent
            self._health.avoid(endpoint, None if is_silent else health.AVOID_CLOSED_S)
        return None

    async def _open(self, endpoint: str) -> Link | None:
        early: list[bytes] = []
        url, began_s = self._url(endpoint), clock_s()
        opened = await open_websocket(
            self._nodes.http, url, self._headers, early.append, self._nodes.may_be_proxy(endpoint)
        )
        link = Link(self._role, endpoint, opened, early, self._next_id)
        link.handshake_s = clock_s() - began_s
        if link.handshake_s >= health.SUSPECT_S:
            link.watchdog.on_slow_handshake()
            self._failures[endpoint] = health.REFUSALS_MAX
        works = False
        try:
            passes = self._probe is None or await link.passes(self._probe)
            if await self._nodes.is_foreign(opened.installation):
                self._note_foreign(endpoint, f"it belongs to installation {opened.installation}")
            else:
                works = passes
        finally:
            if not works:
                link.release()
        return link if works else None

    def _note_foreign(self, endpoint: str, reason: str) -> None:
        self._reasons[endpoint], self._has_met_foreign = reason, True
        self._failures[endpoint] += 1
        self._health.avoid(endpoint)

    def _url(self, endpoint: str) -> str:
        return endpoint.rstrip("/") + self._path

    async def error(self) -> DssError:
        """Return the error for the callers, after `connect` has failed."""
        if self._has_met_foreign:  # If the cluster was reset, the retry then succeeds.
            await self._nodes.refresh()
        for endpoint, refusal in self._refusals.items():
            if refusal.status in (401, 403):
                error = error_of(refusal.status, _problem(endpoint, refusal))
                return await self._nodes.judge_refusal(error)
        return unreachable(self._role, self._reasons, reached_before=self._nodes.were_reached())

    async def should_use_http(self) -> bool:
        """Return True if `connect` has failed in a way that plain HTTP requests might not."""
        for endpoint, refusal in self._refusals.items():
            if refusal.status >= 500:
                url, may_be_proxy = self._url(endpoint), self._nodes.may_be_proxy(endpoint)
                if await reaches_node(self._nodes.http, url, self._headers, may_be_proxy):
                    return True
            elif refusal.status == WrongRole.status:
                # Over HTTP, a write to the hung node of the right role would be indeterminate.
                if not self._has_timed_out:
                    return True
            elif refusal.status not in (401, 403):
                return True
        return False


def _foreign_reason(error: NoWebSocket) -> str:
    """Return the node's explanation if it belongs to another installation, or else ""."""
    with contextlib.suppress(msgspec.MsgspecError, UnicodeDecodeError, KeyError):
        problem = msgspec.json.decode(error.body, type=dict[str, Any])
        if problem["code"] == WrongInstallation.code:
            return str(problem["detail"])
    return ""


def _problem(endpoint: str, error: NoWebSocket) -> dict[str, Any]:
    """Return the error body for a WebSocket handshake that was rejected with 401 or 403.

    The message includes the node's reason, such as an expiry date. Unless the node has explained a
    403, it also advises the user to check the bearer token.
    """
    cause = "requires a valid bearer token" if error.status == 401 else "forbids this token"
    with contextlib.suppress(msgspec.MsgspecError, KeyError):
        problem = msgspec.json.decode(error.body, type=dict[str, Any])
        if error.status != 401:
            return problem | {"detail": f"{endpoint}: {problem['detail']}"}
        cause += f" ({str(problem['detail']).partition(': ')[0]})"
    return {"detail": f"{endpoint} {cause}: give connect(token=…) or set DSS_TOKEN"}
