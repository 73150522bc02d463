"""One node of each role in one process, for `dss serve` and the test fixture.

The nodes share an event loop, a memory budget and one port for clients. Otherwise they are ordinary
nodes, with the data directory of `dss up`. They reach each other through free loopback ports, which
are not encrypted, and change with every start.
"""

import asyncio
import contextlib
import json
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Final

import msgspec

from dss.base.errors import ConfigProblem
from dss.base.limits import MIB
from dss.base.redaction import repr_without
from dss.deploy.model import cluster_of
from dss.deploy.render_local import HOST, render_local
from dss.local import port_owners
from dss.server.api.common.plaintext import PlaintextClients
from dss.server.api.http_server.shared_port import SharedPort
from dss.server.common import internal_limits
from dss.server.config.config import is_set, load_node_config
from dss.server.config.nodes import NodeConfig
from dss.server.config.variables import PEER_LISTS
from dss.server.node.node import Node
from dss.server.node.role import SharedProcess
from dss.server.transport.tls import Tls

SERVE_SHARE_DIVISOR: Final = 8
"""In `dss serve`, the locks and the cached values each get 1/8 of the memory budget, so that a full
queue cannot starve them. The queues get the rest.
"""
SERVE_REQUESTS_DIVISOR: Final = 32
"""In `dss serve`, this fraction of the memory budget limits the pending cache requests."""
SERVE_BASE_BYTES: Final = 16 * MIB
"""The memory that an idle lock node and an idle cache node add to the process of a queue node."""
_READY_POLL_S: Final = 0.01
_RAFT_TIMING: Final = {"HEARTBEAT_MS": "500", "ELECTION_MIN_MS": "1200", "ELECTION_MAX_MS": "1800"}
"""A Raft group with one member elects it at once, so short timers would only use idle CPU."""
_OVERRIDABLE: Final = ("CLUSTER_ID", "PARTITIONS", "CACHE_CAPACITY_MIB", "MEMORY_URL")
"""The variables for which the user's value replaces the one of a local cluster."""


class Settings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings of the process. `environ` has the variables of `dss node`."""

    data_dir: Path
    secret: str
    environ: Mapping[str, str]
    host: str = HOST
    port: int = 0
    """The port for clients. 0 selects a free one."""
    memory_limit_mib: int = internal_limits.SERVE_MEMORY_MIB
    store_mib: int = 0

    def __repr__(self) -> str:
        return repr_without(self, "secret", "environ")


class SingleProcess:
    """Creates, runs and stops the three nodes. Create it on the event loop.

    Raises:
        ConfigProblem: a setting is invalid.
    """

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._reservations = contextlib.ExitStack()
        self._stop = asyncio.Event()
        configs = _node_configs(settings, self._reserve_ports(2 * len(PEER_LISTS)))
        self.config = configs[0]
        """The lock node's settings, with the TLS settings of the port for clients."""
        self._tls = None if self.config.tls == "off" else Tls(self.config, for_clients_only=True)
        plaintext = PlaintextClients(self._tls) if self._tls else None
        lock_bytes = settings.memory_limit_mib * MIB // SERVE_SHARE_DIVISOR
        shared = SharedProcess(
            plaintext=plaintext,
            lock_bytes=lock_bytes,
            cache_request_bytes=settings.memory_limit_mib * MIB // SERVE_REQUESTS_DIVISOR,
            reserved_bytes=_reserved_bytes(settings, self.config, lock_bytes),
            drain=lambda: self._port.drain(),
        )
        self.nodes = [Node(msgspec.structs.replace(each, tls="off"), shared) for each in configs]
        self._port: SharedPort = SharedPort(self.nodes, plaintext)

    def _reserve_ports(self, count: int) -> Iterator[int]:
        return iter(self._reservations.enter_context(port_owners.reserved(HOST, [0] * count)))

    def stop(self) -> None:
        """Request a graceful shutdown."""
        self._stop.set()

    def readiness(self) -> str | None:
        """Return None if all nodes are ready, or else why they are not."""
        return self._port.readiness()

    async def run(self, on_ready: Callable[[int], None]) -> int:
        """Run until `stop` is called or one node fails, and return the exit code.

        Args:
            on_ready: called with the port for clients, once all nodes are ready.

        Raises:
            ConfigProblem: the port is not available, or a node cannot use its data directory.
            CorruptData: a node's data is damaged.
        """
        asyncio.get_running_loop().set_exception_handler(self.nodes[0].on_unhandled_exception)
        async with contextlib.AsyncExitStack() as stack:
            stack.enter_context(self._reservations)
            stack.push_async_callback(self._port.close)
            port = await self._listen()
            if self._tls is not None:
                await self._tls.start()
                stack.push_async_callback(self._tls.stop)
            running = [asyncio.create_task(node.serve()) for node in self.nodes]
            stopping = asyncio.create_task(self._stop.wait())
            stack.callback(stopping.cancel)
            try:
                await self._wait_for_end([*running, stopping], lambda: on_ready(port))
            finally:
                await self._port.stop_accepting()
                for node in self.nodes:
                    node.stop()
                await asyncio.wait(running)
            return max(await asyncio.gather(*running))

    async def _listen(self) -> int:
        host, port = self._settings.host, self._settings.port
        try:
            _, queue_node, _ = self.nodes  # It measures the memory of the whole process.
            return await self._port.start(host, port, queue_node.resources)
        except OSError as error:
            raise ConfigProblem(
                f"cannot listen on {host} port {port}: {error.strerror or error}. Choose another "
                "address with --host and --port"
            ) from error

    async def _wait_for_end(
        self, tasks: list[asyncio.Task[Any]], on_ready: Callable[[], None]
    ) -> None:
        """Wait until one of `tasks` ends. Call `on_ready` if all nodes become ready before that."""
        while self.readiness() is not None:
            if any(task.done() for task in tasks):
                return
            await asyncio.sleep(_READY_POLL_S)
        on_ready()
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)


def _node_configs(settings: Settings, ports: Iterator[int]) -> list[NodeConfig]:
    """Return the settings of the lock, queue and cache node, in that order."""
    limit_mib, user = settings.memory_limit_mib, dict(settings.environ)
    shared = _RAFT_TIMING | {"QUEUE_MEMORY_MIB": str(limit_mib)}
    shared["CACHE_CAPACITY_MIB"] = str(min(65_536, limit_mib // SERVE_SHARE_DIVISOR))
    for name, role in PEER_LISTS.items():
        peer = {"id": f"{role}-1", "host": HOST, "port": next(ports), "peer_port": next(ports)}
        shared[name] = json.dumps([peer])
    if not is_set(user, "TLS_CA_FILE") and "TLS_CERT_FILE" in user:
        user["TLS_CA_FILE"] = user["TLS_CERT_FILE"]  # The process verifies no peer's certificate.
    nodes = render_local(
        cluster_of(1, 1, 1),
        settings.data_dir,
        cluster_secret=settings.secret,
        memory_mib=settings.store_mib,
    )
    configs = []
    for node in nodes:
        own = {
            name: value
            for name, value in (node.env | shared).items()
            if not (name in _OVERRIDABLE and is_set(user, name))
        }
        inherited = {name: user[name] for name in user if name.removesuffix("_FILE") not in own}
        configs.append(load_node_config(inherited | own))
    return configs


def _reserved_bytes(settings: Settings, config: NodeConfig, lock_bytes: int) -> int:
    """Return the memory that the queue node must leave to the other two."""
    cache_bytes = config.cache_capacity_mib * MIB * 3 // 2  # includes fragmentation
    reserved = SERVE_BASE_BYTES + lock_bytes + cache_bytes
    if settings.memory_limit_mib * MIB - reserved < internal_limits.QUEUE_MEMORY_MIB_MIN * MIB:
        raise ConfigProblem(
            f"CACHE_CAPACITY_MIB={config.cache_capacity_mib} leaves too little of the "
            f"{settings.memory_limit_mib} MiB of memory for the queues. Lower it, or raise "
            "--memory-limit-mib and the container's limit"
        )
    return reserved
