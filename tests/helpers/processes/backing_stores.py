"""Real backing stores for tests: Redis servers, Sentinels, and direct access to their data.

Each server runs on a free port, in a temporary directory, with durable settings by default.
`REDIS_SERVER` names the program to start. Without it, redis-server or else valkey-server is used.
"""

import os
import shutil
import socket
import sqlite3
import subprocess
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

import pytest
import redis

from dss.server.backing_store import open_store
from dss.server.backing_store.ports import BackingStore
from helpers.controlled_clock import external_server
from helpers.processes.free_ports import free_port
from helpers.waiting import run

VALKEY: Final = shutil.which("valkey-server")


def server_program() -> str:
    """Return the path of the Redis server program, or skip the test if none is installed."""
    wanted = os.environ.get("REDIS_SERVER")
    program = shutil.which(wanted or "redis-server")
    if program is None and wanted is None:
        program = VALKEY
    if program is None:
        wanted = wanted or "redis-server"
        pytest.skip(f"{wanted} is not installed: install it, or have REDIS_SERVER name another")
    return program


@contextmanager
def redis_server(
    folder: Path, *settings: str, port: int = 0, host: str = "127.0.0.1", program: str | None = None
) -> Iterator[int]:
    """Run a Redis server and yield its port. `program` defaults to `server_program()`."""
    program = program or server_program()
    if port == 0:
        port = free_port()
    wanted = settings or ("--appendonly", "yes", "--appendfsync", "always")
    process = subprocess.Popen(
        [program, "--port", str(port), "--bind", host, "--dir", str(folder), *wanted],
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    try:
        deadline = time.monotonic() + 60
        while time.monotonic() < deadline:
            with suppress(OSError), socket.create_connection((host, port), 0.5):
                break
            time.sleep(0.02)
        with external_server():
            yield port
    finally:
        process.terminate()
        with suppress(subprocess.TimeoutExpired):  # Redis does not exit during its first AOF write.
            process.wait(15)
        process.kill()
        process.wait()


@contextmanager
def sentinel(folder: Path, master: int, *settings: str) -> Iterator[int]:
    """Run a Sentinel that monitors the Redis on port `master` as `main`, and yield its port."""
    program, port = server_program(), free_port()
    file = folder / "sentinel.conf"
    lines = ("bind 127.0.0.1", f"port {port}", f"dir {folder}",
             f"sentinel monitor main 127.0.0.1 {master} 1", *settings)  # fmt: skip
    file.write_text("\n".join(lines) + "\n")
    process = subprocess.Popen(
        [program, str(file), "--sentinel"], stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL
    )
    try:
        with external_server():
            yield port
    finally:
        process.terminate()
        process.wait(60)


class RedisKeys:
    """Direct access to the Redis data of cluster `test`, to simulate data loss and rollbacks."""

    def __init__(self, url: str) -> None:
        self.client = redis.Redis.from_url(url)

    def copy(self) -> dict[bytes, bytes]:
        return {key: self.client.dump(key) for key in self.client.scan_iter("*")}

    def restore(self, copy: dict[bytes, bytes]) -> None:
        self.client.flushall()
        for key, value in copy.items():
            self.client.restore(key, 0, value)

    def flush(self) -> None:
        self.client.flushall()

    def forget_slot(self, slot: int) -> None:
        assert self.client.delete(f"dss:{{test}}:slot:{slot}") == 1

    def close(self) -> None:
        self.client.close()


class SqliteRows:
    """Direct access to a SQLite backing store, with the same methods as RedisKeys."""

    def __init__(self, url: str) -> None:
        self.database = sqlite3.connect(url.removeprefix("sqlite://"), isolation_level=None)

    def copy(self) -> dict[str, list[tuple[object, ...]]]:
        return {
            table: self.database.execute(f"SELECT * FROM {table}").fetchall()
            for table in ("slots", "floors", "lines")
        }

    def restore(self, copy: dict[str, list[tuple[object, ...]]]) -> None:
        self.flush()
        for table, rows in copy.items():
            for row in rows:
                marks = ", ".join("?" * len(row))
                self.database.execute(f"INSERT INTO {table} VALUES ({marks})", row)

    def flush(self) -> None:
        for table in ("slots", "floors", "lines"):
            self.database.execute(f"DELETE FROM {table}")

    def forget_slot(self, slot: int) -> None:
        self.database.execute("DELETE FROM floors WHERE slot=?", (slot,))
        assert self.database.execute("DELETE FROM slots WHERE slot=?", (slot,)).rowcount == 1

    def close(self) -> None:
        self.database.close()


@contextmanager
def tampered(url: str) -> Iterator[RedisKeys | SqliteRows]:
    """Yield direct access to the data of the backing store at `url`, bypassing the cache."""
    found = SqliteRows(url) if url.startswith("sqlite") else RedisKeys(url)
    try:
        yield found
    finally:
        found.close()


def run_with_memory(url: str, *scenarios: Callable[[BackingStore], Awaitable[None]]) -> None:
    """Run each scenario with its own connection to the backing store at `url`."""

    async def main() -> None:
        for scenario in scenarios:
            memory = open_store(url, "test")
            await memory.start()
            try:
                await scenario(memory)
            finally:
                await memory.stop()

    run(main())
