"""A temporary `dss up` cluster, and the load generators that run against DSS nodes.

Each generator has a `cycle` method, which runs one iteration of its workload (see
`benchmarks.measure.Cycle`).
"""

import base64
import os
from collections import deque
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
from yarl import URL

from benchmarks.processes import ChildProcess, children, node_id, wait_ready
from dss.base.errors import DssError
from dss.base.limits import WAIT_MS_MAX
from dss.client import Client
from dss.client.transport.stream import Stream
from tools.cluster.host_faults import sync_delay_env
from tools.cluster.local import LocalCluster

SESSION_TTL_MS = 600_000
CACHE_KEYS = 256
CACHE_VALUE = b"x" * 100
QUEUE = "bench"

_JSON = {"Content-Type": "application/json"}
_encode = msgspec.json.encode
_decode = msgspec.json.decode


class Cluster(LocalCluster):
    """A `dss up` cluster of 3 lock, 3 queue and 2 cache nodes, with its data in `folder`."""

    def __init__(self, folder: Path, *, tls: bool = False, sync_delay_ms: float = 0) -> None:
        super().__init__(folder / "dss", (3, 3, 2), sync_delay_env(sync_delay_ms))
        self.tls = tls
        self.lock, self.queue, self.cache = map(self.urls, self.counts)
        self.up = ChildProcess(self.up_command(), folder / "dss-up.log", env=os.environ | self.env)

    async def ready(self) -> None:
        """Wait for all nodes, since even an unused one skews the results if it keeps restarting."""
        urls = [*self.lock, *self.queue, *self.cache]
        await wait_ready([f"{url}/readyz" for url in urls], self.up)

    def pid(self, name: str) -> int:
        return next((pid for pid in children(self.up.pid) if node_id(pid) == name), 0)

    def report(self) -> str:
        return self.up.log.read_text(errors="replace")

    def stop(self) -> None:
        self.up.stop()


def check_status(status: int, body: Any, operation: str) -> Any:
    if status >= 300:
        raise RuntimeError(f"{operation}: {status} {body!r}")
    return body


class Http:
    """An HTTP client with a keep-alive pool. An error response aborts the benchmark."""

    def __init__(self) -> None:
        self.session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))

    async def post(self, url: str, body: Any) -> Any:
        target = URL(url, encoded=True)
        async with self.session.post(target, data=_encode(body), headers=_JSON) as response:
            return check_status(response.status, _decode(await response.read()), url)

    async def get(self, url: str) -> bytes:
        async with self.session.get(URL(url, encoded=True)) as response:
            data = await response.read()
            if response.status != 200:
                raise RuntimeError(f"{url}: {response.status} {data[:300]!r}")
            return data

    async def close(self) -> None:
        await self.session.close()


class SdkLocks:
    """Generates a locking workload through one shared SDK client, with the default session TTL."""

    def __init__(self, client: Client) -> None:
        self._client = client

    async def cycle(self, worker: int, n: int) -> int:
        """Acquire and release an uncontended lock."""
        async with self._client.lock(f"bench/{worker}/{n}"):
            return 1

    async def hand_off(self, worker: int, n: int) -> int:
        """Acquire and release the one lock that all workers contend for."""
        async with self._client.lock("bench/one", wait=None):
            return 1


class StreamLocks:
    """Generates lock load over DSS's WebSocket protocol directly, with one session per worker.

    This bypasses the SDK's lock API, including its keepalives and retries. The results therefore
    show the nodes' capacity, not the throughput that an application gets through the SDK.
    """

    def __init__(self, urls: list[str]) -> None:
        self._stream = Stream(urls)
        self._sessions: dict[int, str] = {}
        self._wait_queue: deque[int] = deque()
        self.out_of_order = 0
        """How often the contended lock in `hand_off` was not granted to the longest-waiting
        worker.
        """

    async def request(self, op: str, args: dict[str, Any]) -> Any:
        try:
            status, body = await self._stream.request(op, args)
        except DssError as error:
            raise RuntimeError(f"{op}: {error.code} {error.message}") from error
        return check_status(status, body, op)

    async def session(self, worker: int) -> str:
        """Return the worker's session id, creating the session on first use."""
        session = self._sessions.get(worker)
        if session is None:
            created = await self.request("session.create", {"ttl_ms": SESSION_TTL_MS})
            session = self._sessions[worker] = created["session"]
        return session

    async def cycle(self, worker: int, n: int) -> int:
        """Acquire and release an uncontended lock."""
        session = await self.session(worker)
        name = f"bench/{worker}/{n}"
        held = await self.request("acquire", {"session": session, "name": name})
        await self.request("release", {"session": session, "name": name, "token": held["token"]})
        return 1

    async def hand_off(self, worker: int, n: int) -> int:
        """Acquire and release the one lock that all workers contend for."""
        session = await self.session(worker)
        args = {"session": session, "name": "bench/one", "wait_ms": WAIT_MS_MAX}
        self._wait_queue.append(worker)
        held = await self.request("acquire", args)
        if self._wait_queue[0] == worker:
            self._wait_queue.popleft()
        else:
            self.out_of_order += 1
            self._wait_queue.remove(worker)
        token = held["token"]
        await self.request("release", {"session": session, "name": "bench/one", "token": token})
        return 1

    async def close(self) -> None:
        await self._stream.close()


class HttpLocks:
    """Generates uncontended lock load over HTTP: one acquire and one release per iteration."""

    def __init__(self, http: Http, url: str) -> None:
        self._http = http
        self._url = url
        self._sessions: dict[int, str] = {}

    async def cycle(self, worker: int, n: int) -> int:
        session = self._sessions.get(worker)
        if session is None:
            created = await self._http.post(f"{self._url}/v1/sessions", {"ttl_ms": SESSION_TTL_MS})
            session = self._sessions[worker] = created["session"]
        lock = f"{self._url}/v1/locks/bench-{worker}-{n}"
        held = await self._http.post(f"{lock}/acquire", {"session": session})
        await self._http.post(f"{lock}/release", {"session": session, "token": held["token"]})
        return 1


class HttpQueues:
    """Generates queue load over HTTP, with the workers spread evenly over the nodes.

    Each iteration sends, receives and acknowledges `batch` messages.
    """

    def __init__(self, http: Http, urls: list[str], batch: int) -> None:
        self._http = http
        self._urls = [f"{url}/v1/queues/{QUEUE}" for url in urls]
        self._batch = batch

    async def create(self) -> None:
        async with self._http.session.put(self._urls[0], data=b"{}", headers=_JSON) as response:
            check_status(response.status, await response.text(), "create queue")

    async def cycle(self, worker: int, n: int) -> int:
        url = self._urls[worker % len(self._urls)]
        batch = self._batch
        if batch == 1:
            await self._http.post(f"{url}/messages", {"body": {"worker": worker, "n": n}})
        else:
            messages = [{"body": {"worker": worker, "n": n, "i": i}} for i in range(batch)]
            sent = await self._http.post(f"{url}/messages", {"messages": messages})
            if not all(result["ok"] for result in sent["results"]):
                raise RuntimeError(f"send: {sent['results']!r}")
        received = await self._http.post(f"{url}/receive", {"max": batch, "wait_ms": 1_000})
        receipts = [message["receipt"] for message in received["messages"]]
        if not receipts:
            return 0
        acked = await self._http.post(f"{url}/ack", {"receipts": receipts})
        return sum(1 for result in acked["results"] if result["ok"])


class HttpCache:
    """Generates cache hits over HTTP. Call `fill` first, so that the node has every key cached."""

    def __init__(self, http: Http, url: str) -> None:
        self._http = http
        self._keys = [f"{url}/v1/cache/bench-{i}" for i in range(CACHE_KEYS)]

    async def fill(self) -> None:
        for key in self._keys:
            async with self._http.session.put(key, data=CACHE_VALUE) as response:
                check_status(response.status, await response.text(), "cache put")
            await self._http.get(key)

    async def cycle(self, worker: int, n: int) -> int:
        value = await self._http.get(self._keys[(worker * 7 + n) % CACHE_KEYS])
        if value != CACHE_VALUE:
            raise RuntimeError(f"unexpected cache value: {base64.b64encode(value)!r}")
        return 1
