"""Runs one process per node, and restarts crashed nodes with exponential backoff.

The supervisor makes three guarantees:

* A node that exits is restarted, and each restart is reported to the user. The exception is exit
  code 78 (invalid configuration), because the node would only fail again.
* `stop()` ends every node: it sends SIGTERM, waits for a grace period, then sends SIGKILL.
* No orphans. Each child asks the kernel for SIGKILL when the supervisor dies (`PR_SET_PDEATHSIG`,
  prctl(2)); the WAL makes that safe. Only Linux has prctl. Elsewhere, nodes survive a `kill -9` of
  the supervisor, and the next `dss up` reports that their ports are in use.

Each child runs in its own session, so Ctrl-C reaches only the supervisor, which controls the
shutdown.
"""

import asyncio
import contextlib
import ctypes
import os
import shutil
import signal
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import IO, Final

import msgspec

from dss.base.errors import EXIT_CONFIG
from dss.base.limits import MIB
from dss.base.redaction import repr_without
from dss.base.tasks import supervised
from dss.server.common import internal_limits

RESTART_DELAY_MS_MIN: Final = 500
"""The delay before `dss up` restarts a crashed node. It doubles with each consecutive crash."""
RESTART_STEADY_MS: Final = 30_000
"""A node that has run for this long counts as healthy, and its restart backoff is reset."""
LOCAL_LOG_BYTES_MAX: Final = 16 * MIB
"""The size above which `dss up` rotates a log file to `NAME.1`, replacing the previous one."""

_PR_SET_PDEATHSIG = 1
_TAIL_BYTES = 4096
_LOG_CHECK_INTERVAL_S = 5.0


class NodeCommand(msgspec.Struct, frozen=True):
    """The command that starts one node. `env` is its complete environment."""

    name: str
    argv: Sequence[str]
    env: Mapping[str, str]
    log: Path

    def __repr__(self) -> str:
        return repr_without(self, "env")


class NodeState(msgspec.Struct):
    """The supervisor's record of one node.

    `fatal_error` is set to the node's last log line when it exits with an invalid configuration.
    """

    command: NodeCommand
    pid: int = 0
    starts: int = 0
    exit_code: int | None = None
    fatal_error: str = ""


def backoff_s(failures: int) -> float:
    """Return the restart delay in seconds after `failures` consecutive crashes."""
    ms = RESTART_DELAY_MS_MIN << min(max(failures, 1) - 1, 16)
    return min(ms, internal_limits.RESTART_DELAY_MS_MAX) / 1000


class Supervisor:
    """Keeps the given nodes running until `stop()`.

    Args:
        commands: the command that starts each node.
        report: called with a line for the user when a node exits unexpectedly or is killed.
    """

    def __init__(self, commands: Sequence[NodeCommand], report: Callable[[str], None]) -> None:
        self.nodes = {command.name: NodeState(command) for command in commands}
        self._report = report
        self._stopping = asyncio.Event()
        self._watchers: list[asyncio.Task[None]] = []
        self._running: dict[str, asyncio.subprocess.Process] = {}
        self._prctl = _load_prctl()

    def start(self) -> None:
        """Start all nodes in the background. The nodes can start in any order."""
        self._watchers = [
            asyncio.create_task(self._watch(node), name=f"watch {name}")
            for name, node in self.nodes.items()
        ]

    def failed_nodes(self) -> list[NodeState]:
        """Return the nodes that exited with an invalid configuration and will not be restarted."""
        return [node for node in self.nodes.values() if node.fatal_error]

    async def stop(self, grace_s: float = internal_limits.STOP_GRACE_MS / 1000) -> None:
        """Send SIGTERM to all nodes, then SIGKILL to any left after `grace_s`. Idempotent."""
        self._stopping.set()
        self._signal_all(signal.SIGTERM)
        if self._watchers:
            _, late = await asyncio.wait(self._watchers, timeout=grace_s)
            if late:
                names = " ".join(self._running)
                self._report(f"{names} did not stop within {grace_s:g} s: killed")
                self._signal_all(signal.SIGKILL)
            await asyncio.gather(*self._watchers)

    def kill(self) -> None:
        """Kill all nodes immediately, without the grace period. Used for a second Ctrl-C."""
        self._signal_all(signal.SIGKILL)

    def _signal_all(self, number: signal.Signals) -> None:
        for process in self._running.values():
            with contextlib.suppress(ProcessLookupError):
                process.send_signal(number)

    @supervised
    async def _watch(self, node: NodeState) -> None:
        failures = 0
        while not self._stopping.is_set():
            began = time.monotonic()
            code = await self._run_once(node)
            node.exit_code = code
            if self._stopping.is_set():
                return
            last = last_line(node.command.log)
            if code == EXIT_CONFIG:
                node.fatal_error = last or "no message"
                self._report(
                    f"{node.command.name} refuses its configuration or data: {node.fatal_error}"
                )
                return
            steady = time.monotonic() - began >= RESTART_STEADY_MS / 1000
            failures = 1 if steady else failures + 1
            delay_s = backoff_s(failures)
            self._report(
                f"{node.command.name} {describe_exit(code)}; restarting in {delay_s:g} s. "
                f"Last log line: {last or '(none)'}"
            )
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(delay_s):
                    await self._stopping.wait()

    async def _run_once(self, node: NodeState) -> int:
        """Run the node's process until it exits. Return its exit code, or -n for signal n."""
        command = node.command
        try:
            with open_log(command.log) as log:
                process = await asyncio.create_subprocess_exec(
                    *command.argv,
                    env=dict(command.env),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                    preexec_fn=self._prctl,  # makes only async-signal-safe calls
                )
        except OSError as error:
            with contextlib.suppress(OSError), open_log(command.log) as log:
                log.write(f"{command.argv[0]}: {error.strerror}\n".encode())
            return 127
        node.pid = process.pid
        node.starts += 1
        self._running[command.name] = process
        if self._stopping.is_set():  # stop() was called while the process was starting
            with contextlib.suppress(ProcessLookupError):
                process.terminate()
        try:
            return await _wait_for_exit(process, command.log)
        finally:
            node.pid = 0
            self._running.pop(command.name, None)


@supervised
async def _wait_for_exit(process: asyncio.subprocess.Process, log: Path) -> int:
    """Rotate a node's log until its process exits, and return the exit code."""
    while True:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(_LOG_CHECK_INTERVAL_S):
                return await process.wait()
        await asyncio.to_thread(_rotate_open_log, log)


def open_log(path: Path) -> IO[bytes]:
    """Open a node's log for appending. If the log is too large, first rotate it to `NAME.1`."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.suppress(FileNotFoundError):
        if path.stat().st_size > LOCAL_LOG_BYTES_MAX:
            path.replace(path.with_name(path.name + ".1"))
    return open(path, "ab", buffering=0)


def _rotate_open_log(path: Path) -> None:
    """Rotate a running node's log to `NAME.1` if it is too large.

    The node keeps the file open, so the file is copied and then truncated, as with logrotate's
    `copytruncate`. A line that is written between those steps is lost. Reading the node's output
    through a pipe would lose none, but would block the node whenever the supervisor is suspended.
    """
    with contextlib.suppress(OSError):  # the log was deleted, or the disk is full
        if path.stat().st_size > LOCAL_LOG_BYTES_MAX:
            shutil.copyfile(path, path.with_name(path.name + ".1"))
            os.truncate(path, 0)


def last_line(log: Path) -> str:
    """Return the last non-empty line of a log, or "" if there is none."""
    try:
        with open(log, "rb") as file:
            file.seek(0, os.SEEK_END)
            file.seek(max(0, file.tell() - _TAIL_BYTES))
            tail = file.read().decode("utf-8", "replace")
    except OSError:
        return ""
    lines = [line for line in tail.splitlines() if line.strip()]
    return lines[-1].strip() if lines else ""


def describe_exit(code: int) -> str:
    """Describe how a process ended, such as `exited with code 1` or `was killed by SIGKILL`."""
    if code >= 0:
        return f"exited with code {code}"
    try:
        return f"was killed by {signal.Signals(-code).name}"
    except ValueError:
        return f"was killed by signal {-code}"


def _load_prctl() -> Callable[[], None] | None:
    """Return a `preexec_fn` that makes the child die with this process, or None outside Linux."""
    if not sys.platform.startswith("linux"):
        return None
    prctl = ctypes.CDLL(None, use_errno=True).prctl
    parent = os.getpid()

    def die_with_parent() -> None:
        prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        if os.getppid() != parent:  # the parent has already died, so no signal will arrive
            os._exit(1)

    return die_with_parent
