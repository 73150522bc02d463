"""A cluster of real nodes and Redis servers, to which the events of a fault sequence apply."""

import contextlib
import io
import json
import shutil
import signal
import socket
from collections.abc import Collection
from functools import cache
from itertools import permutations
from pathlib import Path
from typing import Any

from sequence_forks import ForkedNode, ForkServer

from dss.cli.cluster.ring import fetch_partitions
from dss.cli.common.http import HttpClient
from dss.cli.main import build_parser, run_command
from dss.server.config.variables import PEER_LISTS
from helpers.processes.fault_proxy import DROP, PASS, FaultProxy
from helpers.processes.redis_server import PAIR_SETTINGS, RedisProcess
from helpers.waiting import wait_until
from simulation.sequences.events import STORE, Event, Kind
from simulation.sequences.state import SIZES, State, machine_of, role_of
from tools.cluster.host_faults import redirect_env
from tools.cluster.http import request
from tools.cluster.local import READY_S
from tools.cluster.nodes import NodeProcesses

INITIAL = State.of(lock=3, queue=3, cache=3)
KINDS = frozenset(Kind) - {Kind.FLUSH}
"""After a flush, the cache's histories would not be linearizable."""
PARTITIONS = 3
SCALING_S = 60
THROTTLED = {"delay_ms": 35, "bytes_per_s": 1_250_000}

_parser = cache(build_parser)


class SequenceCluster(NodeProcesses):
    """Every link passes through the fault proxy, and all nodes share the files of the peer lists.

    Args:
        released: the folder with the `dss` package of the previous release.
        has_pair: use a Redis pair on machines 1 and 2, instead of one server that never fails.
    """

    def __init__(self, folder: Path, released: Path, *, has_pair: bool) -> None:
        self.state = INITIAL
        counts = tuple(sizes[-1] for sizes in SIZES.values())
        super().__init__(folder, counts, {"PARTITIONS": str(PARTITIONS)})
        self.logs = {}
        self.timeline: list[str] = []
        self.replicas: list[list[str]] = []
        """The voters of each partition."""
        self._released, self._has_pair = released, has_pair
        self._peers = {name: json.loads(self._envs["lock-1"][name]) for name in PEER_LISTS}
        self._servers: dict[int, RedisProcess] = {}
        self._may_exit: set[str] = set()
        """The nodes whose current process has had a full disk."""

    def names(self, role: str) -> list[str]:
        return self.state.nodes(role)

    def env_of(self, name: str) -> dict[str, str]:
        env = {key: text for key, text in super().env_of(name).items() if key not in PEER_LISTS}
        env |= {f"{key}_FILE": str(self.data_dir / key) for key in PEER_LISTS}
        return env | ({"PYTHONPATH": str(self._released)} if name in self.state.old else {})

    def launch(self, stack: contextlib.ExitStack, first: Event) -> None:
        """Start the cluster for a sequence with this first event. Closing `stack` stops it."""
        if first.kind is Kind.OLD:
            self.state = State(INITIAL.members, old=frozenset(first.nodes))
        self._proxy = FaultProxy()
        stack.callback(self._proxy.stop)
        for machine in (1, 2) if self._has_pair else (0,):
            settings = PAIR_SETTINGS if self._has_pair else ()
            server = RedisProcess(self.data_dir / f"redis-{machine}", settings)
            self._servers[machine] = stack.enter_context(server)
        self._configure_nodes()
        self._write_peer_lists()
        releases = {name in self.state.old: self.env_of(name) for name in self._envs}
        self._forks = {old: stack.enter_context(ForkServer(env)) for old, env in releases.items()}
        stack.callback(self._kill_all)
        self.start()
        self.until(self._read_replicas, "every partition has a leader")
        if self._has_pair:
            self.until(self._has_standby, "the pair is replicated")

    def start_node(self, name: str) -> None:
        server = self._forks[name in self.state.old]
        self.nodes[name] = ForkedNode(server, self.env_of(name), self.data_dir / f"{name}.log")

    def wait_for_exit(self, name: str, timeout_s: float = 30) -> int:
        wait_until(f"{name} exits", lambda: not self.pid(name), timeout_s)
        return self.nodes.pop(name).returncode

    def _kill_all(self) -> None:
        self.send(self.nodes, signal.SIGKILL)
        for name in list(self.nodes):
            self.wait_for_exit(name)

    def _configure_nodes(self) -> None:
        ports = {peer["peer_port"]: peer["id"] for peers in self._peers.values() for peer in peers}
        ports |= {server.port: STORE for server in self._servers.values()}
        addresses = ",".join(server.address for server in self._servers.values())
        for name, env in self._envs.items():
            self.host(name)
            proxies = self._proxy.listen((name, target, port) for port, target in ports.items())
            env.update(redirect_env(zip(ports, proxies, strict=True)))
            if role_of(name) == "cache":
                env["MEMORY_URL"] = f"{'redis+pair' if self._has_pair else 'redis'}://{addresses}/0"

    def apply(self, event: Event) -> None:
        """Execute an event, and return once every process that it starts is listening."""
        self.state, nodes = self.state.apply(event), event.nodes
        match event.kind:
            case Kind.KILL | Kind.REBOOT:
                self._end(nodes, signal.SIGKILL)
            case Kind.STOP | Kind.RESTART | Kind.UPGRADE:
                self._end(nodes, signal.SIGTERM)
            case Kind.COLD_START:
                self._end(self.all_names(), signal.SIGKILL)
            case Kind.LOSE:
                self._lose_server(machine_of(event.node))
                self._end(nodes, signal.SIGKILL)
            case Kind.PAUSE | Kind.RESUME:
                self.send(nodes, signal.SIGSTOP if event.kind is Kind.PAUSE else signal.SIGCONT)
            case Kind.CUT | Kind.HEAL | Kind.THROTTLE | Kind.UNTHROTTLE:
                speed = THROTTLED if self.state.is_throttled(*nodes) else {}
                for link in permutations(nodes):
                    self._proxy.change([link], DROP if link in self.state.cuts else PASS, **speed)
            case Kind.FILL | Kind.FREE:
                self.host(event.node).set(disk_full=event.kind is Kind.FILL)
            case Kind.ADD:
                self._add(event.node)
            case Kind.REMOVE:
                self._remove(event.node)
        self.supervise()

    def supervise(self) -> None:
        """Start the nodes that should run. One that a full disk has stopped first needs space."""
        self._may_exit |= self.state.full
        for name, process in list(self.nodes.items()):
            if process.poll() is not None and name not in self.state.full:
                assert name in self._may_exit, f"{name} exited with code {process.returncode}"
                del self.nodes[name]
        starting = sorted(self.state.running - self.nodes.keys())
        self._may_exit -= set(starting) - self.state.full
        for name in starting:
            self.start_node(name)
        wait_until(f"{starting} listen", lambda: all(map(self._has_started, starting)), READY_S)

    def command(self, *words: str) -> tuple[int, Any]:
        """Run a `dss` command in this process, and return its exit code and JSON output."""
        out, err = io.StringIO(), io.StringIO()
        with contextlib.redirect_stdout(out), contextlib.redirect_stderr(err):
            code = run_command(_parser(), [*words, "--json", "--endpoints", self.endpoints()])
        return code, json.loads(out.getvalue() or err.getvalue())

    def _has_started(self, name: str) -> bool:
        with socket.socket() as probe:
            return not self.pid(name) or probe.connect_ex(("127.0.0.1", self.port(name))) == 0

    def _end(self, names: Collection[str], number: signal.Signals) -> None:
        self.send(names, number)
        for name in self.nodes.keys() & names:
            code = self.wait_for_exit(name)
            assert code in (0, -number) or name in self._may_exit, f"{name} exited with code {code}"

    def _has_standby(self) -> bool:
        reports = (server.call("INFO", "replication") for server in self._servers.values())
        return ("up", 1) in (
            (r.get("master_link_status"), r.get("slave_priority")) for r in reports
        )

    def _lose_server(self, machine: int) -> None:
        """Destroy a machine's Redis server, unless it has the only complete copy.

        The store thus always survives, and the oracle needs no model of the pair.
        """
        if machine in self._servers and self._has_standby():
            self._servers.pop(machine).stop(lose_disk=True)

    # --- scaling, as in docs/operations/maintenance.md ---

    def _add(self, name: str) -> None:
        self._write_peer_lists()
        self.supervise()
        if role_of(name) == "cache":
            wait_until(f"{name} is ready", lambda: self._readiness(name).status == 200, SCALING_S)
        else:
            self._change_members("add", name)

    def _remove(self, name: str) -> None:
        if role_of(name) == "cache":
            self._write_peer_lists()
            wait_until(
                f"{name} may stop", lambda: "stop it" in str(self._readiness(name)), SCALING_S
            )
        else:
            self._change_members("remove", name, "--yes")
        self._end([name], signal.SIGTERM)
        self._write_peer_lists()
        shutil.rmtree(self.data_dir / name)

    def _readiness(self, name: str) -> Any:
        return request("GET", f"{self.url(name)}/readyz")

    def _write_peer_lists(self) -> None:
        for variable, peers in self._peers.items():
            draft = self.data_dir / "peers.new"
            draft.write_text(json.dumps([one for one in peers if one["id"] in self.state.members]))
            draft.replace(self.data_dir / variable)

    def _change_members(self, verb: str, name: str, *options: str) -> None:
        """Retry `dss members`, because the cluster may still be recovering from earlier events."""

        def attempt() -> bool:
            code, output = self.command("members", verb, name, *options)
            self.timeline.append(f"dss members {verb} {name} exits with {code}: {output}")
            return code == 0

        wait_until(f"dss members {verb} {name} succeeds", attempt, SCALING_S)
        if role_of(name) == "queue":
            wait_until("the partitions have moved", self._read_replicas, SCALING_S)

    def _read_replicas(self) -> bool:
        rows = fetch_partitions(HttpClient(self.urls("queue")))
        self.replicas = [sorted(row["replicas"]) for row in rows]
        return bool(rows) and self.replicas == [sorted(row.get("voters", ())) for row in rows]
