"""The system under test: supervised nodes, Redis, nginx and the application's processes."""

import contextlib
import hashlib
import json
import os
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import chaos_flow
import msgspec
import psutil
from chaos_events import Event
from chaos_nginx import nginx_command
from chaos_workloads import ROUTES, queue_names

from dss.base.ids import LOCK_GROUP, partition_group
from dss.client import sync
from dss.server.core.queues.receipts import parse_id
from helpers.inputs.tls_files import shared_directory
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_up import dss
from helpers.processes.fault_proxy import FaultProxy
from tools.cluster.local import clean_environment
from tools.cluster.nodes import NodeProcesses, die_with_parent
from tools.cluster.ports import free_port

TOKENS = [
    {"name": role, "role": role, "sha256": hashlib.sha256(role.encode()).hexdigest()}
    for role in ("admin", "client")
]
RESTART_DELAY_S = 1.0
STATUS_TIMEOUT_S = 30
CELERY_WORKER = "-m celery -A chaos_celery worker --pool threads --concurrency 8"


class Lab(NodeProcesses):
    """A cluster with default settings and tokens, and the application that uses it."""

    token = "admin"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, (3, 3, 2))
        self.events: list[Event] = []
        self.exited: list[str] = []
        """The nodes that the supervisor has found stopped."""
        self.kept_down: set[str] = set()
        """The nodes that the supervisor must not restart."""
        self.programs: dict[str, subprocess.Popen[bytes]] = {}
        self._restart_at_s: dict[str, float] = {}
        self._groups = {"lock": [LOCK_GROUP], "queue": [], "cache": []}
        """The Raft groups that the application uses."""
        self._journal = folder / "journal.jsonl"
        self._journal_offset = 0
        self._redis_port = free_port()
        self.redis = contextlib.ExitStack()

    def launch(self, stack: contextlib.ExitStack) -> None:
        """Start all processes. Closing `stack` stops them."""
        stack.enter_context(self.redis)
        self.proxy = FaultProxy()
        stack.callback(self.proxy.stop)
        self.route_peers(self.all_names(), self.proxy.listen)
        self.start_store()
        for name in self.all_names():
            self.host(name)
            self.token_file(name).write_text(json.dumps(TOKENS))
            self.env_of(name)["AUTH_TOKENS_FILE"] = str(self.token_file(name))
        stack.callback(self.stop, signal.SIGKILL)
        self.start()
        self._create_queues()
        self._start_application(stack)

    def start_store(self) -> None:
        """Start the backing store, and give its URL to the cache nodes."""
        self.start_redis()
        for name in self.names("cache"):
            (port,) = self.proxy.listen([(name, "redis", self._redis_port)])
            self.env_of(name)["MEMORY_URL"] = f"redis://127.0.0.1:{port}/0"

    def start_redis(self) -> None:
        self.redis.enter_context(redis_server(self.data_dir, port=self._redis_port))

    def token_file(self, name: str) -> Path:
        return self.data_dir / f"{name}.tokens"

    def _create_queues(self) -> None:
        """Give all queues the same leader, so that the other queue nodes are only followers.

        DSS assigns new queues to the nodes in rotation, so unused queues go to the other two.
        """
        with sync.connect(self.endpoints(), token=self.token) as client:
            for name in queue_names():
                for each in (name, f"unused-1/{name}", f"unused-2/{name}"):
                    settings = chaos_flow.SETTINGS if each == chaos_flow.QUEUE else {}
                    client.queue(each).create(**settings)
                partition, _ = parse_id(client.queue(name).send("probe", dedup_id="probe"))
                client.queue(name).purge()
                self._groups["queue"].append(partition_group(partition))
            client.queue(chaos_flow.QUEUE).send_many(chaos_flow.backlog())

    def _start_application(self, stack: contextlib.ExitStack) -> None:
        self._journal.touch()
        port = free_port()
        stack.enter_context(self.program("nginx", nginx_command(self, port, self.data_dir)))
        for route in ROUTES:
            env = {
                "CHAOS_JOURNAL": str(self._journal),
                "CHAOS_ROUTE": route,
                "DSS_CA_FILE": str(shared_directory().bundle),
                "DSS_ENDPOINTS": f"https://127.0.0.1:{port}"
                if route == "nginx"
                else self.endpoints(),
                "DSS_TOKEN": "client",
                "PYTHONPATH": os.pathsep.join(sys.path),
            }
            for name, arguments in (("app", "-m chaos_app"), ("celery", CELERY_WORKER)):
                command = [sys.executable, *arguments.split()]
                stack.enter_context(self.program(f"{name}-{route}", command, **env))

    @contextlib.contextmanager
    def program(self, name: str, command: list[str], **env: str) -> Iterator[None]:
        """Run a program that must not exit."""
        with open(self.data_dir / f"{name}.log", "ab") as log:
            process = self.programs[name] = subprocess.Popen(
                command, cwd=self.data_dir, env=clean_environment() | env, stdout=log, stderr=log,
                start_new_session=True, preexec_fn=die_with_parent,
            )  # fmt: skip
        try:
            yield
        finally:
            del self.programs[name]
            process.kill()
            process.wait()

    def supervise(self) -> None:
        """Restart the nodes that have exited, as systemd or Kubernetes would."""
        for name in set(self.all_names()) - set(self.running()) - self.kept_down:
            if name not in self._restart_at_s:
                self.exited.append(name)
                self._restart_at_s[name] = time.monotonic() + RESTART_DELAY_S
            elif time.monotonic() >= self._restart_at_s[name]:
                del self._restart_at_s[name]
                self.start_node(name)

    def read_journal(self) -> None:
        with self._journal.open("rb") as file:
            file.seek(self._journal_offset)
            data = file.read()
        complete = data[: data.rfind(b"\n") + 1]
        self._journal_offset += len(complete)
        self.events += msgspec.json.Decoder(Event).decode_lines(complete)

    def problems(self) -> list[str]:
        """Run `dss status`, and return the problems that it reports."""
        env = {"DSS_ENDPOINTS": self.endpoints(), "DSS_TOKEN": self.token}
        try:
            done = dss("status", "--json", env=env, timeout=STATUS_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            return [f"dss status did not end within {STATUS_TIMEOUT_S} s"]
        if not done.stdout:
            return [f"dss status failed: {done.stderr.strip()}"]
        return json.loads(done.stdout)["problems"]

    def total_terms(self) -> int:
        """Return the sum of all Raft groups' terms, which every election raises."""
        terms: Counter[int] = Counter()
        for name in self.names("lock") + self.names("queue"):
            terms |= Counter({each["group_id"]: each["term"] for each in self.raft_groups(name)})
        return terms.total()

    def check_data(self) -> contextlib.AbstractContextManager[list[str]]:
        """Return a context for one cell. Afterwards, its value lists the harm to stored data."""
        return contextlib.nullcontext([])

    def targets(self, service: str, position: str) -> list[str]:
        """Return the names of the processes that a cell's fault strikes."""
        if not position:
            return []
        if position == "service":
            return self.names(service)
        return [self.choose(service, leader=position == "leader")]

    def choose(self, role: str, *, leader: bool) -> str:
        """Return the node that leads the most, or the fewest, of the application's Raft groups.

        Among equals, choose the node with the most connections. Clients have left the nodes of
        earlier cells, and a fault of a node without clients would prove little.
        """

        def rank(name: str) -> tuple[int, int]:
            groups = [each for each in self.raft_groups(name) if each["role"] == "leader"]
            led = sum(self._groups[role].count(each["group_id"]) for each in groups)
            sockets = psutil.Process(self.pid(name)).net_connections("tcp")
            return led if leader else -led, sum(s.laddr.port == self.port(name) for s in sockets)

        return max(self.names(role), key=rank)

    def save_logs(self, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        for name, lines in self.logs.items():
            (folder / f"{name}.log").write_text("\n".join(lines) + "\n")
        for log in self.data_dir.glob("*.log"):
            shutil.copy(log, folder)
        (folder / self._journal.name).write_bytes(msgspec.json.Encoder().encode_lines(self.events))
