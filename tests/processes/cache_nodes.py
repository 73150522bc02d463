"""Cache nodes as processes of their own over one main memory, and clients that ask all of them.

What must not live here: what must hold.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from pathlib import Path

from cluster_process import environment, request
from fault_proxy import FaultProxy
from node_processes import NodeProcesses

from dss.topology.model import cluster_of
from dss.topology.render_local import render_local


class CacheNodes(NodeProcesses):
    """`nodes` cache nodes; the lock and queue nodes that they know of do not run.

    Args:
        memory_url: their main memory; empty: one SQLite file.
    """

    def __init__(self, data_dir: Path, nodes: int, memory_url: str = "") -> None:
        super().__init__(data_dir, (0, 0, nodes))
        rendered = render_local(
            cluster_of(1, 1, nodes),
            data_dir,
            base_port=self.base_port,
            cluster_secret="only-for-tests-0123456789",
        )
        memory = {"MEMORY_URL": memory_url} if memory_url else {}
        self._env = {
            node.id: {**environment(), **node.env, **memory}
            for node in rendered
            if node.role == "cache"
        }

    def env_of(self, name: str) -> dict[str, str]:
        return self._env[name]

    def lead_through(self, proxy: FaultProxy, redis_port: int) -> None:
        """Before the start: they reach each other, and the main memory `redis`, by the proxy."""
        for name, env in self._env.items():
            peers = json.loads(env["CACHE_PEERS"])
            for peer in peers:
                if peer["id"] != name:
                    (peer["peer_port"],) = proxy.listen([(name, peer["id"], peer["peer_port"])])
            (port,) = proxy.listen([(name, "redis", redis_port)])
            env.update(CACHE_PEERS=json.dumps(peers), MEMORY_URL=f"redis://127.0.0.1:{port}/0")

    def stood_in_for(self, *names: str) -> list[str]:
        """The other nodes whose keys these serve."""
        found = []
        for name in names:
            reply = request("GET", f"{self.url(name)}/v1/cache:stats")
            found += reply.body["stands_in_for"] if reply.status == 200 else []
        return found

    def total(self, metric: str) -> float:
        """Over all nodes; each must have it."""
        total = 0.0
        for url in self.urls("cache"):
            lines = request("GET", f"{url}/metrics").body.decode().splitlines()
            (line,) = (line for line in lines if line.startswith(metric))
            total += float(line.split()[-1])
        return total


class CacheClient(threading.Thread):
    """Writes its own keys and reads them back through another node each time; repeats nothing.

    A node that is about to go says so with an answer (`Connection: close`), then refuses
    connections: the client asks the next node. Anything else is a failure.
    """

    def __init__(self, cluster: CacheNodes, number: int, stop: threading.Event) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.number = number
        self.ended = stop
        self.names = cluster.names("cache")
        self.turn = number
        self.done = 0
        self.failures: list[str] = []
        self.longest_s = 0.0
        self.connections: dict[str, http.client.HTTPConnection] = {}

    def run(self) -> None:
        while not self.ended.is_set():
            self.done += 1
            key, value = f"of-{self.number}-{self.done % 20}", b"%d" % self.done
            self.ask("PUT", key, value)
            found = self.ask("GET", key)
            if found != value:
                self.failures.append(f"{key}: read {found!r} after {value!r} was written")
        for connection in self.connections.values():
            connection.close()

    def ask(self, method: str, key: str, body: bytes | None = None) -> bytes:
        """Of the next node that takes a connection."""
        for _ in range(100):
            self.turn += 1
            name = self.names[self.turn % len(self.names)]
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
        raise AssertionError("nobody takes a connection")

    def connect(self, name: str) -> http.client.HTTPConnection:
        if name not in self.connections:
            port = self.cluster.port(name)
            self.connections[name] = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        return self.connections[name]
