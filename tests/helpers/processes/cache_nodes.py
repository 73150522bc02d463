"""Cache node processes that share one backing store, and a client that uses all of them."""

import asyncio
import http.client
import itertools
import threading
import time
from contextlib import asynccontextmanager, suppress
from pathlib import Path

from helpers.processes.dss_up import request
from helpers.processes.fault_proxy import FaultProxy
from helpers.processes.nodes import NodeProcesses


class CacheNodes(NodeProcesses):
    """A cluster of `nodes` cache nodes. The lock and queue nodes in their peer lists do not run.

    Args:
        memory_url: the URL of the backing store. If empty, the nodes share one SQLite file.
    """

    def __init__(self, data_dir: Path, nodes: int, memory_url: str = "") -> None:
        super().__init__(data_dir, (0, 0, nodes), {"MEMORY_URL": memory_url} if memory_url else {})

    def route_through(self, proxy: FaultProxy, redis_port: int) -> None:
        """Route peer and Redis connections through the proxy. Call this before `start`.

        The proxy's rules refer to the backing store as `redis`.
        """
        self.route_peers(self.all_names(), proxy.listen)
        for name in self.all_names():
            (port,) = proxy.listen([(name, "redis", redis_port)])
            self.env_of(name)["MEMORY_URL"] = f"redis://127.0.0.1:{port}/0"

    def failed_over_nodes(self, *names: str) -> list[str]:
        """Return the unavailable nodes whose keys have been taken over by one of `names`."""
        found = []
        for name in names:
            reply = request("GET", f"{self.url(name)}/v1/cache:stats")
            found += reply.body["stands_in_for"] if reply.status == 200 else []
        return found

    def metric_total(self, metric: str) -> float:
        """Return the sum of a metric over all nodes. Every node must export the metric."""
        total = 0.0
        for url in self.urls("cache"):
            lines = request("GET", f"{url}/metrics").body.decode().splitlines()
            (line,) = (line for line in lines if line.startswith(metric))
            total += float(line.split()[-1])
        return total


@asynccontextmanager
async def load_balancer(nodes, names):
    """Yield a URL whose connections go to the nodes in turn. The list `names` may change."""
    ports = (nodes.port(names[n % len(names)]) for n in itertools.count())

    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
        writer.close()

    async def accept(reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", next(ports))
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    tasks = []
    async with await asyncio.start_server(
        lambda *ends: tasks.append(asyncio.create_task(accept(*ends))), "127.0.0.1", 0
    ) as server:
        yield nodes.url("cache-1").rpartition(":")[0] + f":{server.sockets[0].getsockname()[1]}"
        await asyncio.gather(*tasks)


class CacheClient(threading.Thread):
    """A thread that writes keys through one node and reads them back through another.

    If a node refuses the connection because it is shutting down, the client uses the next node. Any
    other error counts as a failure and is not retried.
    """

    def __init__(self, cluster: CacheNodes, number: int, stop: threading.Event) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.number = number
        self.stopped = stop
        self.names = cluster.names("cache")
        self.next_node = number
        self.done = 0
        self.failures: list[str] = []
        self.longest_s = 0.0
        self.connections: dict[str, http.client.HTTPConnection] = {}

    def run(self) -> None:
        while not self.stopped.is_set():
            self.done += 1
            key, value = f"of-{self.number}-{self.done % 20}", b"%d" % self.done
            self.send_request("PUT", key, value)
            found = self.send_request("GET", key)
            if found != value:
                self.failures.append(f"{key}: read {found!r} after {value!r} was written")
        for connection in self.connections.values():
            connection.close()

    def send_request(self, method: str, key: str, body: bytes | None = None) -> bytes:
        """Send a request to the next node that accepts a connection, and return the body."""
        for _ in range(100):
            self.next_node += 1
            name = self.names[self.next_node % len(self.names)]
            began = time.monotonic()
            try:
                connection = self.connect(name)
                connection.request(method, f"/v1/cache/{key}", body)
                reply = connection.getresponse()
                data = reply.read()
            except ConnectionRefusedError:
                self.connections.pop(name).close()
                continue
            except (OSError, http.client.HTTPException) as error:
                self.failures.append(f"{name} {method} {key}: {error!r}")
                self.connections.pop(name).close()
                return b""
            took_s = time.monotonic() - began
            self.longest_s = max(self.longest_s, took_s)
            if reply.status >= 300:
                self.failures.append(f"{name} {method} {key} in {took_s:.2f} s: {data!r}")
            if reply.getheader("Connection") == "close":
                self.connections.pop(name).close()
            return data
        raise AssertionError("no node accepts a connection")

    def connect(self, name: str) -> http.client.HTTPConnection:
        if name not in self.connections:
            port = self.cluster.port(name)
            self.connections[name] = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        return self.connections[name]
