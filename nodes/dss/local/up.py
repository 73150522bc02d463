"""`dss up`: runs all nodes of a cluster as local processes until Ctrl-C or `dss down`.

Exit codes: 0 stopped on request, or ready with --detach; 1 the data directory or a port is in use,
or a detached cluster did not become ready; 78 the node counts do not match the existing data, or a
node's configuration is invalid.
"""

import asyncio
import math
import os
import shlex
import signal
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TextIO

import aiohttp
import msgspec

from dss.base.bearer import authorization
from dss.base.errors import EXIT_CONFIG, EXIT_FAILED, ConfigProblem
from dss.base.tasks import supervised
from dss.base.trust import client_context
from dss.deploy.model import BASE_PORT, cluster_of
from dss.deploy.render_local import HOST, LocalNode, render_local
from dss.local import detach, port_owners
from dss.local.datadir import DataDir
from dss.local.options import UpOptions
from dss.local.readiness import NodeView, leader_line, partitions_led, probe_all
from dss.local.screen import Screen
from dss.local.supervisor import NodeCommand, Supervisor
from dss.local.terminal import own_foreground
from dss.server.common import internal_limits
from dss.server.config.config import is_set, load_variables
from dss.server.config.variables import QUEUE_MIB
from dss.server.storage.identity import access_errors
lazy from dss.local.certificates import CertificateDirectory
lazy from dss.server.pki.authority import Subject

NODE = (sys.executable, "-P", "-m", "dss.cli.main", "node")
"""The command that starts a node. -P stops a local `dss` folder from shadowing the package."""
_POLL_INTERVAL_S = 0.2
"""The readiness polling interval. Faster polling would slow the nodes' startup on few cores."""
_STOP_POLL_INTERVAL_S = 0.5
"""How often the supervisor checks for a request from `dss down`."""
_ROLES = ("lock", "queue", "cache")
_TEST_VARIABLES = ("TEST_MODE", "ALLOW_TEST_MODE")
"""Variables that inject election faults in DSS's own tests. Only lock nodes inherit them."""
_OBEYED = ("MEMORY_URL", "CLUSTER_SECRET", "REPLICATION_FACTOR")
"""The variables that protect data, so the user's value replaces the one of a local cluster."""


def up(options: UpOptions, environ: Mapping[str, str], out: TextIO) -> int:
    """Run the cluster until SIGINT, SIGTERM, SIGHUP or `dss down`, and return the exit code.

    With `options.detach`, the process forks, and this function returns in both processes.

    Raises:
        ConfigProblem: the node counts, data directory or base port are invalid.
        Invalid: DSS_TOKEN is not a valid header value.
        AlreadyRunning: another `dss up` is using the data directory.
        PortInUse: another process listens on one of the nodes' ports.
    """
    if options.lock % 2 == 0:
        raise ConfigProblem(
            f"--lock {options.lock}: expected an odd number, because an even number tolerates no "
            f"more failures than one node fewer. Try: {options.command_line(lock=options.lock + 1)}"
        )
    given = load_variables(environ, "MEMORY_URL", "TLS")
    _check_protections(options, environ, given["MEMORY_URL"])
    memory_url = options.memory or given["MEMORY_URL"]
    tls_mode = "require" if options.tls else given["TLS"]
    headers = authorization()
    cluster = cluster_of(options.lock, options.queue, options.cache)
    background = detach.fork() if options.detach else None
    if isinstance(background, int):
        return background
    with access_errors(), DataDir(options.data_dir, options) as data:
        data.check_counts(options.lock, options.queue, options.cache)
        data.check_lock_data(options.lock)
        nodes = render_local(
            cluster,
            data.path,
            base_port=options.base_port,
            cluster_secret=data.secret(),
            memory_url=memory_url,
            memory_mib=options.memory_mib,
        )
        ports = [port for node in nodes for port in node.ports]
        port_owners.check_free(HOST, ports, options)
        if tls_mode != "off":
            nodes = _with_tls(nodes, data.path / "tls", tls_mode)
        data.save_counts(options.lock, options.queue, options.cache)
        with own_foreground(environ), port_owners.reserved(HOST, ports):
            return asyncio.run(
                _Cluster(options, nodes, out, environ, headers, data, background).run()
            )


def _check_protections(options: UpOptions, environ: Mapping[str, str], memory_url: str) -> None:
    """Refuse to start rather than ignore the user's backing store or certificate."""
    if options.memory and memory_url not in ("", options.memory):
        raise ConfigProblem(
            "--memory and MEMORY_URL name different backing stores. Remove one of the two"
        )
    if options.memory_mib and (options.memory or memory_url):
        raise ConfigProblem(
            "--memory-mib limits only the default backing store, so it cannot be combined with "
            "--memory or MEMORY_URL. For Redis, set maxmemory and an eviction policy; for SQLite, "
            "add ?max_mib=N to the URL"
        )
    if is_set(environ, "TLS_CERT_FILE"):
        raise ConfigProblem(
            "TLS_CERT_FILE is set, but would not be used, because each node needs a certificate "
            "of its own. Unset it and add --tls, which creates them, or run dss serve"
        )


def _with_tls(nodes: Sequence[LocalNode], path: Path, mode: str) -> tuple[LocalNode, ...]:
    """Issue or renew the nodes' certificates in `path`, and return the nodes set to use them."""
    directory = CertificateDirectory(path)
    try:
        directory.issue(Subject(node.id, node.role, (HOST, "localhost")) for node in nodes)
    except OSError as error:
        raise ConfigProblem(f"cannot write certificates to {path}: {error.strerror}") from None
    return tuple(
        msgspec.structs.replace(
            node,
            env=node.env | directory.variables(node.id) | {"TLS": mode},
            url=node.url.replace("http:", "https:"),
        )
        for node in nodes
    )


class _Cluster:
    """Starts the nodes, reports their progress, and stops them on a signal or `dss down`."""

    def __init__(
        self,
        options: UpOptions,
        nodes: Sequence[LocalNode],
        out: TextIO,
        environ: Mapping[str, str],
        headers: dict[str, str],
        data: DataDir,
        background: detach.Background | None,
    ) -> None:
        log_dir = options.log_dir or data.path / "logs"
        self._options = options
        self._data = data
        self._background = background
        has_tls = "TLS" in nodes[0].env
        self._ca_file = data.path.absolute() / "tls" / "ca.crt" if has_tls else None
        self._log = log_dir / "up.log"
        self._screen = Screen(out, environ, detach.LogFile(self._log) if background else None)
        self._environ = environ
        self._headers = headers
        self._log_dir = log_dir
        self._nodes = nodes
        self._views = [NodeView(node.id, node.role, node.url) for node in nodes]
        self._supervisor = Supervisor(
            [
                NodeCommand(node.id, NODE, _environment(environ, node), log_dir / f"{node.id}.log")
                for node in nodes
            ],
            lambda text: self._screen.failure(text),  # detaching replaces the screen
        )
        self._stop = asyncio.Event()
        self._signals = 0

    async def run(self) -> int:
        loop = asyncio.get_running_loop()
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            loop.add_signal_handler(number, self._on_signal)
        self._began = time.monotonic()
        if mode := self._environ.get("TEST_MODE"):
            self._screen.failure(
                f"TEST_MODE={mode}: lock nodes break elections ON PURPOSE; test only"
            )
        if ignored := _ignored_variables(self._environ, self._nodes):
            self._screen.line(
                f"warning: dss up ignores {', '.join(ignored)}, and uses its own values. See its "
                "--help for options, or start each node with dss node"
            )
        if "@" in self._options.memory:
            self._screen.line(
                "warning: every user of this machine can read the password in --memory. Change "
                "it, and set MEMORY_URL instead"
            )
        self._supervisor.start()
        watcher = asyncio.create_task(self._watch_stop_requests())
        try:
            if await self._wait_ready():
                self._show_table()
                if self._background is not None:
                    self._background.release_parent(self._log)
                    self._screen = Screen(detach.LogFile(self._log), self._environ)
                await self._stop.wait()
                return 0
            if self._background is not None:
                self._screen.failure(f"the cluster did not start  (log: {_short_path(self._log)})")
                if not self._supervisor.failed_nodes():
                    self._screen.line("To keep the nodes running during a repair, omit --detach.")
            if self._stop.is_set():
                return 0
            return EXIT_CONFIG if self._supervisor.failed_nodes() else EXIT_FAILED
        finally:
            watcher.cancel()
            began = time.monotonic()
            self._screen.line("stopping …")
            await self._supervisor.stop()
            self._screen.success(f"all nodes stopped  {time.monotonic() - began:.1f} s")

    @supervised
    async def _watch_stop_requests(self) -> None:
        # `dss down` writes a file from another process, so there is no event to wait for.
        while not self._data.stop_requested():
            if self._background is not None and self._data.is_deleted():
                # Without the lock file, `dss down` cannot find this process.
                self._screen.failure(f"{self._data.path} was deleted")
                break
            await asyncio.sleep(_STOP_POLL_INTERVAL_S)
        self._stop.set()

    def _on_signal(self) -> None:
        self._signals += 1
        self._stop.set()
        if self._signals > 1:
            self._supervisor.kill()

    async def _wait_ready(self) -> bool:
        """Return True once every node is ready, or False on a stop, a fatal error or a timeout."""
        deadline = self._began + self._options.wait if self._background else math.inf
        notice_at = self._began + internal_limits.READY_NOTICE_MS / 1000
        connector = aiohttp.TCPConnector(ssl=client_context(self._ca_file or "") or True)
        async with aiohttp.ClientSession(headers=self._headers, connector=connector) as session:
            for role in _ROLES:
                while not self._role_ready(role):
                    if self._stop.is_set() or self._supervisor.failed_nodes():
                        return False
                    self._views = await probe_all(session, self._views)
                    if time.monotonic() >= deadline and not self._role_ready(role):
                        self._report_unready_nodes()
                        return False
                    if time.monotonic() >= notice_at:
                        notice_at += internal_limits.READY_NOTICE_MS / 1000
                        self._report_unready_nodes()
                    if not self._role_ready(role):
                        self._show_progress(role)
                        await self._sleep()
                self._screen.success(f"{self._summary(role):<56} {self._elapsed():5.1f} s")
        return True

    async def _sleep(self) -> None:
        try:
            async with asyncio.timeout(_POLL_INTERVAL_S):
                await self._stop.wait()
        except TimeoutError:
            return

    def _views_of(self, role: str) -> list[NodeView]:
        return [view for view in self._views if view.role == role]

    def _role_ready(self, role: str) -> bool:
        views = self._views_of(role)
        if not all(view.ready for view in views):
            return False
        return role != "lock" or leader_line(views) is not None

    def _summary(self, role: str) -> str:
        views = self._views_of(role)
        names = " ".join(view.name for view in views)
        if role == "lock":
            return f"{names}   {leader_line(views)}"
        if role == "queue":
            return f"{names}   {partitions_led(views)} partitions ready"
        memory = next(node.env.get("MEMORY_URL", "") for node in self._nodes if node.role == role)
        return f"{names}   backing store: {memory.split(':', 1)[0]}"

    def _show_progress(self, role: str) -> None:
        late: dict[str, list[str]] = {}
        for view in self._views_of(role):
            if view.problem:
                late.setdefault(view.problem, []).append(view.name)
        reasons = [f"{' '.join(names)}: {problem}" for problem, names in late.items()]
        waiting = "; ".join(reasons) or "a leader"
        self._screen.progress(f"{self._elapsed():.1f} s  waiting for {waiting}")

    def _report_unready_nodes(self) -> None:
        for view in self._views:
            if view.problem:
                self._screen.failure(
                    f"{view.name} is not ready after {self._elapsed():.0f} s: {view.problem}  "
                    f"(log: {_short_path(self._log_dir / (view.name + '.log'))})"
                )

    def _elapsed(self) -> float:
        return time.monotonic() - self._began

    def _show_table(self) -> None:
        screen, program = self._screen, self._options.program
        screen.line()
        rows = [(view.name, view.role, view.url, view.state()) for view in self._views]
        screen.table(("node", "role", "url", "state"), rows)
        screen.line()
        screen.line(f"Console: {self._views[0].url}/ui")
        screen.line()
        exports = []
        if self._options.base_port != BASE_PORT:
            exports.append(f"DSS_ENDPOINTS={','.join(view.url for view in self._views)}")
        if self._ca_file is not None:
            exports.append(f"DSS_CA_FILE={shlex.quote(str(self._ca_file))}")
        if exports:
            screen.line(f"First: export {' '.join(exports)}")
            screen.line()
        lines = (
            (f"{program} demo", "generate traffic to explore in the console"),
            (f"{program} lock run demo -- sleep 5", "hold a lock while a command runs"),
            (
                f"""{program} queue send jobs '{{"id": 1}}'""",
                f"send a message, then: {program} queue receive jobs",
            ),
            (f"{program} status", "check the cluster"),
        )
        width = max(len(command) for command, _ in lines)
        for index, (command, description) in enumerate(lines):
            screen.line(f"{'Try:' if index == 0 else '    '}  {command:<{width}}   {description}")
        screen.line()
        if self._background is None:
            screen.line("Ctrl-C stops all nodes.")
        else:
            screen.line(f"Running in the background  (log: {_short_path(self._log)})")
            screen.line(f"Stop it with: {self._options.down_command(self._options.data_dir)}")


def _environment(environ: Mapping[str, str], node: LocalNode) -> dict[str, str]:
    """Return a node's environment: the user's variables, overridden by the node's own settings."""
    own = {
        name: value
        for name, value in ({"TLS": "off"} | node.env).items()
        if not (name in _OBEYED and is_set(environ, name))
    }
    inherited = {
        name: value for name, value in environ.items() if name.removesuffix("_FILE") not in own
    }
    if node.role != "lock":
        for name in _TEST_VARIABLES:
            inherited.pop(name, None)
    if not inherited.get("QUEUE_MEMORY_MIB") and not inherited.get("QUEUE_MEMORY_MIB_FILE"):
        # The nodes share this machine, so none of them may assume half of its memory.
        inherited["QUEUE_MEMORY_MIB"] = str(QUEUE_MIB)
    return inherited | own


def _ignored_variables(environ: Mapping[str, str], nodes: Sequence[LocalNode]) -> list[str]:
    """Return the names of the user's variables whose values a node's own settings replace."""
    given = {item for item in environ.items() if item[1].strip() and item[0] not in _TEST_VARIABLES}
    lost = {name for node in nodes for name, _ in given - _environment(environ, node).items()}
    return sorted(lost)


def _short_path(path: Path) -> str:
    """Return the absolute or the relative form of `path`, whichever is shorter."""
    return min(str(path), os.path.relpath(path), key=len)
