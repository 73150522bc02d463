"""Measure a lock node's capacity: memory per held lock, keepalive cost and recovery time."""

import asyncio
import time
from dataclasses import dataclass
from pathlib import Path

from benchmarks.cluster import StreamLocks
from benchmarks.processes import cpu_s, rss_mib
from dss.base.ids import LOCK_GROUP
from dss.base.limits import (
    SESSION_HOLDS_MAX,
    SESSION_TTL_MS_DEFAULT,
    SESSION_TTL_MS_MAX,
    STREAM_IN_FLIGHT_MAX,
)
from dss.client.locks.sessions import KEEPALIVES_PER_TTL
from dss.server.core.locks.commands import LOG_CODEC, Acquire, Release, SessionCreate
from dss.server.core.machine import join_items
from dss.server.core.raft.messages import COMMAND, Entry
from dss.server.storage.files import OsFiles
from dss.server.storage.wal import Wal
from tools.cluster.http import metric
from tools.cluster.nodes import NodeProcesses

EXPIRATIONS = "dss_lock_session_expirations_total"
BATCH = min(1_000, STREAM_IN_FLIGHT_MAX)
KIB_PER_MIB = 1_024
SETTLE_S = 1.0
CONNECTIONS = 20
"""The number of stream connections that carry the session keepalives. Each stands for one client
process.
"""
TICK_S = 0.02
SESSION = "0" * 32
WRITE_ENTRIES = 2_000
RECOVERY_S_MAX = 120.0


async def memory_kib(nodes: NodeProcesses, held: int) -> float:
    """Return the leader's resident memory per held lock in KiB, including the log entries."""
    leader = nodes.lock_leader()
    pid = nodes.pid(leader)
    locks = StreamLocks([nodes.url(leader)])
    try:
        sessions = [
            await locks.session(worker)
            for worker in range((held + SESSION_HOLDS_MAX - 1) // SESSION_HOLDS_MAX)
        ]
        before = rss_mib(pid)
        for first in range(0, held, BATCH):
            await asyncio.gather(
                *(
                    locks.request(
                        "acquire",
                        {"session": sessions[n // SESSION_HOLDS_MAX], "name": f"held/{n}"},
                    )
                    for n in range(first, min(held, first + BATCH))
                )
            )
        await asyncio.sleep(SETTLE_S)
        return (rss_mib(pid) - before) * KIB_PER_MIB / held
    finally:
        await locks.close()


@dataclass(slots=True)
class KeepaliveResult:
    """The leader's CPU use under keepalive load, and the number of sessions that expired."""

    leader_percent: float
    keepalives_per_s: float
    expired: int


async def keep_alive(nodes: NodeProcesses, sessions: int, seconds: float) -> KeepaliveResult:
    """Create `sessions` sessions with the default TTL, and renew them at the SDK's rate."""
    leader = nodes.lock_leader()
    pid = nodes.pid(leader)
    streams = [StreamLocks([nodes.url(leader)]) for _ in range(CONNECTIONS)]
    try:
        session_ids: list[tuple[StreamLocks, str]] = []
        for first in range(0, sessions, BATCH):
            requests = [
                (streams[n % CONNECTIONS], {"ttl_ms": SESSION_TTL_MS_DEFAULT})
                for n in range(first, min(sessions, first + BATCH))
            ]
            responses = await asyncio.gather(
                *(stream.request("session.create", args) for stream, args in requests)
            )
            session_ids += [
                (stream, response["session"])
                for (stream, _), response in zip(requests, responses, strict=True)
            ]
        period_s = SESSION_TTL_MS_DEFAULT / 1_000 / KEEPALIVES_PER_TTL
        await _renew(session_ids, period_s, period_s)
        expired = await asyncio.to_thread(metric, nodes.url(leader), EXPIRATIONS)
        cpu, started_at = cpu_s(pid), time.perf_counter()
        sent = await _renew(session_ids, period_s, seconds)
        elapsed = time.perf_counter() - started_at
        percent = 100 * (cpu_s(pid) - cpu) / elapsed
        expired = await asyncio.to_thread(metric, nodes.url(leader), EXPIRATIONS) - expired
        await asyncio.gather(
            *(stream.request("session.end", {"session": each}) for stream, each in session_ids)
        )
        return KeepaliveResult(percent, sent / elapsed, int(expired))
    finally:
        for stream in streams:
            await stream.close()


async def _renew(
    session_ids: list[tuple[StreamLocks, str]], period_s: float, seconds: float
) -> int:
    """Renew each session once per period, evenly spread. Return the number of keepalives sent."""
    started_at = time.perf_counter()
    sent = 0
    pending: set[asyncio.Task[None]] = set()

    async def renew(share: list[tuple[StreamLocks, str]]) -> None:
        await asyncio.gather(
            *(stream.request("session.keepalive", {"session": s}) for stream, s in share)
        )

    while (elapsed := time.perf_counter() - started_at) < seconds:
        due = int(elapsed / period_s * len(session_ids))
        if due > sent:
            share = [session_ids[n % len(session_ids)] for n in range(sent, due)]
            sent = due
            task = asyncio.create_task(renew(share))
            pending.add(task)
            task.add_done_callback(pending.discard)
        await asyncio.sleep(TICK_S)
    await asyncio.gather(*pending)
    return sent


async def recovery_s(folder: Path, entries: int) -> float:
    """Return the seconds from starting a node until it has replayed `entries` log entries.

    The log is written while the node is stopped, because a running node would take a snapshot long
    before its log grew this large.
    """
    nodes = NodeProcesses(folder, (1, 0, 0))
    try:
        nodes.start()
        only = nodes.lock_leader()
        applied = _applied_index(nodes, only)
        nodes.stop()
        last = await asyncio.to_thread(write_log, folder / only / "wal", entries)
        assert last > applied
        started_at = time.perf_counter()
        nodes.start_node(only)
        while time.perf_counter() - started_at < RECOVERY_S_MAX:
            assert nodes.pid(only), nodes.report()
            if _applied_index(nodes, only) >= last:
                took = time.perf_counter() - started_at
                released = metric(nodes.url(only), "dss_lock_releases_total")
                assert released == (entries - 1) // 2, f"{released} releases were applied"
                return took
            await asyncio.sleep(0.05)
        raise RuntimeError(f"{entries} entries were not applied within {RECOVERY_S_MAX:.0f} s")
    finally:
        nodes.stop()


def _applied_index(nodes: NodeProcesses, name: str) -> int:
    groups = nodes.raft_groups(name)
    return next((each["applied_index"] for each in groups if each["group_id"] == LOCK_GROUP), 0)


def write_log(wal_folder: Path, entries: int) -> int:
    """Append `entries` alternating acquires and releases to the WAL, and return the last index."""
    wal, states = Wal.open(OsFiles(str(wal_folder)))
    state = states[LOCK_GROUP]
    index = state.entries[-1].index if state.entries else state.snapshot_index
    log_ms = state.entries[-1].log_ms if state.entries else state.snapshot_log_ms
    written = 0
    while written < entries:
        count = min(WRITE_ENTRIES, entries - written)
        batch = []
        for n in range(written, written + count):
            index += 1
            payload = join_items(1, [LOG_CODEC.encode_item(0, _command(n))])
            batch.append(Entry(index, state.term, COMMAND, log_ms, payload))
        wal.append(LOCK_GROUP, batch)
        wal.write()
        wal.sync()
        written += count
    wal.close()
    return index


def _command(n: int) -> SessionCreate | Acquire | Release:
    """Return the n-th command of a generated Raft log.

    Command 0 creates a session, and the rest acquire and release locks.
    """
    if n == 0:
        return SessionCreate(session=SESSION, ttl_ms=SESSION_TTL_MS_MAX)
    number = (n + 1) // 2  # also the fencing token, which starts at 1 in a new group
    name = f"bench/{number}"
    if n % 2:
        return Acquire(session=SESSION, name=name)
    return Release(session=SESSION, name=name, token=number)
