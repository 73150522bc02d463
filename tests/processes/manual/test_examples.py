"""Run the applications in examples/ as real processes against the shared cluster."""

import json
import os
import re
import shutil
import signal
import sqlite3
import subprocess
import sys
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from dss.client import sync
from dss.guards import StaleToken
from examples import scheduler
from helpers.manual.examples import ROOT
from helpers.processes.dss_up import Cluster, environment, request
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

TIMEOUT_S = 30


class Examples:
    """Starts examples in a temporary directory, where each writes its output to a log file."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        self.folder = folder
        self.env = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
        self.env["NODE_EXTRA_CA_CERTS"] = self.env.get("DSS_CA_FILE", "")
        self.logs: dict[subprocess.Popen[bytes], Path] = {}

    def start(self, name: str, *arguments: str) -> subprocess.Popen[bytes]:
        log = self.folder / f"{name}-{len(self.logs)}.log"
        script = next((ROOT / "examples").glob(f"{name}.*"))
        interpreter = ["node"] if script.suffix == ".mjs" else [sys.executable, "-u"]
        with log.open("wb") as output:
            process = subprocess.Popen(
                [*interpreter, script, *arguments],
                cwd=self.folder, env=self.env, stdout=output, stderr=output,
            )  # fmt: skip
        self.logs[process] = log
        return process

    def run(self, name: str, *arguments: str) -> str:
        """Run an example to completion, and return its output."""
        process = self.start(name, *arguments)
        assert process.wait(TIMEOUT_S) == 0, self.output(process)
        return self.output(process)

    def output(self, process: subprocess.Popen[bytes]) -> str:
        return self.logs[process].read_text()

    def wait_for(self, process: subprocess.Popen[bytes], text: str) -> None:
        def printed() -> bool:
            assert process.poll() is None, self.output(process)
            return text in self.output(process)

        wait_until(f"the example prints {text!r}", printed, TIMEOUT_S)


@pytest.fixture
def examples(cluster: Cluster, tmp_path: Path) -> Iterator[Examples]:
    started = Examples(cluster, tmp_path)
    yield started
    for process in started.logs:
        process.kill()
        process.wait()


class Receiver(HTTPServer):
    """A webhook receiver that records each request and responds with `status`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", free_port()), ReceiverHandler)
        self.status = 500
        self.requests: list[tuple[str, Any]] = []


class ReceiverHandler(BaseHTTPRequestHandler):
    server: Receiver

    def do_POST(self) -> None:
        event = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.server.requests.append((self.headers["Idempotency-Key"], event))
        self.send_response(self.server.status)
        self.end_headers()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with Receiver() as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.05,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def runs(database: Path) -> list[tuple[str, int]]:
    with closing(sqlite3.connect(database)) as connection:
        return connection.execute("SELECT leader, token FROM runs ORDER BY period").fetchall()


def test_scheduler__paused_leader_is_replaced_and_cannot_write(examples: Examples) -> None:
    database, election = examples.folder / "scheduler.db", f"scheduler-{uuid.uuid4().hex}"
    options = ("--election", election, "--interval", "0.2", "--ttl", "2")
    first = examples.start("scheduler", "first", *options)
    examples.wait_for(first, "ran the job")
    second = examples.start("scheduler", "second", *options)
    examples.wait_for(second, "waiting for the leadership")

    # Holding SQLite's lock ensures that the leader is not paused inside a transaction.
    with closing(sqlite3.connect(database, timeout=TIMEOUT_S)) as connection:
        connection.execute("BEGIN EXCLUSIVE")
        first.send_signal(signal.SIGSTOP)
        os.waitpid(first.pid, os.WUNTRACED)
    examples.wait_for(second, "ran the job")
    first.send_signal(signal.SIGCONT)
    examples.wait_for(first, "not the leader")

    recorded = runs(database)
    tokens = [token for _, token in recorded]
    assert {leader for leader, _ in recorded} == {"first", "second"}
    assert tokens == sorted(tokens)
    with pytest.raises(StaleToken):
        scheduler.run_job(database, election, tokens[0], "first", period=0)
    second.send_signal(signal.SIGINT)
    assert second.wait(TIMEOUT_S) == 0


@pytest.mark.slow
@pytest.mark.smoke
def test_webhooks__failed_delivery_is_retried_dead_lettered_and_redriven(
    examples: Examples, receiver: Receiver, cluster: Cluster
) -> None:
    name = f"webhooks-{uuid.uuid4().hex}"
    examples.env |= {"WEBHOOK_QUEUE": name, "WEBHOOK_BACKOFF_S": "0.05"}
    url = f"http://127.0.0.1:{receiver.server_port}/hook"
    worker = examples.start("webhooks", "work")
    task_id = examples.run("webhooks", "send", url, '{"order": 42}').split()[-1]
    with sync.connect(cluster.endpoints()) as client:
        queue = client.queue(name)
        wait_until("the message is a dead letter", lambda: list(queue.dead_letters()), TIMEOUT_S)
    assert receiver.requests == [(task_id, {"order": 42})] * 3
    assert examples.run("webhooks", "dead").startswith(f"{task_id} ClientResponseError: 500")

    receiver.status = 200
    assert examples.run("webhooks", "redrive") == "sent again: 1\n"
    examples.wait_for(worker, f"delivered {task_id}")
    worker.terminate()
    assert worker.wait(TIMEOUT_S) == 0


@pytest.mark.slow
@pytest.mark.smoke
def test_catalog__instances_share_one_load_until_the_tag_is_invalidated(examples: Examples) -> None:
    ports = [free_port(), free_port()]
    servers = [examples.start("catalog", "--port", str(port)) for port in ports]
    for server in servers:
        examples.wait_for(server, "Running on")
    first, second = (f"http://127.0.0.1:{port}/products" for port in ports)

    def cents(url: str) -> int:
        return request("GET", url).body["cents"]

    def queries(product: str) -> int:
        return sum(examples.output(server).count(f"for {product}") for server in servers)

    with ThreadPoolExecutor(10) as pool:
        assert set(pool.map(cents, [f"{first}/tea/green", f"{second}/tea/green"] * 5)) == {500}
    assert queries("tea/green") == 1
    assert (cents(f"{first}/tea/black"), cents(f"{first}/coffee/espresso")) == (400, 900)

    assert request("POST", f"{second}/tea/discount/10").status == 204
    assert (cents(f"{first}/tea/green"), cents(f"{first}/tea/black")) == (450, 360)
    assert cents(f"{second}/coffee/espresso") == 900
    assert (queries("tea/green"), queries("coffee/espresso")) == (2, 1)
    assert request("GET", f"{first}/tea/unknown").status == 404


needs_node = pytest.mark.skipif(not shutil.which("node"), reason="needs Node.js")


@pytest.mark.slow
@pytest.mark.smoke
@needs_node
def test_invoices_with_an_unreachable_endpoint__writes_each_invoice_and_releases_the_lock(
    cluster: Cluster, examples: Examples
) -> None:
    examples.env["DSS_ENDPOINTS"] = f"http://127.0.0.1:{free_port()},{cluster.url('cache-1')}"
    with sync.connect(cluster.endpoints()) as client:
        invoices = client.queue("invoices")
        invoices.create()
        invoices.send_many([{"order": 42}, {"order": 43}])
        written = [line.split()[2] for line in examples.run("invoices").splitlines()]
        assert written == ['{"order":42}', '{"order":43}']
        assert invoices.peek() == []
        with client.lock("ledger", wait=0) as held:
            assert held.token > 0


@pytest.mark.slow
@pytest.mark.smoke
@needs_node
def test_invoices_whose_lock_is_broken__exits_with_an_error(
    cluster: Cluster, examples: Examples
) -> None:
    with sync.connect(cluster.endpoints()) as client:
        invoices = client.queue("invoices")
        invoices.create()
        invoices.send({"order": 44})
        process = examples.start("invoices", "--follow")
        examples.wait_for(process, '{"order":44}')
        assert request("DELETE", f"{cluster.url('lock-1')}/v1/locks/ledger").status == 200
        assert process.wait(TIMEOUT_S) == 1
        assert "the lock was broken" in examples.output(process)


class LossyProxy(BaseHTTPRequestHandler):
    """Advertises itself as the first queue node, and loses the response to every ack."""

    cluster: Cluster

    def do_GET(self) -> None:
        view = request("GET", self.cluster.url("queue-1") + self.path).body
        view["nodes"].insert(0, {"role": "queue", "url": f"http://{self.headers['Host']}"})
        self.respond(200, view)

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        reply = request(self.command, self.cluster.url("queue-1") + self.path, raw=body)
        if not self.path.endswith("/ack"):
            self.respond(reply.status, reply.body)

    do_PATCH = do_POST

    def respond(self, status: int, body: Any) -> None:
        self.send_response(status)
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


@needs_node
@pytest.mark.slow
def test_invoices_with_a_lost_ack_response_and_a_bad_message__continues_and_stops_on_sigterm(
    cluster: Cluster, examples: Examples
) -> None:
    handler = type("Handler", (LossyProxy,), {"cluster": cluster})
    with (
        HTTPServer(("127.0.0.1", 0), handler) as proxy,
        sync.connect(cluster.endpoints()) as client,
    ):
        threading.Thread(target=proxy.serve_forever, args=(0.05,), daemon=True).start()
        examples.env["DSS_ENDPOINTS"] = f"http://127.0.0.1:{proxy.server_port}"
        invoices = client.queue("invoices")
        invoices.create()
        lost, bad, _ = invoices.send_many([{"order": 45}, "no order", {"order": 46}])
        try:
            process = examples.start("invoices", "--follow")
            examples.wait_for(process, '{"order":46}')
            process.terminate()
            assert process.wait(TIMEOUT_S) == 0
            assert f"message {lost.id}: stale receipt" in examples.output(process)
            assert [(message.id, message.tries) for message in invoices.peek()] == [(bad.id, 1)]
            assert (
                request("GET", f"{cluster.url('lock-1')}/v1/locks/ledger").body["state"] == "free"
            )
        finally:
            proxy.shutdown()
            invoices.delete()


@needs_node
@pytest.mark.slow
@pytest.mark.parametrize("failure", [signal.SIGKILL, signal.SIGSTOP], ids=["killed", "frozen"])
def test_invoices_whose_nodes_fail__keeps_its_lock_and_writes_every_invoice(
    cluster: Cluster, examples: Examples, failure: signal.Signals
) -> None:
    def lock_1_leads() -> bool:
        transfer = {"group_id": 1, "to": "lock-1"}
        request("POST", f"{cluster.url(cluster.lock_leader())}/v1/raft/transfer", transfer)
        return cluster.lock_leader() == "lock-1"

    def written() -> list[tuple[str, str]]:
        assert process.poll() is None, examples.output(process)
        return re.findall(r'"order":(\d+)} with fencing token (\d+)', examples.output(process))

    wait_until("lock-1 is the leader", lock_1_leads, TIMEOUT_S)
    pids = [cluster.pid("lock-1"), cluster.pid("queue-1")]  # the nodes that the example uses first
    assert all(pids)
    with sync.connect(cluster.endpoints()) as client:
        invoices = client.queue("invoices")
        invoices.create()
        process = examples.start("invoices", "--follow")
        invoices.send_many([{"order": order} for order in range(200)])
        examples.wait_for(process, '{"order":0}')
        try:
            for pid in pids:
                os.kill(pid, failure)
            for order in range(200, 210):
                invoices.send({"order": order}, dedup_id=f"{failure}-{order}")
            wait_until("all invoices are written", lambda: len(dict(written())) == 210, 60)
            wait_until("all are acknowledged", lambda: not invoices.peek(), 60)
            (token,) = {int(token) for _, token in written()}
            # Only a keepalive that reaches another lock node can report this.
            url = f"{cluster.url('lock-2')}/v1/locks/ledger/break"
            wait_until(
                "it is broken", lambda: request("POST", url, {"tokens": [token]}).status == 200, 30
            )
            assert process.wait(TIMEOUT_S) == 1
            assert "the lock was broken" in examples.output(process)
        finally:
            for pid in pids if failure == signal.SIGSTOP else ():
                os.kill(pid, signal.SIGCONT)
