"""Node discovery: finds the lock, queue and cache nodes, and orders each kind by preference.

Endpoints that the user gave are preferred to advertised addresses, because nodes in Compose or
Kubernetes advertise names that do not resolve outside. An endpoint may also be an ingress that
serves all three kinds.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from typing import Any, Final

import aiohttp
import msgspec

from dss.base.endpoints import local_endpoints
from dss.base.errors import Invalid
from dss.base.ids import LOCK_GROUP

REQUEST_TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0)
"""The timeout of one discovery request. All nodes are queried concurrently."""


def endpoints_of(given: str | Sequence[str] | None, *, tls: bool = False) -> list[str]:
    """Return the base URLs in `given`. The default is DSS_ENDPOINTS, or else a local cluster's."""
    if given is None:
        given = os.environ.get("DSS_ENDPOINTS", "")
    parts = given.split(",") if isinstance(given, str) else given
    urls = [part.strip().rstrip("/") for part in parts if part.strip()]
    for url in urls:
        if not url.startswith(("http://", "https://")):
            raise Invalid(f"endpoint {url!r}: expected a URL such as http://127.0.0.1:8001")
    return urls or local_endpoints(tls=tls)


_PLAIN: Final = "skipped: it is listed as http://, and all given endpoints are https://"
GRACE_S: Final = 0.25
"""How long discovery waits for the other nodes after the first has responded, so that a hung node
causes only a short delay.
"""


class Nodes:
    """The addresses of a cluster's nodes by role (lock, queue or cache), in order of preference.

    Args:
        http: the session for discovery requests. Its headers carry the bearer token.
        endpoints: the user's base URLs. If all are https://, discovered http:// addresses are
            skipped.
    """

    def __init__(self, http: aiohttp.ClientSession, endpoints: Sequence[str]) -> None:
        self._http = http
        self._given = list(endpoints)
        self._only_https = all(url.startswith("https://") for url in endpoints)
        self._skipped: dict[str, dict[str, str]] = {}
        self._by_role: dict[str, list[str]] = {}
        self._url_of: dict[str, str] = {}
        self._given_as: dict[str, str] = {}
        """Maps each node id to the URL at which the node responded to discovery. The client prefers
        this URL to the one that the node advertises.
        """
        self._refreshing: asyncio.Task[None] | None = None

    def were_reached(self) -> bool:
        """Return True if any node has ever responded to discovery."""
        return bool(self._by_role)

    async def of_role(self, role: str) -> list[str]:
        """Return at least one URL for `role` (lock, queue or cache), in order of preference."""
        if not self._by_role:
            await self.refresh()
        return self._by_role.get(role) or list(self._given)

    async def newest(self, role: str) -> list[str]:
        """Refresh the node list, and return the URLs of the nodes of `role`, best first."""
        await self.refresh()
        return await self.of_role(role)

    async def url_of(self, node_id: str) -> str | None:
        """Return the base URL of a node. If discovery has worked but lacks it, refresh first."""
        if self._url_of and node_id not in self._url_of:
            await self.refresh()
        return self._url_of.get(node_id)

    def skipped(self, role: str) -> dict[str, str]:
        """Return the discovered URLs that the client must not use, each with the reason.

        These are http:// addresses, if all endpoints that the user gave are https://.
        """
        return self._skipped.get(role, {})

    def prefer(self, role: str, url: str) -> None:
        """Make `url` the first address to try among the nodes of `role`."""
        urls = self._by_role.get(role)
        if urls and urls[0] != url and url in urls:
            urls.remove(url)
            urls.insert(0, url)

    def demote(self, role: str, url: str) -> None:
        """Make `url` the last address to try, because its node cannot serve requests now."""
        urls = self._by_role.get(role)
        if urls and url in urls:
            urls.remove(url)
            urls.append(url)

    async def locks(self) -> list[str]:
        """Refresh the node list, and return the lock nodes with the Raft leader first."""
        await self.refresh()
        urls = await self.of_role("lock")
        statuses = await self._get_all(urls, "/v1/raft/status")
        groups = [group for status in statuses.values() if (group := _lock_group(status))]
        newest = max(groups, key=lambda group: int(group.get("term") or 0), default={})
        leader = self._url_of.get(str(newest.get("leader") or ""))
        return sorted(urls, key=lambda url: (url not in statuses, url != leader))

    async def refresh(self) -> None:
        """Fetch the node list from the endpoints. Concurrent callers share one refresh."""
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.create_task(self._refresh(), name="dss-nodes")
        await asyncio.shield(self._refreshing)

    async def _refresh(self) -> None:
        # The user's endpoints may be gone, so also query the lock nodes that were discovered
        # earlier.
        known = dict.fromkeys([*self._given, *self._by_role.get("lock", ())])
        views = await self._get_all(list(known), "/v1/cluster")
        for url, view in views.items():
            self._given_as[str(view.get("node_id"))] = url
        listed: dict[str, tuple[str, str]] = {}  # node id -> (role, URL to use)
        for view in views.values():
            for node in view.get("nodes", ()):
                node_id = str(node["id"])
                url = self._given_as.get(node_id, str(node["url"]).rstrip("/"))
                listed.setdefault(node_id, (str(node["role"]), url))
        if not listed:
            return
        self._skipped = {}
        if self._only_https:
            for node_id, (role, url) in list(listed.items()):
                if not url.startswith("https://"):
                    del listed[node_id]
                    self._skipped.setdefault(role, {})[url] = _PLAIN
        self._url_of = {node_id: url for node_id, (_, url) in listed.items()}
        for role in ("lock", "queue", "cache"):
            own = [url for node_role, url in listed.values() if node_role == role]
            own.sort(key=lambda url: url not in self._given)
            before = self._by_role.get(role, [])
            places = {url: place for place, url in enumerate(before)}
            own.sort(key=lambda url: places.get(url, 0))  # a demoted node stays at the end
            urls = list(dict.fromkeys([*own, *self._given]))
            if before and before[0] in urls:  # keep the node that worked last at the front
                urls.remove(before[0])
                urls.insert(0, before[0])
            self._by_role[role] = urls

    async def _get_all(self, urls: Sequence[str], path: str) -> dict[str, dict[str, Any]]:
        """GET `path` from all URLs concurrently, and return the response bodies by URL.

        Once one node has responded, wait at most GRACE_S for each further response.
        """
        tasks = {asyncio.create_task(self._get(url + path)): url for url in urls}
        waiting = set(tasks)
        found: dict[str, dict[str, Any]] = {}
        try:
            while waiting:
                timeout_s = GRACE_S if found else None
                done, waiting = await asyncio.wait(
                    waiting, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED
                )
                if not done:
                    break
                found |= {tasks[task]: view for task in done if (view := task.result())}
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        return found

    async def _get(self, url: str) -> dict[str, Any] | None:
        if self._http.closed:
            return None
        try:
            async with self._http.get(url, timeout=REQUEST_TIMEOUT) as response:
                if response.status != 200:
                    return None
                body = msgspec.json.decode(await response.read())
        except (aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError):
            return None
        return body if isinstance(body, dict) else None


def _lock_group(status: dict[str, Any]) -> dict[str, Any]:
    """Return the lock Raft group's entry in a `/v1/raft/status` body, or {} if it has no leader."""
    for group in status.get("groups", ()):
        if group.get("group_id") == LOCK_GROUP and group.get("leader"):
            return dict(group)
    return {}
