"""Backs up real nodes with `dss backup`, and restores the backup into new clusters."""

import hashlib
import json
import shutil
import signal
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from helpers.processes.dss_up import dss, request
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow


TOKENS = json.dumps(
    [
        {"name": role, "role": role, "sha256": hashlib.sha256(role.encode()).hexdigest()}
        for role in ("admin", "client")
    ]
)


class Nodes(NodeProcesses):
    """Lock and queue nodes with their own cluster ID, secret and ports."""

    def __init__(self, path: Path, lock: int, queue: int) -> None:
        own = {"CLUSTER_ID": f"team/{path.name}", "PARTITIONS": "4", "AUTH_TOKENS": TOKENS}
        super().__init__(path, (lock, queue, 0), own | {"CLUSTER_SECRET": path.name * 8})

    def seed_from(self, backup: str, *names: str) -> None:
        for name in names or self.all_names():
            write_seed(Folder(Path(backup)), load_node_config(self.env_of(name)))

    def lose_disk(self, name: str) -> None:
        self.kill(name)
        shutil.rmtree(self.data_dir / name)

    def dss(self, *arguments: str, token: str = "admin") -> Any:
        env = {"DSS_ENDPOINTS": self.urls("lock")[-1], "DSS_TOKEN": token}
        return dss(*arguments, env=env, timeout=120)

    def call(self, name: str, method: str, path: str, body: Any = None) -> Any:
        """Retry a request until it succeeds, because leaders can change on a busy machine."""

        def once() -> Any:
            headers = {"Authorization": "Bearer admin"}
            reply = request(method, self.url(name) + path, body, headers=headers)
            assert reply.status not in range(400, 500), reply
            return reply if reply.status in (200, 201) else None

        return self.until(once, f"{method} {path}", 60).body

    def wait_for_readiness_text(self, name: str, text: str) -> None:
        url = f"{self.url(name)}/readyz"
        self.until(lambda: text in str(request("GET", url).body), f"{name}: {text}", 90)

    def readmit(self, name: str) -> None:
        def once() -> bool:
            is_ready = request("GET", f"{self.url(name)}/readyz").status == 200
            return is_ready or self.dss("members", "replace", name).returncode == 0

        self.until(once, f"{name} is readmitted", 120)

    def lock(self, name: str) -> int:
        session = self.call("lock-1", "POST", "/v1/sessions", {"ttl_ms": 600_000})["session"]
        path = f"/v1/locks/{name}/acquire"
        return self.call("lock-1", "POST", path, {"session": session})["token"]

    def put(self, body: str) -> None:
        self.call("queue-1", "POST", "/v1/queues/jobs/messages", {"body": body, "dedup_id": body})

    def receive(self, wanted: set[str]) -> dict[str, int]:
        """Receive without acking until all `wanted` bodies are seen. Return each one's token."""
        seen: dict[str, int] = {}

        def more() -> bool:
            options = {"max": 100, "visibility_ms": 5_000}
            got = self.call("queue-1", "POST", "/v1/queues/jobs/receive", options)["messages"]
            seen.update({each["body"]: each["token"] for each in got})
            return wanted <= seen.keys()

        self.until(more, "all messages are received", 60)
        return seen

    def stop(self, number: signal.Signals = signal.SIGKILL) -> int:
        return super().stop(number)


class SourceBackup(NamedTuple):
    backup: str
    sent: set[str]
    """The message bodies that were sent before the backup started."""
    token_max: int
    """The highest token that the old cluster issued, including after the backup."""


@pytest.fixture(scope="module")
def old(tmp_path_factory: pytest.TempPathFactory) -> SourceBackup:
    """A backup that was made under load, right after a queue node was killed."""
    path = tmp_path_factory.mktemp("backup")
    nodes, done = Nodes(path / "old", 1, 3), threading.Event()

    def at_level_3(name: str) -> bool:
        groups = nodes.call(name, "GET", "/v1/raft/status")["groups"]
        return all(group["feature_level"] >= 3 for group in groups)

    def load() -> None:
        count = 0
        while not done.wait(0.01):
            nodes.put(f"meanwhile {(count := count + 1)}")

    with ThreadPoolExecutor(1) as pool:
        try:
            nodes.start()
            nodes.until(
                lambda: all(map(at_level_3, nodes.all_names())), "the feature levels rise", 60
            )
            nodes.call("queue-1", "PUT", "/v1/queues/jobs", {})
            sent = {f"job {number}" for number in range(40)}
            for body in sent:
                nodes.put(body)
            nodes.lock("held")
            refused = nodes.dss("backup", "--to", str(path / "to"), "--json", token="client")
            assert json.loads(refused.stderr)["code"] == "forbidden"
            assert not (path / "to").exists()
            loading = pool.submit(load)
            nodes.kill("queue-3")
            made = nodes.dss("backup", "--to", str(path / "to"), "--keep", "1", "--json")
            assert made.returncode == 0, made.stderr
            done.set()
            loading.result()
            nodes.put("too late")
            token_max = max(nodes.lock("later"), *nodes.receive(sent).values())
        finally:
            done.set()
            nodes.stop()
    [line] = made.stdout.splitlines()
    summary = json.loads(line)
    assert summary["location"] == str(path / "to" / summary["name"])
    return SourceBackup(summary["location"], sent, token_max)


Make = Callable[[str, int, int], Nodes]


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Make]:
    made: list[Nodes] = []

    def one(name: str, lock: int, queue: int) -> Nodes:
        made.append(Nodes(tmp_path / name, lock, queue))
        return made[-1]

    yield one
    for nodes in made:
        nodes.stop()


def test_restored_cluster_loses_disks__nodes_recover_from_leaders_not_from_the_backup(
    old: SourceBackup, make: Make
) -> None:
    new = make("new", 3, 3)
    new.seed_from(old.backup)
    new.start()
    token = new.lock("held")
    assert old.token_max < token < 2**53
    new.put("since")

    lost = ("lock-1", "queue-1")
    for name in lost:
        new.lose_disk(name)
        gone = dss("restore", "--from", f"{old.backup}-deleted", "--node", env=new.env_of(name))
        assert (gone.returncode, "starting empty" in gone.stdout) == (0, True), gone.stderr
        new.seed_from(old.backup, name)
        new.start_node(name)
    for name in lost:
        new.wait_for_readiness_text(name, f"dss members replace {name}")
        assert new.call(name, "GET", "/v1/raft/status")["groups"] == []
        new.readmit(name)
    new.wait_ready()

    assert new.lock("next") > token
    seen = new.receive(old.sent | {"since"})
    assert "too late" not in seen
    assert min(seen.values()) > old.token_max
    new.until(lambda: not list(new.data_dir.glob("*/restore*")), "the restore files are removed")


@pytest.mark.smoke
def test_one_backup_restored_twice__only_on_empty_nodes_and_with_larger_tokens(
    old: SourceBackup, make: Make
) -> None:
    new = make("new", 1, 1)
    new.seed_from(old.backup)
    new.start()
    new.stop()
    new.start()
    token_max = max(new.lock("held"), *new.receive(old.sent).values())

    new.lose_disk("lock-1")
    new.seed_from(old.backup, "lock-1")
    new.start_node("lock-1")
    new.wait_for_readiness_text("lock-1", "queue-1 has data")
    new.lose_disk("queue-1")
    new.start_node("queue-1")
    new.wait_for_readiness_text("lock-1", "queue-1 has none")
    new.lose_disk("queue-1")
    done = dss("restore", "--from", old.backup, "--node", env=new.env_of("queue-1"))
    assert done.returncode == 0, done.stderr
    new.start_node("queue-1")
    new.wait_ready()
    assert min(new.lock("held"), *new.receive(old.sent).values()) > token_max


def test_empty_cluster_with_the_same_id__prunes_only_its_own_backups(
    make: Make, tmp_path: Path
) -> None:
    def back_up() -> Any:
        made = nodes.dss("backup", "--to", str(tmp_path / "to"), "--keep", "1", "--json")
        assert made.returncode == 0, made.stderr
        return json.loads(made.stdout)

    def supports_dedup() -> bool:
        groups = nodes.call("queue-1", "GET", "/v1/raft/status")["groups"]
        return all(group["feature_level"] >= 3 for group in groups)

    def start_and_send(*bodies: str) -> None:
        nodes.start()
        nodes.until(supports_dedup, "the feature level rises", 60)
        nodes.call("queue-1", "PUT", "/v1/queues/jobs", {})
        for body in bodies:
            nodes.put(body)

    nodes = make("same", 1, 1)
    start_and_send("precious")
    old = back_up()
    for name in nodes.all_names():
        nodes.lose_disk(name)
    start_and_send(*map(str, range(20)))
    first, second = back_up(), back_up()
    assert (first["deleted"], second["deleted"]) == ([], [first["name"]])
    assert second["previous_clusters"] == [{"name": old["name"], "messages": 1}]
