"""Runs PySyncObj's ReplLockManager for the lock benchmark: three processes with a 10 ms tick.

PySyncObj writes nothing to disk here. It has no wait queue (clients must poll a held lock), so
contended locks are not measured. The load is generated inside the leader's process, which is its
fastest configuration.

`python -m benchmarks.pysync PORT PEER_PORT PEER_PORT` runs one node. The node reads one JSON
command per line from stdin, and writes one JSON response per line.
"""

import asyncio
import contextlib
import json
import sys
import threading
import time
from typing import Any

from benchmarks.measure import Round, summary
from tools.cluster.ports import free_port

PERIOD_S = 0.01
LEADER_TIMEOUT_S = 15.0


class Driver:
    """Generates lock load from callbacks on PySyncObj's own thread, to avoid thread switches."""

    def __init__(self, node: Any, locks: Any) -> None:
        self._node = node
        self._locks = locks

    def is_leader(self) -> bool:
        status = self._node.getStatus()
        return bool(status["leader"] is not None and status["leader"] == status["self"])

    def run(self, in_flight: int, seconds: float) -> list[float]:
        """Run `in_flight` workers on uncontended locks, and return the latencies in seconds."""
        locks = self._locks
        until = time.perf_counter() + seconds
        latencies: list[float] = []
        left = in_flight
        ended = threading.Event()

        def start(worker: int, n: int) -> None:
            nonlocal left
            started_at = time.perf_counter()
            if started_at >= until:
                left -= 1
                if left == 0:
                    ended.set()
                return
            name = f"bench/{worker}/{n}"

            def acquired(result: bool, error: int) -> None:
                if not result:
                    raise RuntimeError(f"PySyncObj refused {name}: {error}")
                locks.release(name, callback=released)

            def released(result: Any, error: int) -> None:
                latencies.append(time.perf_counter() - started_at)
                start(worker, n + 1)

            locks.tryAcquire(name, callback=acquired)

        for worker in range(in_flight):
            start(worker, 0)
        if not ended.wait(seconds + 30):
            raise RuntimeError("PySyncObj did not finish its cycles within 30 s of the deadline")
        return latencies


def serve(port: str, others: list[str]) -> None:
    from pysyncobj import SyncObj, SyncObjConf  # type: ignore[import-untyped]
    from pysyncobj.batteries import ReplLockManager  # type: ignore[import-untyped]

    manager = ReplLockManager(autoUnlockTime=75)
    node = SyncObj(
        f"127.0.0.1:{port}",
        [f"127.0.0.1:{other}" for other in others],
        consumers=[manager],
        conf=SyncObjConf(autoTickPeriod=PERIOD_S, appendEntriesPeriod=PERIOD_S),
    )
    driver = Driver(node, manager)
    for line in sys.stdin:
        command = json.loads(line)
        response: Any = driver.is_leader()
        if "seconds" in command:
            response = driver.run(command["in_flight"], command["seconds"])
        print(json.dumps(response), flush=True)
    manager.destroy()
    node.destroy()


class PySync:
    """A three-node PySyncObj cluster. `measure` runs the load inside the leader."""

    def __init__(self) -> None:
        self._nodes: list[asyncio.subprocess.Process] = []

    async def __aenter__(self) -> PySync:
        ports = [str(free_port()) for _ in range(3)]
        for port in ports:
            others = [other for other in ports if other != port]
            self._nodes.append(
                await asyncio.create_subprocess_exec(
                    sys.executable, "-m", "benchmarks.pysync", port, *others,
                    stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
                    stderr=asyncio.subprocess.DEVNULL, limit=1 << 26,
                )
            )  # fmt: skip
        return self

    async def _request(self, node: asyncio.subprocess.Process, command: dict[str, Any]) -> Any:
        assert node.stdin is not None
        assert node.stdout is not None
        node.stdin.write(json.dumps(command).encode() + b"\n")
        return json.loads(await node.stdout.readline())

    async def _leader(self) -> asyncio.subprocess.Process:
        until = time.monotonic() + LEADER_TIMEOUT_S
        while time.monotonic() < until:
            for node in self._nodes:
                if await self._request(node, {}):
                    return node
            await asyncio.sleep(0.1)
        raise RuntimeError("PySyncObj has no leader")

    async def measure(self, in_flight: int, seconds: float) -> Round:
        leader = await self._leader()
        command = {"in_flight": in_flight, "seconds": seconds}
        started_at = time.perf_counter()
        latencies = await self._request(leader, command)
        return summary(len(latencies), latencies, time.perf_counter() - started_at)

    async def __aexit__(self, *_: object) -> None:
        for node in self._nodes:
            with contextlib.suppress(ProcessLookupError):
                node.kill()
            await node.wait()


if __name__ == "__main__":
    serve(sys.argv[1], sys.argv[2:])
