"""Start and stop the processes under test, and read their CPU time and memory from /proc."""

import asyncio
import contextlib
import os
import signal
import subprocess
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import IO, Any

import aiohttp

from dss.base.trust import client_context
from dss.client.transport.http import http_session

START_TIMEOUT_S = 180.0
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class ChildProcess:
    """A child process that logs to a file. `stop` sends SIGTERM, then SIGKILL after 15 s."""

    def __init__(
        self,
        arguments: Sequence[str],
        log: Path,
        cwd: Path | None = None,
        env: dict[str, str] | None = None,
    ) -> None:
        self.log = log
        self._start = partial(
            subprocess.Popen, list(arguments), stderr=subprocess.STDOUT, cwd=cwd, env=env
        )
        self._out: IO[bytes] = log.open("wb")
        self.process: subprocess.Popen[Any] = self._start(stdout=self._out)

    @property
    def pid(self) -> int:
        return self.process.pid

    def check(self) -> None:
        if self.process.poll() is not None:
            tail = self.log.read_text(errors="replace")[-2_000:]
            raise RuntimeError(
                f"{self.process.args!r} exited with code {self.process.returncode}:\n{tail}"
            )

    def kill(self) -> None:
        """Send SIGKILL, and wait for the process to exit."""
        self.process.kill()
        self.process.wait()
        self._out.close()

    def kill_tree(self) -> None:
        """Send SIGKILL to the process and all its descendants."""
        for pid in [self.pid, *children(self.pid)]:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        self.process.wait()

    def start_again(self) -> None:
        """Run the same command again, after `kill_tree`."""
        self.process = self._start(stdout=self._out)

    def stop(self) -> None:
        if self.process.poll() is None:
            self.process.send_signal(signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                self.process.wait(15)
        if self.process.poll() is None:
            self.process.kill()
            self.process.wait()
        self._out.close()


async def wait_ready(urls: Sequence[str], process: ChildProcess) -> None:
    """Wait until every URL returns 200. Raise if `process` exits, or after START_TIMEOUT_S."""
    until = time.monotonic() + START_TIMEOUT_S
    waiting = dict.fromkeys(urls, "not polled yet")
    async with http_session({}, client_context()) as http:
        while waiting:
            process.check()
            for url in list(waiting):
                try:
                    async with http.get(url, timeout=aiohttp.ClientTimeout(2)) as response:
                        if response.status == 200:
                            del waiting[url]
                        else:
                            waiting[url] = (await response.text())[:300]
                except (aiohttp.ClientError, OSError, TimeoutError) as error:
                    waiting[url] = str(error) or type(error).__name__
            if waiting and time.monotonic() > until:
                raise RuntimeError(f"not ready within {START_TIMEOUT_S:.0f} s: {waiting}")
            await asyncio.sleep(0.1)


def children(pid: int) -> list[int]:
    """Return the pids of all running descendants of `pid`."""
    found: list[int] = []
    for task in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in task.read_text().split():
            found += [int(child), *children(int(child))]
    return found


def node_id(pid: int) -> str | None:
    """Return NODE_ID from the environment of process `pid`, or None if it is not set."""
    with contextlib.suppress(OSError):
        for pair in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
            if pair.startswith(b"NODE_ID="):
                return pair[8:].decode()
    return None


def cpu_s(pid: int) -> float:
    """Return the user and system CPU time that the process has used, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def precise_cpu_s(pid: int) -> float:
    """Return `cpu_s` without its rounding to clock ticks, which is too coarse for an idle node."""
    return time.clock_gettime(~pid << 3 | 2)  # The id that clock_getcpuclockid(3) returns.


def rss_mib(pid: int) -> float:
    return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * PAGE_BYTES / 2**20


def peak_rss_mib(pid: int) -> float:
    """Return the most resident memory that the process has had since it started."""
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1_024
