"""`dss serve`: all roles in one process, on one port."""

import asyncio
import itertools
import json
import os
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import psutil
import pytest
from prometheus_client.parser import text_string_to_metric_families

from dss.base.limits import KIB, MIB, QUEUES_MAX
from dss.client import Overloaded, connect, sync
from dss.local.single_process import SERVE_SHARE_DIVISOR
from helpers.manual.examples import ROOT
from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import Cluster, dss
from helpers.processes.openssl_ca import OpensslCa
from helpers.waiting import run, wait_until
from tools.cluster.http import http


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Serve]:
    server = Serve(tmp_path)
    yield server
    server.kill()


@pytest.fixture(scope="module")
def running(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Serve]:
    server = Serve(tmp_path_factory.mktemp("serve"))
    try:
        server.start()
        yield server
    finally:
        server.kill()


def use_every_service(url: str, **options) -> None:
    with sync.connect(url, **options) as client:
        with client.lock("orders/1") as held:
            assert held.token > 0
        jobs = client.queue("jobs/a b")
        jobs.create()
        jobs.send({"id": 1})
        assert [message.body for message in jobs.consume(idle=0.1)] == [{"id": 1}]
        client.cache.set("price/%2F?", 7)
        assert client.cache.get("price/%2F?") == 7


def health_check(server: Serve) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-I", "-S", ROOT / "docker/healthcheck.py"]
    return subprocess.run(
        command, env={"DATA_DIR": str(server.data)}, capture_output=True, text=True, check=False
    )


def peak_bytes(server: Serve) -> int:
    status = Path(f"/proc/{server.process.pid}/status").read_text()
    return int(status.split("VmHWM:")[1].split()[0]) * 1024


def test_one_url__serves_the_sdk_the_cli_and_the_console(running: Serve) -> None:
    use_every_service(running.url)
    status = dss("status", "--json", f"--endpoints={running.url}")
    assert status.returncode == 0, status.stdout + status.stderr
    assert [node["id"] for node in json.loads(status.stdout)["nodes"]] == [
        "lock-1", "queue-1", "cache-1",
    ]  # fmt: skip
    for role in ("lock", "queue", "cache"):
        forwarded = http("GET", f"{running.url}/ui/api/nodes/{role}-1/v1/node")
        assert forwarded.json["role"] == role
    assert health_check(running).returncode == 0
    assert not psutil.Process(running.process.pid).children()
    listeners = psutil.Process(running.process.pid).net_connections("tcp")
    assert {each.laddr.ip for each in listeners} == {"127.0.0.1"}


def test_node_urls__follow_the_address_that_the_client_used(running: Serve) -> None:
    headers = {"Host": "dss:9", "X-Forwarded-Proto": "https"}
    nodes = http("GET", f"{running.url}/v1/cluster", headers=headers).json["nodes"]
    assert nodes[1]["url"] == "https://dss:9/nodes/queue-1"
    assert http("GET", f"{running.url}/nodes/queue-1/v1/node").json["role"] == "queue"
    assert http("GET", f"{running.url}/nodes/queue-9/v1/node").status == 404
    rebinding = {"Host": "example.com"}
    assert http("GET", f"{running.url}/nodes/queue-1/v1/queues", headers=rebinding).status == 403


def test_metrics__cover_all_nodes_in_one_valid_document(running: Serve) -> None:
    text = http("GET", f"{running.url}/metrics").body.decode()
    families = list(text_string_to_metric_families(text))
    assert len(families) == len({family.name for family in families})
    nodes = {
        family.name: {sample.labels["node"] for sample in family.samples} for family in families
    }
    assert nodes["dss_build_info"] == nodes["dss_node_problem"] == {"lock-1", "queue-1", "cache-1"}
    assert nodes["dss_raft_is_leader"] == {"lock-1", "queue-1"}


def test_second_server__names_the_running_one(running: Serve, tmp_path: Path) -> None:
    same_data = dss("serve", f"--data-dir={running.data}")
    assert same_data.returncode == 1
    assert f"dss serve (pid {running.process.pid}) is already running" in same_data.stderr
    same_port = dss("serve", f"--data-dir={tmp_path}", f"--port={running.port}")
    assert same_port.returncode == 1
    assert f"dss down --data-dir {running.data}," in same_port.stderr


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "env", "code", "message"),
    [
        (["--host=0.0.0.0"], {}, 78, "--no-auth"),
        ([], {"BIND_HOST": "*"}, 78, "AUTH_TOKENS_FILE"),
        (["--host=0.0.0.0"], {"AUTH_TOKENS": "[]"}, 78, "AUTH_TOKENS"),
        (["--host=192.0.2.1", "--no-auth"], {}, 78, "cannot listen on 192.0.2.1"),
        (["--host=http://localhost"], {}, 2, "without a scheme"),
        ([], {"TLS_CERT_FILE": "tls.crt"}, 78, "TLS=require"),
        ([], {"TLS": "require"}, 78, "TLS_CERT_FILE and TLS_KEY_FILE, or add --tls"),
        ([f"--data-dir={__file__}"], {}, 78, "Move the file"),
        ([], {"CACHE_CAPACITY_MIB": "400"}, 78, "--memory-limit-mib"),
        ([], {"QUEUE_MEMORY_MIB": "400"}, 78, "--memory-limit-mib"),
        (["--store-mib=64"], {"MEMORY_URL": "sqlite:///other.db"}, 78, "--store-mib"),
    ],
)
def test_invalid_settings__are_refused_with_the_next_step(serve, options, env, code, message):
    serve.launch(*options, **env)
    assert serve.process.wait(60) == code
    assert message in serve.log()
    assert "Traceback" not in serve.log()


@pytest.mark.slow
def test_directory_of_a_larger_cluster__is_refused(serve: Serve) -> None:
    serve.data.mkdir()
    (serve.data / "cluster.json").write_text('{"lock": 3, "queue": 3, "cache": 2}')
    serve.launch()
    assert serve.process.wait(60) == 78
    assert "dss up --lock 3 --queue 3 --cache 2" in serve.log()


@pytest.mark.slow
def test_damaged_role__ends_the_whole_process(serve: Serve) -> None:
    serve.start()
    serve.kill()
    (serve.data / "queue-1").rename(serve.data / "moved")
    (serve.data / "cache-1").rename(serve.data / "queue-1")
    serve.launch()
    assert serve.process.wait(60) == 78
    assert "belongs to" in serve.log()


@pytest.mark.slow
def test_one_role_is_not_ready__the_server_is_unhealthy_and_the_others_serve(serve) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        serve.launch(MEMORY_URL=f"redis://127.0.0.1:{silent.getsockname()[1]}")
        wait_until("a notice", lambda: "not ready yet: cache-1" in serve.log(), 60)
        check = health_check(serve)
        assert (check.returncode, "cache-1" in check.stderr) == (1, True)
        assert http("PUT", f"{serve.url}/v1/queues/jobs", {}).status == 201
        status = dss("status", f"--endpoints={serve.url}")
        assert (status.returncode, "cache-1" in status.stdout) == (1, True)
        serve.process.terminate()
        assert serve.process.wait(60) == 0


@pytest.mark.smoke
@pytest.mark.slow
def test_kill_9_under_load__loses_no_acknowledged_write(serve: Serve) -> None:
    sent, stored, tokens, numbers = [], [], [], itertools.count()

    def write_until_killed() -> None:
        with suppress(OSError):
            session = http("POST", f"{serve.url}/v1/sessions", {"ttl_ms": 600_000}).json
            for number in numbers:
                body = {"messages": [{"body": number}]}
                if http("POST", f"{serve.url}/v1/queues/jobs/messages", body).status < 300:
                    sent.append(number)
                if http("PUT", f"{serve.url}/v1/cache/k{number}", number).status < 300:
                    stored.append(number)
                acquire = {"session": session["session"]}
                grant = http("POST", f"{serve.url}/v1/locks/l{number}/acquire", acquire)
                tokens.append((number, grant.json["token"]))

    for _ in range(3):
        serve.start()
        http("PUT", f"{serve.url}/v1/queues/jobs", {})
        target = len(tokens) + 100
        with ThreadPoolExecutor(4) as pool:
            for _ in range(4):
                pool.submit(write_until_killed)
            try:
                wait_until("100 more writes", lambda target=target: len(tokens) >= target, 60)
            finally:
                serve.kill()
    serve.start()
    assert min(len(sent), len(stored)) >= 300
    with sync.connect(serve.url) as client:
        assert {each.body for each in client.queue("jobs").consume(idle=1)} >= set(sent)
        assert [client.cache.get(f"k{number}") for number in stored] == stored
    for number, token in tokens:
        [holder] = http("GET", f"{serve.url}/v1/locks/l{number}").json["holders"]
        assert holder["token"] == token


@pytest.mark.slow
@pytest.mark.parametrize("attempt", range(8))
def test_ready__all_nodes_are_connected_and_know_the_installation(serve, attempt) -> None:
    """The links come up in a random order."""
    serve.start()
    nodes = [
        http("GET", f"{serve.url}/nodes/{role}-1/v1/node").json
        for role in ("cache", "queue", "lock")
    ]
    assert not any(node.get("links_down") for node in nodes)
    assert len({node["installation_id"] for node in nodes}) == 1


@pytest.mark.slow
def test_sigterm__finishes_open_requests_and_a_consumer_resumes_afterwards(serve: Serve) -> None:
    serve.start()
    received = []
    with sync.connect(serve.url) as client, ThreadPoolExecutor(2) as pool:
        jobs = client.queue("jobs")
        jobs.create()
        threading.Thread(
            target=lambda: received.append(next(iter(jobs.consume())).body), daemon=True
        ).start()
        busy = client.lock("busy", ttl=60)
        busy.acquire()
        session = http("POST", f"{serve.url}/v1/sessions", {"ttl_ms": 60_000}).json["session"]
        lock = f"{serve.url}/v1/locks/busy"
        waiter = pool.submit(
            http, "POST", f"{lock}/acquire", {"session": session, "wait_ms": 20_000}
        )
        wait_until("the request waits", lambda: http("GET", lock).json["waiters"], 30)
        with socket.create_connection(("127.0.0.1", serve.port)) as upload:
            upload.sendall(
                b"PUT /v1/cache/late HTTP/1.1\r\nHost: dss\r\nContent-Length: 2\r\n\r\n4"
            )
            http("GET", lock)  # The server has now read the first part.
            serve.process.send_signal(signal.SIGTERM)
            assert waiter.result().json["code"] == "stopping"
            time.sleep(0.3)  # The cache node must still serve, however late the rest arrives.
            upload.sendall(b"2")
            assert upload.recv(100).startswith(b"HTTP/1.1 20")
        assert serve.process.wait(60) == 0
        assert " error " not in serve.log()

        serve.start()
        jobs.send("after")
        wait_until("the consumer has reconnected", lambda: received == ["after"], 60)
        assert http("GET", f"{serve.url}/v1/cache/late").body == b"42"
        busy.release()
    assert dss("down", f"--data-dir={serve.data}").returncode == 0
    assert serve.process.wait(60) == 0


@pytest.mark.slow
def test_tokens_and_generated_certificate__protect_every_role(serve, tmp_path) -> None:
    tokens = tmp_path / "tokens.json"
    token = dss("tokens", "create", "ops", "--role=admin", f"--file={tokens}").stdout.strip()
    serve.start("--tls-name=dss.example.com", AUTH_TOKENS_FILE=str(tokens))
    url, ca_file = serve.url.replace("http:", "https:"), str(serve.data / "tls/ca.crt")
    use_every_service(url, token=token, ca_file=ca_file)
    env = {"DSS_ENDPOINTS": url, "DSS_CA_FILE": ca_file, "DSS_TOKEN": token}
    status = dss("status", env=env)
    assert (status.returncode, "TLS require" in status.stdout) == (0, True)
    assert dss("backup", f"--to={tmp_path / 'backups'}", env=env).returncode == 0
    assert health_check(serve).returncode == 0
    assert http("GET", f"{serve.url}/v1/queues").json["code"] == "tls_required"

    def status_of(path: str, authorization: str) -> bytes:
        context = ssl.create_default_context(cafile=ca_file)
        plain = socket.create_connection(("127.0.0.1", serve.port))
        with context.wrap_socket(plain, server_hostname="dss.example.com") as sock:
            sock.sendall(f"GET {path} HTTP/1.0\r\nAuthorization: {authorization}\r\n\r\n".encode())
            return sock.recv(100).split()[1]

    for path in ("locks", "queues", "cache:stats", "cluster"):
        for prefix in ("", "/nodes/cache-1"):
            assert status_of(f"{prefix}/v1/{path}", "Bearer wrong") == b"401"
    assert status_of("/ui/api/roles/queue/v1/queues", f"Bearer {token}") == b"200"
    assert token not in serve.log()


@pytest.mark.slow
def test_own_certificate__needs_no_ca_file_and_no_loopback_address(serve, tmp_path) -> None:
    authority = OpensslCa(tmp_path / "ca")
    certificate, key = authority.issue("server", "DNS:localhost")
    serve.start(TLS="require", TLS_CERT_FILE=str(certificate), TLS_KEY_FILE=str(key))
    use_every_service(f"https://localhost:{serve.port}", ca_file=str(authority.bundle))


@pytest.mark.slow
def test_all_roles_full__refuse_work_within_the_shared_budget(serve: Serve) -> None:
    serve.start("--memory-limit-mib=256")
    entries_max = 256 * MIB // SERVE_SHARE_DIVISOR // KIB

    def post(path: str, body: object):
        return http("POST", f"{serve.url}/v1/{path}", body)

    http("PUT", f"{serve.url}/v1/queues/jobs", {})
    for batch in itertools.count():
        keys = (f"{batch}-{each}-".ljust(120, "x") for each in range(1_000))
        messages = [{"body": 1, "dedup_id": key, "key": key} for key in keys]
        if (refusal := post("queues/jobs/messages", {"messages": messages})).status >= 300:
            break
    assert refusal.status in (429, 507), refusal.body

    async def fill_cache() -> None:
        async with connect(serve.url) as client:
            for start in range(0, 3_000, 10):
                keys = range(start, start + 10)
                await asyncio.gather(*(client.cache.set(f"k{k}", bytes(50_000)) for k in keys))

    run(fill_cache(), 300)
    sessions = [post("sessions", {"ttl_ms": 600_000}).json["session"] for _ in range(8)]
    for batch in range(2 * entries_max // 100):
        names = [f"lock/{batch}/{each}" for each in range(100)]
        refusal = post("locks:acquire", {"session": sessions[batch % 8], "locks": names})
        if refusal.status != 200:
            break
    assert refusal.status == 429, refusal.body
    assert batch > entries_max // 100
    for number in itertools.count():
        if post(f"locks/last-{number}/acquire", {"session": sessions[0]}).status != 200:
            break
    assert "--memory-limit-mib" in refusal.json["detail"]
    assert peak_bytes(serve) < 256 * MIB
    with sync.connect(serve.url) as client:
        with pytest.raises(Overloaded):
            client.lock("one-more", wait=0).acquire()
        assert http("DELETE", f"{serve.url}/v1/sessions/{sessions[0]}").status < 300
        with client.lock("one-more"):
            assert client.cache.get("k0") == bytes(50_000)
        assert client.queue("jobs").receive()


@pytest.mark.slow
def test_many_large_values_at_once__stay_within_the_budget(serve: Serve) -> None:
    serve.start("--memory-limit-mib=256")
    keys, value = [f"k{number}" for number in range(300)], bytes(1_000_000)

    async def write_and_read() -> None:
        async with connect(serve.url, cache_wait=120) as client:
            await asyncio.gather(*(client.cache.set(key, value) for key in keys))
            assert await asyncio.gather(*map(client.cache.get, keys)) == [value] * len(keys)
            assert list((await client.cache.get_many(keys)).values()) == [value] * len(keys)

    run(write_and_read(), 400)
    with ThreadPoolExecutor(64) as pool:
        puts = pool.map(lambda key: http("PUT", f"{serve.url}/v1/cache/{key}", value), keys)
        assert {put.status for put in puts} <= {200, 201, 204, 429}
    assert peak_bytes(serve) < 256 * MIB


@pytest.mark.slow
@pytest.mark.skipif(os.geteuid() != 0, reason="mounting a small file system needs root")
def test_cache_fills_the_disk__queues_and_deletes_still_work(serve: Serve) -> None:
    serve.data.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", serve.data], check=True)
    try:
        serve.start()
        value = bytes(500_000)
        for count in itertools.count():
            if (refusal := http("PUT", f"{serve.url}/v1/cache/k{count}", value)).status >= 300:
                break
        assert "disk is nearly full" in refusal.json["detail"]
        full = shutil.disk_usage(serve.data).free
        wait_until(
            "dss status names the store",
            lambda: "is full" in dss("status", f"--endpoints={serve.url}").stdout,
            60,
        )
        serve.kill()
        serve.start()
        with sync.connect(serve.url) as client:
            client.queue("jobs").create()
            wait_until(
                "both logs have allocated a spare segment",
                lambda: len(list(serve.data.glob("*/wal/spare-*"))) >= 2,
                60,
            )
            time.sleep(2)  # The queue node measures its disk once a second.
            client.queue("jobs").send(value)
            assert client.cache.get("k0") == value.decode()
            client.cache.delete_many([f"k{number}" for number in range(count)])
            wait_until(
                "the file shrinks", lambda: shutil.disk_usage(serve.data).free > full + 8 * MIB, 60
            )
            client.cache.set("again", value)
    finally:
        serve.kill()
        subprocess.run(["umount", serve.data], check=True)


@pytest.mark.slow
def test_backup__restores_into_a_replicated_cluster_and_into_a_new_server(serve, tmp_path) -> None:
    serve.start(PARTITIONS="40", CLUSTER_ID="shop")
    with sync.connect(serve.url) as client:
        client.queue("everywhere").create(partitions=40)
        for number in range(100):
            client.queue("everywhere").send(number, key=str(number))
        client.queue("jobs").create(max_deliveries=3)
        for number in range(50):
            client.queue("jobs").send(number)
        client.cache.set("session/ann", {"user": 1}, ttl=3_600)
        with client.lock("orders") as held:
            old_token = held.token
    where = (f"--endpoints={serve.url}", f"--to={tmp_path / 'backups'}")
    backup = dss("backup", *where, "--include=cache").stdout.splitlines()[0]
    serve.kill()

    def assert_restored(endpoints: str) -> None:
        with sync.connect(endpoints) as client:
            jobs = client.queue("jobs")
            assert [message.body for message in jobs.consume(idle=5)] == list(range(50))
            assert len(client.queue("everywhere").peek(100)) == 100
            assert client.cache.get("session/ann") == {"user": 1}
            with client.lock("orders", wait=30) as held:
                assert held.token > old_token

    cluster = Cluster(tmp_path / "cluster")
    assert dss("restore", f"--from={backup}", f"--data-dir={cluster.data_dir}").returncode == 0
    try:
        cluster.start()
        cluster.kill("queue-1")  # Only replication can keep its messages available.
        assert_restored(cluster.endpoints())
    finally:
        cluster.stop()

    serve.data = tmp_path / "restored"
    restored = dss("restore", f"--from={backup}", f"--data-dir={serve.data}")
    assert f"dss serve --data-dir {serve.data}" in restored.stdout
    serve.start(CLUSTER_ID="shop")
    assert_restored(serve.url)
    assert list(serve.data.glob("*-[23]")) == []
    assert "holds a cluster of dss up" in dss("serve", f"--data-dir={cluster.data_dir}").stderr


@pytest.mark.slow
def test_most_queues__leave_memory_for_a_backlog(serve: Serve) -> None:
    serve.start("--memory-limit-mib=256")

    async def scenario() -> None:
        async with connect(serve.url) as client:
            queues = [client.queue(f"tenant-{number}") for number in range(QUEUES_MAX)]
            for start in range(50):
                await asyncio.gather(*(queue.create() for queue in queues[start::50]))
            for _ in range(100):
                await queues[0].send_many(range(1_000))

    run(scenario(), 300)
    assert peak_bytes(serve) < 160 * MIB
