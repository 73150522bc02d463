"""Run the cluster that docs/operations/systemd.md describes, from the files on that page.

The test takes the place of systemd: it builds each node's environment and command from the unit
file. The page's directories move below a temporary directory, and each of its addresses becomes a
free port of 127.0.0.1.
"""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dss.client import sync
from dss.server.common.internal_limits import STOP_GRACE_MS
from helpers.manual.examples import ROOT, examples
from helpers.processes.dss_up import ROLE_OFFSET, environment, request
from helpers.processes.nodes import NodeProcesses
from helpers.processes.redis_server import RedisProcess

PAGE = ROOT / "docs/operations/systemd.md"
PEER = re.compile(r'"10\.0\.0\.(\d)", "port": (\d+), "peer_port": (\d+)')


def example_with(text: str) -> str:
    """Return the page's only example that contains `text`."""
    (found,) = (example.text for example in examples(PAGE) if text in example.text)
    return found


def unit_values(key: str, node: str = "") -> list[str]:
    """Return every value of a key in the unit file, for the instance `node`."""
    return re.findall(rf"^{key}=(.*)$", example_with("[Service]").replace("%i", node), re.MULTILINE)


def assignments(text: str) -> dict[str, str]:
    """Parse `NAME=value` words. systemd and the shell agree on the quoting that the page uses."""
    return dict(word.split("=", 1) for word in shlex.split(text))


class PageCluster(NodeProcesses):
    """The nine nodes of the page, with `root` as the root directory of all three machines."""

    def __init__(self, root: Path) -> None:
        super().__init__(root, (3, 3, 3))
        settings = root / "redis.conf"
        settings.write_text(example_with("requirepass").replace("bind 0.0.0.0", "bind 127.0.0.1"))
        self.redis = {n: RedisProcess(root / f"redis-{n}", [str(settings)]) for n in "12"}
        self.etc = root / "etc/dss"
        self.etc.mkdir(parents=True)
        (self.etc / "cluster.env").write_text(self.localize(example_with("RAFT_PEERS=")))
        printed = self.shell(example_with("openssl rand") + 'echo "$ADMIN_TOKEN $APP_TOKEN"')
        self.admin_token, self.app_token = printed.split()

    def localize(self, text: str) -> str:
        """Replace the page's addresses and directories with those of this cluster."""

        def port(machine: str, page_port: str) -> int:
            return self.base_port + int(page_port) - 8001 + int(machine)

        text = PEER.sub(
            lambda m: f'"127.0.0.1", "port": {port(m[1], m[2])}, "peer_port": {port(m[1], m[3])}',
            re.sub(r"10\.0\.0\.(\d):6379", lambda m: self.redis[m[1]].address, text),
        )
        text = re.sub(r"10\.0\.0\.(\d):(\d+)", lambda m: f"127.0.0.1:{port(m[1], m[2])}", text)
        text = re.sub(r"/etc/dss|/var/lib/dss", lambda m: f"{self.data_dir}{m[0]}", text)
        text = text.replace("/opt/dss/bin", str(Path(sys.executable).parent))
        assert "10.0.0." not in text, text
        return text.replace("BIND_HOST=0.0.0.0", "BIND_HOST=127.0.0.1")

    def shell(self, script: str) -> str:
        """Run commands of the page. `sudo` adds no privileges, and `systemctl` only echoes."""
        stubs = 'sudo() { "$@"; }; systemctl() { echo "$@"; }\n'
        done = subprocess.run(
            ["bash", "-eo", "pipefail", "-c", stubs + self.localize(script)],
            cwd=self.etc, env=environment(), capture_output=True, text=True, timeout=60,
        )  # fmt: skip
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def start(self, *, wait: bool = True) -> None:
        for machine in "123":
            printed = self.shell(example_with("systemctl enable").replace("N=1", f"N={machine}"))
            for name in re.findall(r"^enable --now dss@(.*)$", printed, re.MULTILINE):
                self.start_node(name)
        self.wait_ready()

    def is_replicated(self) -> bool:
        headers = {"Authorization": f"Bearer {self.admin_token}"}
        urls = [f"{self.url(name)}/v1/store" for name in self.names("cache") if self.pid(name)]
        pairs = [request("GET", url, headers=headers).body["pair"] for url in urls]
        return all(pair["state"] == "replicated" for pair in pairs)

    def command_of(self, name: str) -> list[str]:
        (command,) = unit_values("ExecStart", name)
        return shlex.split(self.localize(command))

    def env_of(self, name: str) -> dict[str, str]:
        env = environment()
        for line in unit_values("Environment", name):
            env |= assignments(self.localize(line))
        for path in unit_values("EnvironmentFile", name):
            env |= assignments(Path(self.localize(path)).read_text())
        (state,) = unit_values("StateDirectory", name)
        assert env["DATA_DIR"] == self.localize(f"/var/lib/{state}")
        Path(env["DATA_DIR"]).mkdir(parents=True, exist_ok=True)
        return env


def use_every_service(endpoints: str, token: str) -> None:
    with sync.connect(endpoints, token=token) as client, client.lock("report", ttl=60) as held:
        client.cache.set("token", held.token)
        jobs = client.queue("jobs")
        jobs.create(visibility=600)
        jobs.send(client.cache.get("token"))
        assert [message.body for message in jobs.receive(wait=20)] == [held.token]


@pytest.mark.slow
def test_cluster__serves_all_roles_and_survives_the_loss_of_a_machine(tmp_path: Path) -> None:
    cluster = PageCluster(tmp_path)
    check = example_with("dss status")
    (endpoints,) = re.findall(r"DSS_ENDPOINTS=(.*)", cluster.localize(check))
    with cluster.redis["1"] as primary, cluster.redis["2"]:
        try:
            cluster.start()
            cluster.until(cluster.is_replicated, "the pair has a standby")
            # The check fails for a moment whenever a partition's leadership moves.
            attempts = " || ".join([f"{{ sleep 1; bash -ec {shlex.quote(check)}; }}"] * 3)
            status = cluster.shell(f"export ADMIN_TOKEN={cluster.admin_token}\n{attempts}")
            assert all(name in status for name in cluster.all_names()), status
            assert re.search(rf"{primary.address}\s+primary", status), status
            assert request("GET", f"{cluster.url('lock-1')}/v1/locks").status == 401
            use_every_service(endpoints, cluster.app_token)
            with sync.connect(endpoints, token=cluster.app_token) as client:
                client.cache.set("session", 1)

            primary.stop(lose_disk=True)
            first_machine = [f"{role}-1" for role in ROLE_OFFSET]
            for name in first_machine:
                cluster.nodes[name].terminate()
            (timeout_s,) = map(int, unit_values("TimeoutStopSec"))
            assert [cluster.wait_for_exit(name, timeout_s) for name in first_machine] == [0, 0, 0]
            use_every_service(endpoints, cluster.app_token)
            with sync.connect(endpoints, token=cluster.app_token) as client:
                assert "session" in list(client.cache.keys())  # a listing reads the store

            primary.start()
            cluster.until(cluster.is_replicated, "the empty server is the standby")
        finally:
            cluster.stop()


@pytest.mark.slow
@pytest.mark.smoke
def test_unit__waits_for_a_graceful_shutdown_and_does_not_retry_bad_settings(
    tmp_path: Path,
) -> None:
    (timeout_s,) = map(int, unit_values("TimeoutStopSec"))
    assert timeout_s * 1000 > STOP_GRACE_MS
    cluster = PageCluster(tmp_path)
    (cluster.etc / "lock-1.env").write_text("NODE_ROLE=unknown\n")
    cluster.start_node("lock-1")
    try:
        assert [str(cluster.wait_for_exit("lock-1"))] == unit_values("RestartPreventExitStatus")
    finally:
        cluster.stop()


def test_firewall_table__lists_the_ports_of_the_peer_lists() -> None:
    peers = PEER.findall(example_with("RAFT_PEERS="))
    assert len(peers) == 9
    for column in (1, 2):
        assert f"| {', '.join(sorted({peer[column] for peer in peers}))} |" in PAGE.read_text()


@pytest.mark.skipif(not shutil.which("systemd-analyze"), reason="needs systemd-analyze")
def test_unit__passes_systemd_analyze(tmp_path: Path) -> None:
    unit = tmp_path / "dss@lock-1.service"
    unit.write_text(example_with("[Service]").replace("/opt/dss/bin/dss", sys.executable))
    done = subprocess.run(
        ["systemd-analyze", "verify", str(unit)], capture_output=True, text=True, timeout=60
    )
    # An unknown key is only a warning, which names the unit and leaves the exit code at 0.
    assert done.returncode == 0, done.stderr
    assert unit.name not in done.stderr
