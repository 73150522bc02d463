"""The actions of `dss doctor --fix`: pause the elections that a node starts, or restart the node.

A node that has restarted since the diagnosis must not be restarted again. Each node picks a new
boot id when it starts, so that id is checked again just before the restart.

Only nodes on this machine can be restarted. A node is found by the port in its URL. It is either
the process that listens on that port and has the node's NODE_ID (`dss up`, `dss node`), or the
Compose container that publishes the port.
"""

import contextlib
import os
import shutil
import signal
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

import msgspec

from dss.base.redaction import repr_without
from dss.cli.common.http import CliError, HttpClient, Problem
from dss.local.port_owners import holder_of
from dss.remediation import Action
from dss.server.common import internal_limits

_DOCKER_TIMEOUT_S: Final = 60.0
_POLL_INTERVAL_S: Final = 0.2
_STOP_TIMEOUT_S: Final = internal_limits.STOP_GRACE_MS / 1000 + 5
"""How long to wait for a node to exit: its shutdown grace period, plus slack for a busy host."""
_RESTART_TIMEOUT_S: Final = internal_limits.RESTART_DELAY_MS_MAX / 1000 + 30
"""How long to wait for a restarted node to respond: the longest restart backoff, plus startup."""
_OTHER_SUPERVISOR_S: Final = 5.0
"""How long to wait for an external supervisor, such as systemd, to restart a stopped node. After
that, `dss doctor` starts the node itself.
"""
_LOOPBACK: Final = ("127.0.0.1", "localhost", "::1")


class _ActionFailed(Exception):
    """A repair by `dss doctor --fix` failed. The message gives the reason in one sentence."""


class _Process(msgspec.Struct, frozen=True):
    """A node's process, with everything needed to start it again."""

    pid: int
    argv: list[str]
    env: dict[str, str]
    cwd: str
    log: str
    """The path of the file that receives its standard output, or "" if that is not a file."""
    supervised: bool
    """True if its parent is `dss up`, which restarts it automatically."""

    def __repr__(self) -> str:
        return repr_without(self, "env")


class Remediator:
    """Executes the actions of `dss doctor --fix`: pauses a node's elections, or restarts it.

    Args:
        report: called with a progress line for the user before each slow step.
    """

    def __init__(
        self, client: HttpClient, report: Callable[[str], None], proc: Path = Path("/proc")
    ) -> None:
        self._client = client
        self._report = report
        self._proc = proc

    def execute(self, action: Action, url: str, peer_urls: Sequence[str]) -> str:
        """Apply the repair `action` to the node at `url`. Return "done" or the failure's reason.

        Args:
            peer_urls: the other lock nodes, which record a restart in their Raft events.

        Raises:
            Problem: the user's token lacks permission. This is not returned like other failures,
                because `dss doctor` would then escalate to restarting the node.
        """
        try:
            if action.kind == "backoff":
                self._backoff(action, url)
            else:
                self._restart(action, url, peer_urls)
        except (_ActionFailed, CliError) as error:
            if isinstance(error, Problem) and error.status in (401, 403):
                raise
            return str(error)
        return "done"

    def _backoff(self, action: Action, url: str) -> None:
        body = {"group_id": action.group_id, "boot_id": action.boot_id}
        if self._client.post_to(url, "/v1/raft/backoff", body) is None:
            raise _ActionFailed(f"{action.member} is not responding")

    def _restart(self, action: Action, url: str, peer_urls: Sequence[str]) -> None:
        member, parts = action.member, urlsplit(url)
        if parts.hostname not in _LOOPBACK or parts.port is None:
            raise _ActionFailed(f"{member} at {url} is not on this machine: restart it manually")
        process = self._find_process(member, parts.port)
        container = None if process is not None else _find_container(member, parts.port)
        if process is None and container is None:
            raise _ActionFailed(
                f"no process or container of this user listens at {url}: restart {member} manually"
            )
        boot_id = self._boot_id(url)
        if not boot_id:
            raise _ActionFailed(f"{member} is not responding, so its process cannot be identified")
        if boot_id != action.boot_id:
            raise _ActionFailed(f"{member} has been restarted since it was diagnosed")
        if process is not None:
            self._terminate(member, process)
            self._notify_peers(action, peer_urls)
            self._start_after_exit(member, url, process)
        else:
            self._report(f"docker restart {container} ({member})")
            _docker("restart", str(container))
            self._notify_peers(action, peer_urls)
        self._wait_for_restart(member, url, boot_id)

    def _notify_peers(self, action: Action, peer_urls: Sequence[str]) -> None:
        """Add a restart to the peers' Raft events, which the console shows.

        The requests run in the background, so that a slow peer cannot delay the restart. Failures
        are ignored.
        """

        def notify(url: str) -> None:
            with contextlib.suppress(CliError):
                body = action.restart_report("dss doctor --fix")
                self._client.post_to(url, "/v1/raft/events", body)

        for url in peer_urls:
            threading.Thread(target=notify, args=(url,), daemon=True).start()

    def _boot_id(self, url: str) -> str:
        """Return the id that the node picks at each start, or "" if the node does not respond."""
        try:
            response = self._client.get_from(url, "/v1/raft/status", 2.0)
            return str(response.json().get("boot_id", "")) if response is not None else ""
        except CliError:
            return ""

    def _wait_for_restart(self, member: str, url: str, old: str) -> None:
        deadline = time.monotonic() + _RESTART_TIMEOUT_S
        while self._boot_id(url) in ("", old):
            if time.monotonic() >= deadline:
                raise _ActionFailed(f"{member} was stopped and has not come back: see its log")
            time.sleep(_POLL_INTERVAL_S)

    # --- local processes ----------------------------------------------------------------------

    def _find_process(self, member: str, port: int) -> _Process | None:
        """Return the process that listens on `port`, provided that its NODE_ID is `member`."""
        pid = holder_of(port, self._proc).pid
        if not pid:
            return None
        proc_dir = self._proc / str(pid)
        try:
            env = dict(
                entry.split("=", 1) for entry in _strings(proc_dir / "environ") if "=" in entry
            )
            if env.get("NODE_ID") != member:
                return None
            log = os.readlink(proc_dir / "fd/1")
            return _Process(
                pid=pid,
                argv=_strings(proc_dir / "cmdline"),
                env=env,
                cwd=os.readlink(proc_dir / "cwd"),
                log=log if log.startswith("/") and Path(log).is_file() else "",
                supervised=self._is_dss_up(_parent(proc_dir)),
            )
        except OSError:  # the process belongs to another user, or has just exited
            return None

    def _is_dss_up(self, pid: int) -> bool:
        """Return True if `pid` is a `dss up` process."""
        try:
            argv = _strings(self._proc / str(pid) / "cmdline")
        except OSError:
            return False
        return "up" in argv and any("dss" in word for word in argv)

    def _terminate(self, member: str, process: _Process) -> None:
        self._report(f"sending SIGTERM to {member} (pid {process.pid})")
        try:
            os.kill(process.pid, signal.SIGTERM)
        except OSError as error:
            raise _ActionFailed(f"{member} (pid {process.pid}): {error.strerror}") from None

    def _start_after_exit(self, member: str, url: str, process: _Process) -> None:
        """Wait for a terminated node to exit, and start it unless a supervisor does."""
        deadline = time.monotonic() + _STOP_TIMEOUT_S
        while self._is_running(process.pid):
            if time.monotonic() >= deadline:
                raise _ActionFailed(f"{member} (pid {process.pid}) did not stop after SIGTERM")
            time.sleep(_POLL_INTERVAL_S)
        if not process.supervised and not self._restarted_externally(url):
            self._report(
                f"{member} was not restarted within {_OTHER_SUPERVISOR_S:g} s: starting it"
            )
            _start(process)

    def _is_running(self, pid: int) -> bool:
        """Return True if the process exists and is not a zombie."""
        try:
            stat = (self._proc / str(pid) / "stat").read_text()
        except OSError:
            return False
        return stat.rpartition(")")[2].split()[0] != "Z"

    def _restarted_externally(self, url: str) -> bool:
        """Return True if a supervisor restarts the stopped node within a short wait.

        The node counts as restarted once any process listens on its port.
        """
        port = urlsplit(url).port or 0
        deadline = time.monotonic() + _OTHER_SUPERVISOR_S
        while time.monotonic() < deadline:
            if holder_of(port, self._proc).pid:
                return True
            time.sleep(_POLL_INTERVAL_S)
        return False


def _strings(path: Path) -> list[str]:
    """Read a /proc file that consists of NUL-terminated strings."""
    return path.read_bytes().decode(errors="surrogateescape").rstrip("\0").split("\0")


def _parent(proc_dir: Path) -> int:
    return int((proc_dir / "stat").read_text().rpartition(")")[2].split()[1])


def _start(process: _Process) -> None:
    """Start the node with its previous command line, detached so that it outlives `dss`."""
    try:
        with open(process.log or os.devnull, "ab") as log:
            subprocess.Popen(  # noqa: S603  # the node's own command line
                process.argv,
                env=process.env,
                cwd=process.cwd,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
    except OSError as error:
        raise _ActionFailed(
            f"{process.argv[0]}: {error.strerror}: start the node manually"
        ) from None


# --- local containers ----------------------------------------------------------------------------


def _find_container(member: str, port: int) -> str | None:
    """Return the name of the Docker container that runs Compose service `member` on `port`.

    Return None unless exactly one container matches.
    """
    if shutil.which("docker") is None:
        return None
    label = f"label=com.docker.compose.service={member}"
    found = _docker(
        "ps", "--filter", label, "--filter", f"publish={port}", "--format", "{{.Names}}"
    ).split()
    return found[0] if len(found) == 1 else None


def _docker(*arguments: str) -> str:
    try:
        done = subprocess.run(  # noqa: S603  # no shell, fixed arguments
            ["docker", *arguments],  # noqa: S607  # docker from the user's PATH
            capture_output=True,
            text=True,
            timeout=_DOCKER_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise _ActionFailed(f"docker {arguments[0]}: {error}") from None
    if done.returncode:
        reason = (done.stderr.strip().splitlines() or ["failed"])[-1]
        raise _ActionFailed(f"docker {arguments[0]}: {reason}")
    return done.stdout
