"""Measure the memory and restart time of DSS, NATS JetStream and RabbitMQ with a large backlog.

Each system in turn gets one queue with three replicas. The benchmark fills the queue with 1 KB
messages, kills all servers with SIGKILL, starts them again, and drains the queue. Memory is that of
the system's largest process. To limit DSS's queue nodes, set QUEUE_MEMORY_MIB.
"""

import argparse
import asyncio
import contextlib
import logging
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import uvloop
from rich.progress import Progress
from rich.table import Table

from benchmarks import cli, report
from benchmarks.processes import START_TIMEOUT_S, children, peak_rss_mib, rss_mib
from benchmarks.queue_clients import FILL_BATCH, FILL_CONCURRENCY, Client, Load, new_client
from benchmarks.queues import console, start_servers

RESULTS = Path(__file__).parent / "results" / "queue_backlog.json"
SYSTEMS = ("dss", "nats", "rabbitmq")
BODY_BYTES = 1_024
NUMBER_BYTES = 8
"""Each body starts with the message's number, so that the drain notices a lost message."""
LOAD = Load("backlog", FILL_CONCURRENCY * FILL_BATCH, FILL_BATCH)
SETTLE_S = 10.0
PROBE_TIMEOUT_S = 2.0
STALL_TIMEOUT_S = 120.0
COLUMNS = (
    "system", "fill, msg/s", "RSS empty, MiB", "RSS full, MiB", "peak RSS, MiB", "restart, s",
    "drain, msg/s",
)  # fmt: skip

Advance = Callable[[int], None]


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.queue_backlog", description=__doc__)
    parser.add_argument("--messages", type=int, default=1_000_000, help="the backlog's length")
    cli.add_choices(parser, "--only", SYSTEMS, "systems to measure")
    parser.add_argument("--output", type=Path, default=RESULTS, help="the JSON result file")
    arguments = parser.parse_args()
    if arguments.messages <= 0 or arguments.messages % FILL_BATCH:
        parser.error(f"--messages must be a positive multiple of {FILL_BATCH}")
    report.warn_if_busy(console)
    logging.disable(logging.ERROR)  # The peers' clients log every attempt to reconnect.
    table = Table(*COLUMNS, title=f"A backlog of {arguments.messages:,} messages of 1 KB")
    rows = []
    try:
        for system in arguments.only:
            with tempfile.TemporaryDirectory(prefix="dss-bench-") as folder:
                if row := uvloop.run(measure(system, Path(folder), arguments.messages)):
                    table.add_row(*row)
                    rows.append(row)
    finally:  # report partial results after a failure
        console.print(table)
    found = {"columns": COLUMNS, "rows": rows}
    report.write_json(arguments.output, [], {"messages": arguments.messages}, {"found": found})


async def measure(system: str, folder: Path, count: int) -> list[str]:
    """Return one system's cells for COLUMNS, or none if the system is not installed."""
    async with contextlib.AsyncExitStack() as stack:
        started = await start_servers(system, folder, stack)
        if started is None:
            return []
        title, servers = started
        await servers.create(LOAD)
        progress = stack.enter_context(Progress(console=console, transient=True))
        task = progress.add_task(f"{title}: fill and drain", total=2 * count)

        def advance(messages: int) -> None:
            progress.advance(task, messages)

        empty_mib = _largest(servers, rss_mib)
        client = await _connect(system, servers)
        fill_s = await _fill(client, count, advance)
        await client.close()
        await asyncio.sleep(SETTLE_S)
        full_mib, peak_mib = _largest(servers, rss_mib), _largest(servers, peak_rss_mib)

        for node in servers.nodes:
            node.kill_tree()
        killed_at = time.perf_counter()
        for node in servers.nodes:
            node.start_again()
        client = await _connect(system, servers)
        stack.push_async_callback(client.close)
        first_at, last_at = await _drain(client, count, advance)
        peak_mib = max(peak_mib, _largest(servers, peak_rss_mib))
    figures = (count / fill_s, empty_mib, full_mib, peak_mib)
    restart, drain = f"{first_at - killed_at:.1f}", f"{count / (last_at - first_at):,.0f}"
    return [title, *(f"{each:,.0f}" for each in figures), restart, drain]


def _largest(servers: Any, memory_mib: Callable[[int], float]) -> float:
    return max(memory_mib(pid) for node in servers.nodes for pid in (node.pid, *children(node.pid)))


async def _connect(system: str, servers: Any) -> Client:
    """Return a client as soon as the queue has accepted a probe, which is an empty message."""
    deadline = time.perf_counter() + START_TIMEOUT_S
    while True:
        client = new_client(system, servers.address)
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_S):
                await client.open()
                await client.send(LOAD.queue, b"")
        except Exception:  # Each system's client has its own errors while the servers start.
            if time.perf_counter() > deadline:
                raise
            with contextlib.suppress(Exception):
                await client.close()
            await asyncio.sleep(0.1)
        else:
            return client


async def _fill(client: Client, count: int, advance: Advance) -> float:
    """Send `count` numbered messages, and return the seconds that it took."""
    firsts, filler = iter(range(0, count, FILL_BATCH)), os.urandom(BODY_BYTES - NUMBER_BYTES)

    async def send() -> None:
        for first in firsts:
            numbers = range(first, first + FILL_BATCH)
            await client.send_batch(
                LOAD.queue, [n.to_bytes(NUMBER_BYTES) + filler for n in numbers]
            )
            advance(FILL_BATCH)

    started_at = time.perf_counter()
    await asyncio.gather(*(send() for _ in range(FILL_CONCURRENCY)))
    return time.perf_counter() - started_at


async def _drain(client: Client, count: int, advance: Advance) -> tuple[float, float]:
    """Consume until every message has arrived. Return the times of the first and the last one."""
    seen = bytearray(count)
    first_at = last_at = 0.0

    def on_ack(bodies: Sequence[Any]) -> None:
        nonlocal first_at, last_at
        for body in filter(None, bodies):
            seen[int.from_bytes(body[:NUMBER_BYTES])] = 1
        last_at = time.perf_counter()
        first_at = first_at or last_at

    # RabbitMQ's adapter reports only full batches, so fill up the last one with probes.
    consumer = asyncio.create_task(client.consume(LOAD, on_ack))
    await client.send_batch(LOAD.queue, [b""] * FILL_BATCH)
    started_at, received = time.perf_counter(), 0
    while received < count:
        if (await asyncio.wait([consumer], timeout=0.5))[0]:
            consumer.result()
        if time.perf_counter() - (last_at or started_at) > STALL_TIMEOUT_S:
            raise RuntimeError(f"{count - received} of {count} messages never arrived")
        previous, received = received, seen.count(1)
        advance(received - previous)
    while consumer.cancel():  # a client can swallow a cancellation that races a timeout
        await asyncio.wait([consumer], timeout=1.0)
    return first_at, last_at


if __name__ == "__main__":
    main()
