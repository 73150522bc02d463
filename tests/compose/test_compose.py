"""End-to-end tests of the Compose stack (`make e2e-compose`), for any Docker Engine with Compose
v2.

The tests use their own project (`dss-e2e`) and the default ports. If Grafana's image is
unavailable, that service is skipped with a warning, and only its files are validated.
`DSS_COMPOSE_NO_CACHE=1` builds the image without Docker's cache.
"""

import json
import os
import re
import shutil
import time
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote

import pytest
from compose_stack import (
    BUILD_S,
    COMPOSE_FILE,
    ROOT,
    SETUP,
    Stack,
    docker_problem,
    image_available,
    report_progress,
    run_command,
    services,
    taken_ports,
)
from grafana_schema import check_grafana_files

from helpers.clients.console_check import check_console
from helpers.inputs.token_specs import secret_of, token_entry
from helpers.processes.dss_up import dss
from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.compose

LOCK = [f"http://127.0.0.1:{port}" for port in (8001, 8002, 8003)]
QUEUE = [f"http://127.0.0.1:{port}" for port in (8011, 8012, 8013)]
CACHE = [f"http://127.0.0.1:{port}" for port in (8021, 8022)]
PROMETHEUS = "http://127.0.0.1:9090"
GRAFANA = "http://127.0.0.1:3000"
MISSING_SETTINGS = "DSS settings are missing. Pass --env-file .env"


@pytest.fixture(scope="module")
def built(tmp_path_factory: pytest.TempPathFactory) -> Stack:
    """Return a stack whose images are built and whose ports are free, without starting it."""
    missing = docker_problem()
    assert missing is None, missing
    file = services()
    excluded: tuple[str, ...] = ()
    for name in ("redis", "prometheus", "grafana"):
        image = file[name]["image"]
        if image_available(image):
            continue
        assert name == "grafana", f"{image} is not local and cannot be pulled"
        excluded = ("grafana",)
        report_progress("!" * 88)
        report_progress(f"GRAFANA IS LEFT OUT: {image} is not local and cannot be pulled.")
        report_progress(
            "The other ten services run for real; Grafana's files are checked by schema only."
        )
        report_progress("!" * 88)
    stack = Stack("dss-e2e", tmp_path_factory.mktemp("compose") / ".env", excluded)
    stack.write_env()
    stack.compose("down", "-v", "--remove-orphans")
    taken = taken_ports(stack.names)
    assert not taken, "; ".join(taken) + ". Stop it and run again: make e2e-compose"
    fresh = ["--no-cache"] if os.environ.get("DSS_COMPOSE_NO_CACHE") == "1" else []
    began = time.monotonic()
    stack.run_checked("build", *fresh, timeout=BUILD_S)
    report_progress(
        f"image built{' without cache' if fresh else ''} ({time.monotonic() - began:.0f} s)"
    )
    return stack


@pytest.fixture(scope="module")
def stack(built: Stack) -> Iterator[Stack]:
    """Yield the whole stack, running and healthy, and always take it down afterwards."""
    try:
        built.up()
        yield built
    finally:
        built.compose("down", "-v", "--remove-orphans")


@pytest.mark.smoke
def test_compose_file__accepted_and_has_eleven_services(built: Stack) -> None:
    assert sorted(built.run_checked("config", "--services").split()) == sorted([*services(), SETUP])
    assert len(services()) == 11


@pytest.mark.smoke
@pytest.mark.parametrize("has_env_file", [True, False])
def test_no_options__give_the_same_project_as_the_explicit_files(
    tmp_path: Path, has_env_file: bool
) -> None:
    shutil.copytree(ROOT / "docker", tmp_path / "docker")
    shutil.copy(ROOT / "compose.yaml", tmp_path)
    explicit = ["-f", "docker/docker-compose.yml"]
    if has_env_file:
        Stack("dss", tmp_path / ".env").write_env(GRAFANA_ADMIN_PASSWORD="a$$b")
        explicit += ["--env-file", ".env"]

    def project(*options: str) -> list[object]:
        result = run_command("docker", "compose", *options, "config", "--format=json", cwd=tmp_path)
        assert result.returncode == 0, result.stderr
        assert (MISSING_SETTINGS in result.stdout) != has_env_file
        found = json.loads(result.stdout)
        return [found[part] for part in ("name", "services", "volumes", "networks")]

    assert project() == project(*explicit)


@pytest.fixture
def unstarted(built: Stack, tmp_path: Path) -> Iterator[Stack]:
    """Yield a project that has neither containers nor an `.env` file."""
    stack = Stack("dss-e2e-unstarted", tmp_path / ".env")
    yield stack
    stack.without_env_file("down", "-v")


@pytest.mark.smoke
@pytest.mark.parametrize("tls", [False, True])
def test_no_env_file__ps_logs_and_down_work_and_up_fails(unstarted: Stack, tls: bool) -> None:
    unstarted.tls = tls
    for command in ("ps", "logs", "down"):
        result = unstarted.without_env_file(command)
        assert result.returncode == 0, result.stderr
    for command in ("up", "up -d"):
        result = unstarted.without_env_file(*command.split())
        assert result.returncode != 0
        assert MISSING_SETTINGS in result.stderr
    assert unstarted.leftovers("container") == []


@pytest.mark.parametrize(
    ("name", "service"),
    [("REDIS_PASSWORD", "redis"), ("CLUSTER_SECRET", "cache-1"), ("RAFT_PEERS", "lock-2"),
     ("REDIS_PASSWORD", "grafana")],
)  # fmt: skip
def test_one_empty_setting__up_creates_no_container(
    unstarted: Stack, name: str, service: str
) -> None:
    unstarted.write_env(**{name: ""})
    result = unstarted.compose("up", "-d", service)
    assert result.returncode != 0
    assert MISSING_SETTINGS in result.stderr
    assert name in result.stderr
    assert unstarted.leftovers("container") == []


def test_shell_variables__replace_the_env_file(
    unstarted: Stack, monkeypatch: pytest.MonkeyPatch
) -> None:
    unstarted.write_env()
    expected = unstarted.run_checked("config")
    for name, value in unstarted.env.items():
        monkeypatch.setenv(name, value)
    assert unstarted.without_env_file("config").stdout == expected


def test_broken_raft_peers__every_start_exits_78_with_one_error_line(
    built: Stack, tmp_path: Path
) -> None:
    broken = Stack("dss-e2e-broken", tmp_path / ".env")
    broken.write_env(RAFT_PEERS='[{"id": "lock-1", "host": "lock-1", "port": 8000')
    try:
        broken.compose("up", "-d", "--no-build", "lock-1")

        def exited_repeatedly() -> bool:
            status = broken.run_checked("ps", "-a", "--format", "{{.Status}}", "lock-1")
            return "(78)" in status and broken.container("lock-1")["RestartCount"] >= 2

        wait_until("the node restarts and exits with 78 again", exited_repeatedly)
        logs = broken.compose("logs", "--no-color", "--no-log-prefix", "lock-1").stdout
        lines = {line for line in logs.splitlines() if line.strip()}
        assert lines == {
            "RAFT_PEERS line 1, column 49: invalid JSON: it ends too early. "
            'Example: RAFT_PEERS=[{"id": "lock-1", "host": "lock-1", '
            '"port": 8000, "peer_port": 9000}]'
        }
    finally:
        broken.compose("down", "-v", "--remove-orphans")


def test_tls_override__every_service_is_healthy_and_plaintext_is_refused(
    built: Stack, tmp_path: Path
) -> None:
    secure = Stack("dss-e2e-tls", tmp_path / ".env", built.excluded, tls=True)
    certs = tmp_path / "certs"
    secure.write_env(TLS_DIR=str(certs))
    assert dss("certs", "issue", str(certs), "--env-file", str(secure.env_file)).returncode == 0
    trust = {"DSS_CA_FILE": str(certs / "ca.crt")}
    try:
        secure.up()
        assert dss("cache", "set", "price", "42", env=trust).returncode == 0
        assert dss("cache", "get", "price", env=trust).stdout.strip() == "42"
        assert "TLS require" in dss("status", env=trust).stdout
        assert http("GET", f"{LOCK[0]}/healthz").json["code"] == "tls_required"
        query = f"{PROMETHEUS}/api/v1/query?query={quote('dss_tls_reload_failed == 0')}"
        wait_until("all are scraped", lambda: len(http("GET", query).json["data"]["result"]) == 8)
    finally:
        secure.compose("down", "-v", "--remove-orphans")


def test_tokens__prometheus_names_the_queues_only_to_its_login(
    built: Stack, tmp_path: Path
) -> None:
    guarded = Stack("dss-e2e-tokens", tmp_path / ".env", built.excluded)
    tokens = json.dumps([token_entry("app")])
    guarded.write_env(AUTH_TOKENS=tokens, GRAFANA_ADMIN_USER="o'b", GRAFANA_ADMIN_PASSWORD="a$$b")
    query = f"{PROMETHEUS}/api/v1/query?query=dss_queue_messages"
    try:
        guarded.up()
        assert http("PUT", f"{QUEUE[0]}/v1/queues/payroll", {}).status == 401
        made = http("PUT", f"{QUEUE[0]}/v1/queues/payroll", {}, token=secret_of("app"))
        assert made.status == 201
        wait_until(
            "Prometheus names the queue",
            lambda: b"payroll" in http("GET", query, login=("o'b", "a$b")).body,
        )
        assert http("GET", query).status == 401
        assert b"payroll" not in http("GET", f"{QUEUE[0]}/metrics").body
    finally:
        guarded.compose("down", "-v", "--remove-orphans")


@pytest.mark.smoke
def test_all_services__up_healthy_hardened_and_published_on_loopback_only(stack: Stack) -> None:
    states = stack.states()
    assert states == dict.fromkeys(stack.names, "running (healthy)")
    for name in stack.names:
        inspected = stack.container(name)
        assert inspected["RestartCount"] == 0, f"{name} restarted"
        assert inspected["HostConfig"]["ReadonlyRootfs"], name
        assert inspected["HostConfig"]["CapDrop"] == ["ALL"], name
        assert inspected["Config"]["User"].split(":")[0] not in ("", "0", "root"), name
        for bindings in inspected["NetworkSettings"]["Ports"].values():
            assert {binding["HostIp"] for binding in bindings or []} <= {"127.0.0.1"}, name


@pytest.mark.smoke
def test_running_stack_without_env_file__is_listed_and_up_changes_nothing(stack: Stack) -> None:
    containers = set(stack.leftovers("container"))
    refused = stack.without_env_file("up", "-d")
    assert refused.returncode != 0
    assert MISSING_SETTINGS in refused.stderr
    assert set(stack.leftovers("container")) == containers
    assert stack.without_env_file("ps").stdout.count("(healthy)") == len(stack.names)
    assert "lock-1" in stack.without_env_file("logs").stdout


@pytest.mark.smoke
def test_running_stack_from_the_root__is_listed_and_up_keeps_its_containers(stack: Stack) -> None:
    containers = set(stack.leftovers("container"))
    result = stack.from_root("up", "-d", *stack.names)
    assert result.returncode == 0, result.stderr
    assert set(stack.leftovers("container")) == containers
    assert stack.from_root("ps").stdout.count("(healthy)") == len(stack.names)


@pytest.mark.smoke
def test_lock__held_once_across_nodes_and_granted_again_with_a_higher_token(stack: Stack) -> None:
    first, second = (
        http("POST", f"{node}/v1/sessions", {"ttl_ms": 30_000}).json["session"] for node in LOCK[:2]
    )
    path = "/v1/locks/e2e%2Forders"
    held = http("POST", f"{LOCK[0]}{path}/acquire", {"session": first, "mode": "exclusive"})
    assert held.status == 200, held.body
    refused = http("POST", f"{LOCK[1]}{path}/acquire", {"session": second, "mode": "exclusive"})
    assert (refused.status, refused.json["code"]) == (409, "lock_timeout")
    token = held.json["token"]
    released = http("POST", f"{LOCK[2]}{path}/release", {"session": first, "token": token})
    assert released.status // 100 == 2, released.body
    again = http("POST", f"{LOCK[2]}{path}/acquire", {"session": second, "mode": "exclusive"})
    assert again.status == 200, again.body
    assert again.json["token"] > token


def test_lock_leader_killed__lock_still_held_and_the_node_comes_back(stack: Stack) -> None:
    session = http("POST", f"{LOCK[0]}/v1/sessions", {"ttl_ms": 60_000}).json["session"]
    body = {"session": session, "mode": "exclusive"}
    held = http("POST", f"{LOCK[0]}/v1/locks/e2e-kept/acquire", body)
    assert held.status == 200, held.body
    groups = http("GET", f"{LOCK[0]}/v1/raft/status").json["groups"]
    leader = next(group["leader"] for group in groups if group["group_id"] == 1)
    others = [node for at, node in enumerate(LOCK, 1) if leader != f"lock-{at}"]
    stack.run_checked("kill", "-s", "KILL", leader)

    def kept() -> bool:
        response = http("GET", f"{others[0]}/v1/locks/e2e-kept")
        return response.status == 200 and held.json["token"] in (
            holder["token"] for holder in response.json["holders"]
        )

    wait_until("the new leader reports the lock", kept)
    other = http("POST", f"{others[1]}/v1/sessions", {"ttl_ms": 30_000}).json["session"]
    refused = http("POST", f"{others[1]}/v1/locks/e2e-kept/acquire", body | {"session": other})
    assert refused.status == 409, refused.body
    stack.run_checked("start", leader)
    wait_until(f"{leader} is healthy", lambda: stack.states()[leader] == "running (healthy)")


@pytest.mark.smoke
def test_message__sent_on_one_node_received_and_acknowledged_on_others(stack: Stack) -> None:
    made = http("PUT", f"{QUEUE[0]}/v1/queues/e2e", {})
    assert made.status // 100 == 2, made.body
    message = {"body": {"n": 1}, "key": "a"}
    sent = http("POST", f"{QUEUE[0]}/v1/queues/e2e/messages", message)
    assert sent.status == 201, sent.body
    received = http("POST", f"{QUEUE[1]}/v1/queues/e2e/receive", {"max": 1, "wait_ms": 10_000})
    assert received.status == 200, received.body
    [message] = received.json["messages"]
    assert (message["id"], message["body"]) == (sent.json["id"], {"n": 1})
    acked = http("POST", f"{QUEUE[2]}/v1/queues/e2e/ack", {"receipts": [message["receipt"]]})
    assert acked.status == 200, acked.body
    assert [result["ok"] for result in acked.json["results"]] == [True]


@pytest.mark.smoke
def test_cached_value__written_on_one_node_read_on_the_other_from_redis(stack: Stack) -> None:
    put = http("PUT", f"{CACHE[0]}/v1/cache/e2e-price", b"42")
    assert put.status // 100 == 2, put.body
    got = http("GET", f"{CACHE[1]}/v1/cache/e2e-price")
    assert (got.status, got.body) == (200, b"42")
    lines = [http("GET", f"{node}/v1/cache/e2e-price/line").json["state"] for node in CACHE]
    assert lines == ["S", "S"]
    count = stack.run_checked(
        "exec", "-T", "redis", "sh", "-c", 'REDISCLI_AUTH="$REDIS_PASSWORD" redis-cli dbsize'
    )
    assert int(count) > 0


@pytest.mark.smoke
def test_console__one_published_port_reaches_every_node(stack: Stack) -> None:
    check_console(lambda path: http("GET", CACHE[0] + path))


@pytest.mark.smoke
def test_prometheus__eight_targets_up_and_every_dashboard_metric_exists(stack: Stack) -> None:
    def up() -> bool:
        active = http("GET", f"{PROMETHEUS}/api/v1/targets").json["data"]["activeTargets"]
        return len(active) == 8 and all(target["health"] == "up" for target in active)

    wait_until("8 targets up", up)
    rules = http("GET", f"{PROMETHEUS}/api/v1/rules").json["data"]["groups"]
    assert [group["name"] for group in rules] == ["dss"]
    texts = " ".join([*dashboard_queries(), json.dumps(rules)])
    used = set(re.findall(r"\b(?:dss|process)_[a-z0-9_]+", texts))
    # Nodes export these metrics only with TLS, tokens, a Redis pair or a worker's outbox.
    optional = (
        "dss_tls_", "dss_auth_token", "dss_cache_store_pair", "dss_cache_store_server",
        "dss_queue_outbox_",
    )  # fmt: skip
    used = {name for name in used if not name.startswith(optional)}

    def missing() -> list[str]:
        names = http("GET", f"{PROMETHEUS}/api/v1/label/__name__/values").json["data"]
        return sorted(used - set(names))

    wait_until("every metric of the dashboard and the alerts exists", lambda: not missing())
    for expression in dashboard_queries():
        query = quote(expression.replace("$__rate_interval", "1m"))
        response = http("GET", f"{PROMETHEUS}/api/v1/query?query={query}")
        assert response.status == 200, f"{expression}: {response.body!r}"
    firing = http("GET", f"{PROMETHEUS}/api/v1/alerts").json["data"]["alerts"]
    assert [a["labels"]["alertname"] for a in firing if a["state"] == "firing"] == []


def dashboard_queries() -> list[str]:
    """Return the queries of all dashboards but the operator's, which Compose does not run."""
    folder = COMPOSE_FILE.parent / "grafana/dashboards"
    files = set(folder.glob("*.json")) - {folder / "dss-operator.json"}
    panels = [panel for file in files for panel in json.loads(file.read_text())["panels"]]
    return [target["expr"] for panel in panels for target in panel.get("targets", [])]


def test_grafana__provisioned_and_its_files_valid(stack: Stack) -> None:
    check_grafana_files(COMPOSE_FILE.parent)
    if "grafana" in stack.excluded:
        report_progress("GRAFANA WAS LEFT OUT: only its files were checked")
        return
    login = (stack.env["GRAFANA_ADMIN_USER"], stack.env["GRAFANA_ADMIN_PASSWORD"])
    sources = http("GET", f"{GRAFANA}/api/datasources", login=login)
    assert [source["uid"] for source in sources.json] == ["dss-prometheus"]
    for name in ("overview", "locks", "queues", "cache", "operator"):
        dashboard = http("GET", f"{GRAFANA}/api/dashboards/uid/dss-{name}", login=login)
        assert dashboard.status == 200, dashboard.body


@pytest.mark.smoke
def test_down__leaves_nothing_running_and_up_again_finds_the_data(stack: Stack) -> None:
    sent = http("POST", f"{QUEUE[0]}/v1/queues/e2e/messages", {"body": "kept", "key": "k"})
    assert sent.status == 201, sent.body
    assert stack.without_env_file("down").returncode == 0
    assert stack.leftovers("container") == []
    assert stack.leftovers("network") == []
    stack.up()
    received = http("POST", f"{QUEUE[2]}/v1/queues/e2e/receive", {"max": 1, "wait_ms": 20_000})
    assert [message["body"] for message in received.json["messages"]] == ["kept"], received.body
    assert http("GET", f"{CACHE[1]}/v1/cache/e2e-price").body == b"42"
    assert stack.from_root("down", "-v").returncode == 0
    for kind in ("container", "network", "volume"):
        assert stack.leftovers(kind) == [], kind
    running = run_command("docker", "ps", "--format", "{{.Names}}").stdout.split()
    assert not [name for name in running if name.startswith("dss-e2e")]
