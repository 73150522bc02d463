"""Measure failover: the time from `kill -9` of the leader until a new acquire is granted.

DSS and etcd are measured in the same way. A client of a surviving node starts a new acquire every
ATTEMPT_INTERVAL_S, and the first grant ends the trial. The result therefore does not depend on a
client library's timeouts or backoff.
"""

import asyncio
import statistics
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

from benchmarks.cluster import StreamLocks
from tools.cluster.nodes import NodeProcesses

if TYPE_CHECKING:
    from benchmarks.etcd import Etcd

ATTEMPT_INTERVAL_S = 0.005
TIMEOUT_S = 20.0
SLOW_S = 0.5
"""A longer failover has usually needed a second election."""
SETTLE_S = 0.5
"""The time that a restarted node gets to settle as a follower before the next trial."""

Acquire = Callable[[int], Awaitable[Any]]
"""`acquire(n)` acquires a lock whose name is unique to attempt `n`, or raises."""


@dataclass(slots=True)
class Failovers:
    """The failover time of each trial, in seconds."""

    trials_s: list[float]

    @property
    def median_s(self) -> float:
        return statistics.median(self.trials_s)

    @property
    def slow(self) -> int:
        """The number of trials that took longer than SLOW_S."""
        return sum(each > SLOW_S for each in self.trials_s)

    @property
    def p99_s(self) -> float:
        """The 99th percentile, which is the maximum for up to 100 trials."""
        ordered = sorted(self.trials_s)
        return ordered[min(len(ordered) - 1, len(ordered) * 99 // 100)]


async def with_retries[Value](request: Callable[[], Awaitable[Value]]) -> Value:
    """Retry `request` for up to TIMEOUT_S, because a restarted node may not know the leader yet."""
    until = time.monotonic() + TIMEOUT_S
    while True:
        try:
            return await request()
        except Exception:  # each client library has its own error types
            if time.monotonic() > until:
                raise
            await asyncio.sleep(SETTLE_S / 10)


async def first_grant_s(acquire: Acquire, first: int, since: float) -> float:
    """Keep starting lock acquires until one succeeds, and return the seconds elapsed since `since`.

    `since` is a `perf_counter` value. `acquire` is called with `first`, `first + 1` and so on.
    """
    loop = asyncio.get_running_loop()
    granted: asyncio.Future[float] = loop.create_future()
    attempts: set[asyncio.Task[None]] = set()

    async def attempt(n: int) -> None:
        try:
            await acquire(n)
        except Exception:  # errors are expected until there is a new leader
            await asyncio.sleep(0)
            return
        if not granted.done():
            granted.set_result(time.perf_counter() - since)

    n = first
    while not granted.done():
        if time.perf_counter() - since > TIMEOUT_S:
            raise RuntimeError(f"no grant within {TIMEOUT_S:.0f} s of killing the leader")
        task = asyncio.create_task(attempt(n))
        attempts.add(task)
        task.add_done_callback(attempts.discard)
        n += 1
        await asyncio.wait([granted], timeout=ATTEMPT_INTERVAL_S)
    for task in list(attempts):
        task.cancel()
    await asyncio.gather(*attempts, return_exceptions=True)
    return granted.result()


async def dss(nodes: NodeProcesses, trials: int) -> Failovers:
    """Measure `trials` failovers of DSS, over its WebSocket API. All nodes must be running."""
    trials_s = []
    for trial in range(trials):
        leader = nodes.lock_leader()
        survivor = next(nodes.url(name) for name in nodes.running() if name != leader)
        locks = StreamLocks([survivor])
        try:
            session = await with_retries(partial(locks.session, 0))

            def acquire(
                n: int, trial: int = trial, locks: StreamLocks = locks, session: str = session
            ) -> Awaitable[Any]:
                args = {"session": session, "owner": "main", "name": f"failover/{trial}/{n}"}
                return locks.request("acquire", args)

            await with_retries(partial(acquire, -1))
            nodes.kill(leader)
            trials_s.append(await first_grant_s(acquire, 0, time.perf_counter()))
        finally:
            await locks.close()
        nodes.start_node(leader)
        nodes.wait_ready()
        await asyncio.sleep(SETTLE_S)
    return Failovers(trials_s)


async def etcd(cluster: Etcd, trials: int) -> Failovers:
    """Measure `trials` failovers of etcd. All nodes must be running."""
    from benchmarks.etcd import EtcdLocks  # needs grpcio, which is optional

    trials_s = []
    for trial in range(trials):
        leader = await cluster.leader()
        survivor = next(each for each in cluster.addresses() if each != leader)
        locks = EtcdLocks(survivor)
        try:
            lease = await with_retries(partial(locks.lease, 0))

            def acquire(
                n: int, trial: int = trial, locks: EtcdLocks = locks, lease: int = lease
            ) -> Awaitable[Any]:
                return locks.acquire(f"failover/{trial}/{n}", lease)

            await with_retries(partial(acquire, -1))
            number = cluster.kill(leader)
            trials_s.append(await first_grant_s(acquire, 0, time.perf_counter()))
        finally:
            await locks.close()
        await cluster.restart(number)
        await asyncio.sleep(SETTLE_S)
    return Failovers(trials_s)
