"""Node discovery: finds the lock, queue and cache nodes, and orders each kind by preference.

Endpoints that the user gave are preferred to advertised addresses, because nodes in Compose or
Kubernetes advertise names that do not resolve outside. An endpoint may also be an ingress that
serves all three kinds. Among equally preferred cache nodes, each client has its own random order.
"""

import asyncio
import os
import random
from collections.abc import Sequence
from itertools import cycle, islice
from ssl import SSLContext
from typing import Any, Final

import aiohttp
import msgspec

from dss.base.errors import DssError, Invalid, Unauthenticated, Unavailable
from dss.base.ids import LOCK_GROUP
from dss.base.installation import INSTALLATION_HEADER, differ
from dss.base.redaction import redact_url, scrubbed
from dss.base.slots import point
from dss.client.transport.health import ATTEMPTS_MAX, REFUSALS_MAX, NodeHealth
from dss.client.transport.hedging import race
from dss.client.transport.installation import Installation
from dss.client_common.endpoints import local_endpoints, rebase_urls

REQUEST_TIMEOUT: Final = aiohttp.ClientTimeout(total=2.0)
"""The timeout of one discovery request. All nodes are queried concurrently."""


class DefaultEndpoint(str):
    """A URL that the program has not chosen. A test cluster replaces such endpoints.

    The type keeps that fact when an integration checks the default, and passes it to `connect`.
    """

    __slots__ = ()


@scrubbed
def endpoints_of(given: str | Sequence[str] | None, *, tls: bool = False) -> list[str]:
    """Return the base URLs in `given`. The default is DSS_ENDPOINTS, or else a local cluster's."""
    is_default = given is None or all(isinstance(url, DefaultEndpoint) for url in given)
    if given is None:
        given = os.environ.get("DSS_ENDPOINTS", "")
    parts = given.split(",") if isinstance(given, str) else given
    urls = [part.strip().rstrip("/") for part in parts if part.strip()]
    for at, url in enumerate(urls):
        if not url.startswith(("http://", "https://")):
            # A password with a comma continues in the next part.
            shown = redact_url(",".join(urls[at:])).partition(",")[0]
            raise Invalid(f"endpoint {shown!r}: expected a URL such as http://127.0.0.1:8001")
    if urls and not is_default:
        return urls
    return [DefaultEndpoint(url) for url in urls or local_endpoints(tls=tls)]


_PLAIN: Final = "skipped: it is listed as http://, and all given endpoints are https://"
GRACE_S: Final = 0.25
"""How long discovery waits for the other nodes after the first has responded, so that a hung node
causes only a short delay.
"""
LATE_REFRESH_S: Final = (5.0, 20.0)
"""The range of the random delay of the discovery that a reconnecting client has skipped."""


class Nodes:
    """The addresses of a cluster's nodes by role (lock, queue or cache), in order of preference.

    Args:
        http: the session for discovery requests. Its headers carry the bearer token, and
            discovery adds the installation id to them.
        endpoints: the user's base URLs. If all are https://, discovered http:// addresses are
            skipped.
        tls: the session's TLS context, if it has its own.

    Attributes:
        health: the recent failures of each role's URLs.
        installation: the installation to which the nodes belong.
    """

    def __init__(
        self, http: aiohttp.ClientSession, endpoints: Sequence[str], tls: SSLContext | None = None
    ) -> None:
        self.http = http
        self.tls = tls
        self._given = [str(url) for url in endpoints]
        self._salt = os.urandom(8)  # Forked workers may all have the same seed for `random`.
        self.installation = Installation()
        self.installation.on_reset.add(self._forget)
        self.health = {role: NodeHealth() for role in ("lock", "queue", "cache")}
        self._advertised: dict[str, str] = {}
        """Maps each URL that a node advertises to the node's role."""
        self._is_token_accepted = False
        """True if any node responded successfully to the latest discovery."""
        self._only_https = all(url.startswith("https://") for url in endpoints)
        self._skipped: dict[str, dict[str, str]] = {}
        self._by_role: dict[str, list[str]] = {}
        self._url_of: dict[str, str] = {}
        self._role_of: dict[str, str] = {}
        self._given_as: dict[str, str] = {}
        """Maps each node id to the URL at which the node responded to discovery. The client prefers
        this URL to the one that the node advertises.
        """
        self._refreshing: asyncio.Task[None] | None = None
        self._is_refresh_due = False

    @property
    def endpoints(self) -> Sequence[str]:
        """The base URLs from which the nodes are discovered."""
        return self._given

    def move_to(self, endpoints: Sequence[str], installation: str) -> None:
        """Drop all connections, and use another cluster. Its installation id may be "", if unknown.

        With the id, the previous cluster refuses any request that is still on its way there.
        """
        self._given = list(endpoints)
        self._only_https = all(url.startswith("https://") for url in endpoints)
        self._advertised = {}
        self._skipped = {}
        self._url_of = {}
        self._role_of = {}
        self.http.headers.pop(INSTALLATION_HEADER, None)
        if installation:
            self.http.headers[INSTALLATION_HEADER] = installation
        self.installation.move_to(installation, endpoints)

    def were_reached(self) -> bool:
        """Return True if any node has ever responded to discovery."""
        return bool(self._by_role)

    async def of_role(self, role: str) -> list[str]:
        """Return at least one URL for `role` (lock, queue or cache), in order of preference."""
        if not self._by_role:
            await self.refresh()
        return self.known(role)

    def known(self, role: str) -> list[str]:
        """Return the same as `of_role`, but never wait for discovery."""
        return self.health[role].ordered(self._by_role.get(role) or self._given)

    async def newest(self, role: str) -> list[str]:
        """Return the URLs of `role`, best first. Refresh them, unless that yields only a proxy."""
        if not (self.skipped(role) and len(self._by_role[role]) == 1):
            await self.refresh()
        return self.known(role)

    def count(self, role: str) -> int:
        """Return how many nodes of `role` the cluster has, whether or not they are reachable."""
        return list(self._advertised.values()).count(role)

    def rank(self, node_id: str) -> int:
        """Return a node's sort key in this client's own order of the nodes (rendezvous hashing)."""
        return point(self._salt + node_id.encode())

    def only_given(self, role: str) -> str | None:
        """Return a node's id if the endpoints name that node, and no other node of `role`."""
        urls = {url for url in self._given if self._advertised.get(url) == role}
        ids = [node_id for node_id, url in self._url_of.items() if url in urls]
        return ids[0] if len(ids) == 1 else None

    def may_be_proxy(self, url: str) -> bool:
        """Return True if two connections to `url` might reach different nodes."""
        return url in self._given and url not in self._advertised

    def attempts(self, urls: Sequence[str]) -> list[str]:
        """Return `urls`, followed by repeats of those that may be proxies."""
        proxies = cycle(filter(self.may_be_proxy, urls))
        return [*urls, *islice(proxies, max(REFUSALS_MAX - 1, ATTEMPTS_MAX - len(urls)))]

    async def judge_refusal(self, error: DssError) -> DssError:
        """Return the error to raise after the reachable nodes of one role have refused the token.

        If any other node accepts the token, the refusing nodes are at fault. The error is then
        Unavailable, so that the request is retried and a worker keeps running.
        """
        if isinstance(error, Unauthenticated):
            await self.refresh()
            if self._is_token_accepted:
                return Unavailable(
                    "a node refuses a token that other nodes accept, so check that all nodes have "
                    f"the same AUTH_TOKENS_FILE ({error.message})"
                )
        return error

    async def url_of(self, node_id: str) -> str | None:
        """Return the base URL of a node. If discovery has worked but lacks it, refresh first."""
        if self._url_of and node_id not in self._url_of:
            await self.refresh()
        return self._url_of.get(node_id)

    async def attempts_at(self, node_id: str, role: str) -> list[str]:
        """Return the URLs to try for one node: its own, and repeatedly those of any proxies."""
        urls = filter(None, (await self.url_of(node_id), *filter(self.may_be_proxy, self._given)))
        return self.health[role].ordered(self.attempts(list(dict.fromkeys(urls))))

    def others(self, role: str, url: str | None) -> list[str]:
        """Return the ids of the nodes of `role`, except the one that is certainly at `url`."""
        ids = [node_id for node_id, own in self._role_of.items() if own == role]
        if url is None or self.may_be_proxy(url):
            return ids if len(ids) > 1 else []
        return [node_id for node_id in ids if self._url_of[node_id] != url]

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

    async def locks_to_connect(self) -> list[str]:
        """Return the same as `locks`, but skip the discovery once if a lock node has just failed.

        All of that node's clients reconnect at once. Their discovery requests would keep the other
        nodes too busy for the keepalives. Leader hints later move the active clients.
        """
        health, urls = self.health["lock"], self.known("lock")
        own = [url for url in urls if self._advertised.get(url) == "lock"]
        others = [url for url in own if not health.avoided_s(url)]
        if self._is_refresh_due or len(others) in (0, len(own)):
            return await self.locks()
        self._is_refresh_due = True
        delay_s = random.uniform(*LATE_REFRESH_S)  # noqa: S311
        asyncio.get_running_loop().call_later(delay_s, self._refresh_late)
        return list(dict.fromkeys([*sorted(others, key=self.rank), *urls]))

    def _refresh_late(self) -> None:
        self._is_refresh_due = False
        if not self.http.closed:
            self._start_refresh()

    async def locks(self) -> list[str]:
        """Refresh the node list, and return the lock nodes with the Raft leader first."""
        urls = await self.newest("lock")
        if len(urls) == 1:
            return urls
        statuses = await self._get_all(urls, "/v1/raft/status")
        groups = [group for status in statuses.values() if (group := _lock_group(status))]
        newest = max(groups, key=lambda group: int(group.get("term") or 0), default={})
        leader = self._url_of.get(str(newest.get("leader") or ""))
        return sorted(urls, key=lambda url: (url not in statuses, url != leader))

    async def refresh(self) -> None:
        """Fetch the node list from the endpoints. Concurrent callers share one refresh."""
        await asyncio.shield(self._start_refresh())

    def _start_refresh(self) -> asyncio.Task[None]:
        if self._refreshing is None or self._refreshing.done():
            self._refreshing = asyncio.create_task(self._refresh(), name="dss-nodes")
        return self._refreshing

    @scrubbed
    async def _refresh(self) -> None:
        # The user's endpoints may be gone, so also query the lock nodes that were discovered
        # earlier.
        given = self._given
        known = dict.fromkeys([*given, *self._by_role.get("lock", ())])
        views = await self._get_all(list(known), "/v1/cluster")
        if given is not self._given:  # The views describe the cluster before `move_to`.
            await self._refresh()
            return
        self._is_token_accepted = bool(views)
        views = await self._own_views(views)
        for url, view in views.items():
            rebase_urls(view, url)
            self._given_as[str(view.get("node_id"))] = url
        listed: dict[str, tuple[str, str]] = {}  # node id -> (role, URL to use)
        for view in views.values():
            for node in view.get("nodes", ()):
                node_id = str(node["id"])
                url = self._given_as.get(node_id, str(node["url"]).rstrip("/"))
                listed.setdefault(node_id, (str(node["role"]), url))
        if not listed:
            return
        self._advertised = {
            str(node["url"]).rstrip("/"): str(node["role"])
            for view in views.values()
            for node in view.get("nodes", ())
        }
        self._skipped = {}
        if self._only_https:
            for node_id, (role, url) in list(listed.items()):
                if not url.startswith("https://"):
                    del listed[node_id]
                    self._skipped.setdefault(role, {})[url] = _PLAIN
        self._role_of = {node_id: role for node_id, (role, _) in listed.items()}
        self._url_of = {node_id: url for node_id, (_, url) in listed.items()}
        for role in ("lock", "queue", "cache"):
            ids = sorted(listed, key=self.rank) if role == "cache" else listed
            own = [self._url_of[node_id] for node_id in ids if self._role_of[node_id] == role]
            own.sort(key=lambda url: url not in self._given)
            before = self._by_role.get(role, [])
            urls = list(dict.fromkeys([*own, *self._given]))
            if before and before[0] in urls:  # keep the node that worked last at the front
                urls.remove(before[0])
                urls.insert(0, before[0])
            urls.sort(key=lambda url: url in known and url not in views)
            self._by_role[role] = urls

    async def _own_views(self, views: dict[str, dict[str, Any]]) -> dict[str, dict[str, Any]]:
        """Update the client's installation, and return the views that belong to it."""
        own = self.installation
        if own.successor(self._reported(views)):
            # The current installation may be at a slow endpoint, or share a proxy with the new one.
            urls = self._given * REFUSALS_MAX
            again = await asyncio.gather(*(self._get(url, "/v1/cluster", 1) for url in urls))
            for url, view in zip(urls, again, strict=True):
                if view and _installation_of(view) == own.id:
                    views[url] = view
        own.update(self._reported(views))
        if own.id:
            self.http.headers[INSTALLATION_HEADER] = own.id
        foreign = {url for url, view in views.items() if differ(own.id, _installation_of(view))}
        self._given_as = {node: url for node, url in self._given_as.items() if url not in foreign}
        return {url: view for url, view in views.items() if url not in foreign}

    def _reported(self, views: dict[str, dict[str, Any]]) -> dict[str, str]:
        return {url: one for url in self._given if (one := _installation_of(views.get(url, {})))}

    def _forget(self) -> None:
        self._by_role, self._given_as = {}, {}
        for health in self.health.values():
            health.clear()

    async def is_foreign(self, installation: str) -> bool:
        """Return True if a node that reports this id is not in the client's installation."""
        if installation and not self.installation.id and self.were_reached():
            await self.refresh()  # The cluster has chosen its id since the last discovery.
        return differ(installation, self.installation.id)

    async def _get_all(self, urls: Sequence[str], path: str) -> dict[str, dict[str, Any]]:
        """GET `path` from all URLs concurrently, and return the response bodies by URL.

        Once one node has responded, wait at most GRACE_S for each further response.
        """
        attempts = max(1, ATTEMPTS_MAX // max(1, len(urls)))
        tasks = {asyncio.create_task(self._get(url, path, attempts)): url for url in urls}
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

    async def _get(self, url: str, path: str, proxy_attempts: int) -> dict[str, Any] | None:
        """GET a JSON object. Try a proxy again if its node is slow, down or refuses the token."""
        refusals = 0

        async def attempt(target: str) -> dict[str, Any] | None:
            nonlocal refusals
            if self.http.closed or refusals >= REFUSALS_MAX:
                return None
            try:
                async with self.http.get(target, timeout=REQUEST_TIMEOUT) as response:
                    if response.status == 401 or response.status >= 500:
                        refusals += 1
                        return None
                    if response.status != 200:
                        return {}
                    return msgspec.json.decode(await response.read(), type=dict[str, Any])
            except aiohttp.ClientError, OSError, TimeoutError, msgspec.MsgspecError:
                return {}

        return await race([url + path] * (proxy_attempts if self.may_be_proxy(url) else 1), attempt)


def _installation_of(view: dict[str, Any]) -> str:
    return str(view.get("installation_id") or "")


def _lock_group(status: dict[str, Any]) -> dict[str, Any]:
    """Return the lock Raft group's entry in a `/v1/raft/status` body, or {} if it has no leader."""
    for group in status.get("groups", ()):
        if group.get("group_id") == LOCK_GROUP and group.get("leader"):
            return dict(group)
    return {}
