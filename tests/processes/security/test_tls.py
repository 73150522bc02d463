"""TLS on real nodes: `dss up --tls`, turning it on and off, rotation, and a reconnect storm."""

import asyncio
import contextlib
import itertools
import json
import random
import signal
import socket
import ssl
import subprocess
import sys
import threading
from pathlib import Path

import pytest
import uvloop

from dss.client import DssError, sync
from dss.client.transport.http import CONNECT_S
from dss.local.certificates import CertificateDirectory
from helpers.inputs.tls_files import subject
from helpers.processes.dss_up import Cluster, dss, environment, request
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import run

ROOT = Path(__file__).parents[3]


class Switchable(NodeProcesses):
    """A cluster whose nodes each start with the current `mode`, and reload all their secrets."""

    def __init__(self, path, counts, mode):
        super().__init__(path, counts)
        self.mode, self.tls = mode, mode == "require"
        self.certs = CertificateDirectory(path / "certs")
        self.issue()
        self.secret = path / "secret"
        self.secret.write_text("the-first-secret-0123456789")

    def issue(self):
        self.certs.issue(map(subject, self.all_names()))

    def env_of(self, name):
        own = {"TLS": self.mode, "CLUSTER_SECRET": "", "CLUSTER_SECRET_FILE": str(self.secret)}
        return super().env_of(name) | self.certs.variables(name) | own

    def roll(self, mode):
        self.mode = mode
        for name in self.all_names():
            self.restart(name)
            self.wait_ready()
            self.until(lambda: not any(each["links_down"] for each in self.statuses()), "linked")

    def statuses(self):
        return [request("GET", f"{self.url(name)}/v1/node").body for name in self.all_names()]

    def status_text(self):
        trust = {"DSS_CA_FILE": str(self.certs.bundle)}
        return dss("status", "--endpoints", self.endpoints(), env=trust).stdout


@pytest.fixture
def start(tmp_path, monkeypatch):
    with contextlib.ExitStack() as stack:

        def start_cluster(counts, mode):
            cluster = Switchable(tmp_path, counts, mode)
            monkeypatch.setenv("DSS_CA_FILE", str(cluster.certs.bundle))
            stack.callback(cluster.stop)
            cluster.start()
            return cluster

        yield start_cluster


@contextlib.contextmanager
def load(cluster, name):
    """Use locks, a queue and the cache all the while, and fail if any call fails."""
    stop, errors, rounds = threading.Event(), [], []

    def work(client):
        queue = client.queue("jobs")
        queue.create()
        for number in itertools.count():
            try:
                with client.lock("one", wait=30):
                    queue.send(number)
                    client.cache.set(f"key-{number % 20}", number)
                    assert client.cache.get(f"key-{number % 20}") == number
                    [message] = queue.receive(wait=20)
                    queue.ack(message)
                    assert message.body == number
            except Exception as error:
                errors.append(repr(error))
            rounds.append(number)
            if stop.wait(0.01):
                return

    with sync.connect(cluster.endpoints(), name=name) as client:
        thread = threading.Thread(target=work, args=(client,))
        thread.start()
        try:
            cluster.until(lambda: rounds, "the load has started")
            yield
            done = len(rounds)
            cluster.until(lambda: len(rounds) > done, "the load still runs")
        finally:
            stop.set()
            thread.join()
    assert not errors, cluster.report()


@pytest.mark.slow
@pytest.mark.smoke
def test_dss_up__serves_every_client_over_tls_only(tmp_path, monkeypatch):
    cluster, bundle = Cluster(tmp_path, (1, 1, 1)), str(tmp_path / "tls/ca.crt")
    cluster.tls = True
    url, port = cluster.url("lock-1"), cluster.port("lock-1")
    try:
        cluster.start()
        assert f"DSS_CA_FILE={bundle}" in "\n".join(cluster.lines)
        with sync.connect(url, ca_file=bundle) as client, client.lock("a"):
            client.cache.set("price", 42)
        plain = url.replace("https", "http")
        with sync.connect(plain) as client, pytest.raises(DssError, match="requires TLS"):
            client.lock("a").acquire()
        assert "not from a trusted CA" in dss("status", "--endpoints", url).stderr

        trust = {"DSS_CA_FILE": bundle, "DSS_ENDPOINTS": url}
        assert dss("cache", "get", "price", env=trust).stdout.strip() == "42"
        monkeypatch.setenv("DSS_CA_FILE", bundle)
        assert request("GET", f"{url}/ui/api/roles/queue/v1/node").body["tls"]["mode"] == "require"
        metrics = request("GET", f"{url}/metrics").body
        assert b"dss_tls_reload_failed 0" in metrics
        assert b'dss_tls_expiry_timestamp_seconds{certificate="node"}' in metrics
        check = [sys.executable, "-I", "-S", ROOT / "docker/healthcheck.py", str(port)]
        assert subprocess.run(check, env={"TLS": "require"}).returncode == 0

        older = ssl.create_default_context(cafile=bundle)
        older.maximum_version = ssl.TLSVersion.TLSv1_2

        def handshake(to_port):
            with socket.create_connection(("127.0.0.1", to_port)) as raw:
                older.wrap_socket(raw, server_hostname="localhost").close()

        handshake(port)
        with pytest.raises((ssl.SSLError, ConnectionError)):
            handshake(port + 1_000)
    finally:
        cluster.stop()
    assert "Traceback" not in cluster.report()


@pytest.mark.slow
def test_locust__uses_the_ca_file(start):
    cluster = start((1, 1, 1), "require")
    env = {"DSS_CA_FILE": str(cluster.certs.bundle), "DSS_ENDPOINTS": cluster.url("lock-1")}
    scenarios = ROOT / "loadtest/load_test_scenarios.py"
    options = ["--headless", "-u", "6", "-r", "6", "-t", "5s", "--json"]
    done = subprocess.run(
        [sys.executable, "-m", "locust", "-f", scenarios, *options],
        env=environment() | env, capture_output=True, text=True, timeout=120,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr[-3_000:]
    assert sum(entry["num_requests"] for entry in json.loads(done.stdout)) > 10


@pytest.mark.slow
def test_wrong_key__stops_the_node_and_fails_the_config_check_with_one_line(tmp_path):
    cluster = Switchable(tmp_path, (1, 1, 1), "require")
    env = cluster.env_of("lock-1") | {"TLS_KEY_FILE": str(tmp_path / "certs/cache-1/tls.key")}
    for command in (("node",), ("config", "check")):
        done = dss(*command, env=env)
        [line] = done.stderr.splitlines()
        assert done.returncode == 78
        assert line.startswith(f"TLS_KEY_FILE: {env['TLS_KEY_FILE']} is not the key of")


@pytest.mark.faults
def test_tls_is_turned_on_and_off_by_rolling_restarts__no_call_fails(start):
    cluster = start((3, 3, 2), "off")
    with load(cluster, "old-app"):
        cluster.roll("allow")
        cluster.until(lambda: "plaintext links: none" in cluster.status_text(), "links use TLS")
        assert "127.0.0.1 (old-app)" in cluster.status_text()
    cluster.tls = True
    with load(cluster, "new-app"):
        assert "new-app" not in cluster.status_text()
        cluster.roll("require")
        assert "TLS require; certificates valid until" in cluster.status_text()
        cluster.roll("allow")
    cluster.tls = False
    with load(cluster, "old-app"):
        cluster.roll("off")
    assert "TLS" not in cluster.status_text()


@pytest.mark.smoke
@pytest.mark.slow
def test_ca_and_cluster_secret_are_replaced_under_load__no_call_fails_and_no_link_drops(start):
    cluster = start((3, 3, 2), "require")

    def reported(field):
        return [status["tls"][field] for status in cluster.statuses()]

    def logged(text):
        return [name for name, lines in cluster.logs.items() if any(text in each for each in lines)]

    cluster.until(lambda: not any(each["links_down"] for each in cluster.statuses()), "linked")
    with load(cluster, "app"):
        first = set(reported("sha256"))
        (cluster.certs.path / "lock-1/tls.key").write_text("half a ke")
        cluster.until(lambda: "lock-1 keeps its previous" in cluster.status_text(), "a problem")
        cluster.issue()
        first |= set(
            cluster.until(lambda: not any(reported("problem")) and reported("sha256"), "ok")
        )

        cluster.certs.add_authority()
        cluster.until(lambda: "the same 2 CAs" in cluster.status_text(), "both CAs are trusted")
        cluster.issue()
        cluster.until(lambda: first.isdisjoint(reported("sha256")), "new certificates")
        cluster.certs.remove_old_authorities()
        cluster.until(lambda: all(len(each) == 1 for each in reported("ca_sha256")), "one CA")
        cluster.secret.write_text("the-second-secret-0123456789")
        cluster.until(lambda: len(logged("no longer accepted")) == 8, "the old secret is dropped")
        assert not logged(" is down")
        # The client was created with the old CA, and must now reconnect with the new one.
        for name in cluster.names("cache"):
            cluster.send([name], signal.SIGTERM)
            cluster.wait_for_exit(name)
            cluster.start_node(name)
            cluster.wait_ready()


@pytest.mark.faults
def test_thousand_clients_connect_at_once__no_election(start):
    cluster = start((3, 1, 1), "require")
    leader = cluster.lock_leader()
    context = ssl.create_default_context(cafile=cluster.certs.bundle)

    def terms():
        return [[g["term"] for g in cluster.raft_groups(name)] for name in cluster.names("lock")]

    def hello():
        """Return a TLS session and its buffers, with the ClientHello ready to send."""
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        session = context.wrap_bio(incoming, outgoing, server_hostname="127.0.0.1")
        with contextlib.suppress(ssl.SSLWantReadError):
            session.do_handshake()
        return session, incoming, outgoing

    async def attempt(session, incoming, outgoing):
        reader, writer = await asyncio.open_connection("127.0.0.1", cluster.port(leader))
        with contextlib.closing(writer):
            writer.write(outgoing.read())
            sent = False
            while data := await asyncio.wait_for(reader.read(65_536), CONNECT_S):
                incoming.write(data)
                with contextlib.suppress(ssl.SSLWantReadError):
                    if not sent:
                        session.write(b"GET /v1/locks/a HTTP/1.1\r\nHost: localhost\r\n\r\n")
                        sent = True
                        writer.write(outgoing.read())
                    return session.read(12)
        raise ConnectionResetError

    async def connect(prepared):
        """Time out and retry, as the SDK does."""
        while True:
            with contextlib.suppress(TimeoutError, ConnectionError):
                return await attempt(*prepared)
            await asyncio.sleep(random.random())
            prepared = hello()

    async def storm():
        # The hellos are prepared beforehand, so that they arrive together.
        return await asyncio.gather(*map(connect, [hello() for _ in range(1_000)]))

    cluster.until(lambda: all(each == terms()[0] for each in terms()), "the terms agree")
    before = terms()
    for _ in range(2):
        assert set(run(storm(), 180, loop_factory=uvloop.new_event_loop)) == {b"HTTP/1.1 200"}
    assert terms() == before, cluster.report()
