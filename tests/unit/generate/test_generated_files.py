"""The generated files are up to date, valid and consistent with each other."""

import inspect
import json
import re
import shutil
import subprocess
import tomllib
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from dss.deploy.model import DSSCluster, cluster_of
from dss.deploy.monitoring.alerts import ALERTS, alerts
from dss.deploy.render_local import render_local
from dss.deploy.stack import check_env_file
from dss.server.config.config import load_node_config
from dss.server.config.envfile import parse_env
from dss.server.config.variables import EXAMPLE_SECRETS, VARIABLES
from tools.generate.main import generated_files, main, stale_files
from tools.generate.render_compose import render_compose
from tools.generate.render_env import render_configuration_page, render_env
from tools.generate.render_limits import reasons, render_limits_page
from tools.generate.render_metrics import node_metrics, operator_metrics

pytestmark = pytest.mark.xdist_group("generated")  # only one worker then generates the files

ROOT = Path(__file__).parents[3]
CLUSTER = DSSCluster()
SETUP = "prometheus-setup"


@cache
def files() -> dict[str, str]:
    return generated_files(CLUSTER)


def committed(path: str) -> str:
    """Read a generated file. `make lint` checks that it equals the generator's output."""
    return (ROOT / path).read_text()


def compose(cluster: DSSCluster = CLUSTER) -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load(render_compose(cluster))
    return document


def interpolated(value: str, env: dict[str, str]) -> str:
    """Expand `${X-}`, `${X:-default}` and `${X:?…}` as Compose does."""
    return re.sub(
        r"\$\{(\w+)(?::?[-?]([^}]*))?\}", lambda m: env.get(m[1], "") or m[2] or "", value
    )


def node_environments(cluster: DSSCluster = CLUSTER) -> dict[str, dict[str, str]]:
    env = parse_env(render_env(cluster)).values
    return {
        name: {key: interpolated(value, env) for key, value in service["environment"].items()}
        for name, service in compose(cluster)["services"].items()
        if "NODE_ID" in service.get("environment", {})
    }


@pytest.mark.slow
@pytest.mark.smoke
def test_generated_files__in_the_repository_are_not_stale() -> None:
    """Another process wrote them, so this also shows that the hash seed does not matter."""
    assert stale_files(ROOT, files()) == []


@pytest.mark.slow
@pytest.mark.smoke
def test_generate__writes_then_check_is_clean_then_finds_a_change(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tools.generate.main.generated_files", lambda cluster: files())
    assert main(["--root", str(tmp_path)]) == 2
    (tmp_path / "pyproject.toml").touch()
    assert main(["--check", "--root", str(tmp_path)]) == 1
    assert main(["--root", str(tmp_path)]) == 0
    assert main(["--check", "--root", str(tmp_path)]) == 0
    (tmp_path / ".env.example").write_text("changed")
    capsys.readouterr()
    assert main(["--check", "--root", str(tmp_path)]) == 1
    assert capsys.readouterr().err == ".env.example: stale. Run: make generate\n"


@pytest.mark.slow
@pytest.mark.smoke
def test_every_generated_file__has_a_generated_notice() -> None:
    for path, text in files().items():
        assert "enerated by `make generate`" in text[:700], path


def test_env_example__has_no_problem_and_every_variable() -> None:
    env = parse_env(committed(".env.example"))
    assert check_env_file(env) == []
    assert list(env.values) == [v.name for v in VARIABLES if v.scope != "node"]


def test_configuration_page__names_every_variable_with_its_range() -> None:
    page = render_configuration_page()
    for variable in VARIABLES:
        assert f"| `{variable.name}` |" in page
        assert variable.expected in page


def test_compose__exactly_the_eleven_services_and_the_setup_job() -> None:
    services = compose()["services"]
    del services[SETUP]
    assert tuple(services) == CLUSTER.names()


def test_compose_prometheus__does_not_get_the_cluster_secret() -> None:
    assert "CLUSTER_SECRET" not in str(compose()["services"]["prometheus"])


def test_compose_nodes__load_as_the_nodes_they_are() -> None:
    environments = node_environments()
    assert list(environments) == [member.id for member in CLUSTER.members()]
    for name, environ in environments.items():
        config = load_node_config(environ)
        assert config.node_id == name
        assert (config.me.host, config.me.port, config.me.peer_port) == (name, 8000, 9000)


@pytest.mark.parametrize("cluster", [CLUSTER, cluster_of(5, 3, 3), cluster_of(1, 1, 1)])
def test_compose_and_local__same_ids_roles_and_settings(cluster: DSSCluster) -> None:
    containers = node_environments(cluster)
    processes = {n.id: n.env for n in render_local(cluster, Path("/x"), cluster_secret="s" * 16)}
    assert list(containers) == list(processes)
    apart = {"DATA_DIR", "BIND_HOST", "MEMORY_URL", "CLUSTER_SECRET"}
    lists = {"RAFT_PEERS", "QUEUE_NODES", "CACHE_PEERS"}
    from_env_file_only = {
        "AUTH_TOKENS", "ALLOWED_HOSTS", "SNAPSHOT_EVERY_ENTRIES", "FEATURE_LEVEL_MAX",
        "LOG_LEVEL", "LOG_FORMAT", "QUEUE_MEMORY_MIB", "NO_AUTH",
    }  # fmt: skip
    for name, process in processes.items():
        container = containers[name]
        assert set(container) - from_env_file_only == set(process)
        for key in set(process) - apart - lists:
            assert container[key] == process[key], key
        for key in lists:
            ids = [[peer["id"] for peer in json.loads(env[key])] for env in (container, process)]
            assert ids[0] == ids[1]


def test_compose_services__hardened_bounded_and_checked() -> None:
    for name, service in compose()["services"].items():
        assert service["read_only"] is True, name
        assert service["cap_drop"] == ["ALL"], name
        assert service["security_opt"] == ["no-new-privileges:true"], name
        assert not service["user"].startswith("0"), name
        assert service["tmpfs"][0].startswith("/tmp:"), name
        assert {"mem_limit", "pids_limit", "cpus"} <= set(service), name
        assert service["logging"]["options"] == {"max-size": "10m", "max-file": "3"}, name
        assert re.fullmatch(r"[\w./-]+:[\w.-]*\d[\w.-]*", service["image"]), name
        for port in service.get("ports", []):
            assert port.startswith("127.0.0.1:"), name
        if name == SETUP:
            continue
        assert service["restart"] == "unless-stopped", name
        assert service["healthcheck"]["test"][0].startswith("CMD"), name
        own = [v for v in service["volumes"] if v.startswith(f"{name}-data:")]
        assert len(own) == 1, name


def test_compose_start_order__never_raft_on_raft_always_healthy() -> None:
    services = compose()["services"]
    for name, service in services.items():
        for needed, how in service.get("depends_on", {}).items():
            state = "completed_successfully" if needed == SETUP else "healthy"
            assert how == {"condition": f"service_{state}"}
            assert needed not in [member.id for member in CLUSTER.members()], name
    assert "ports" not in services["redis"]
    assert services["redis"]["networks"] == ["internal"]


def test_compose_published_ports__match_the_documented_ports() -> None:
    services = compose()["services"]
    published = {name: s["ports"][0].split(":")[1] for name, s in services.items() if "ports" in s}
    expected = {m.id: str(m.http_port()) for m in CLUSTER.members()}
    assert published == expected | {"prometheus": "9090", "grafana": "3000"}


def test_compose_redis__durable_never_evicts_needs_a_password() -> None:
    redis = compose()["services"]["redis"]
    script = redis["command"][-1]
    for needed in ("requirepass", "--appendonly yes", "--appendfsync always", "noeviction"):
        assert needed in script


def test_compose_secrets__have_no_default_and_guard_each_service_that_uses_them() -> None:
    assert ":?" not in committed("docker/docker-compose.yml") + committed(
        "docker/docker-compose.tls.yml"
    )
    for name, service in compose()["services"].items():
        assert "${REDIS_PASSWORD:+" in service["extends"]["service"], name
        for variable, default in re.findall(r"\$\{(\w+):?-([^}]*)", str(service)):
            # Released env files may rely on the documented default of Grafana's first login.
            if variable in EXAMPLE_SECRETS and variable != "GRAFANA_ADMIN_PASSWORD":
                assert not default, name
                assert f"${{{variable}:+" in service["extends"]["service"], name


def test_compose_file__holds_no_secret() -> None:
    text = committed("docker/docker-compose.yml")
    for variable in VARIABLES:
        value = parse_env(committed(".env.example")).values.get(variable.name)
        if variable.secret and value and value != "admin":
            assert value not in text


def test_prometheus__scrapes_every_node_once() -> None:
    config = yaml.safe_load(committed("docker/prometheus/prometheus.yml"))
    targets = [
        target
        for job in config["scrape_configs"]
        for group in job["static_configs"]
        for target in group["targets"]
    ]
    assert targets == [f"{member.id}:8000" for member in CLUSTER.members()]


def test_alerts__each_has_a_rule_and_a_runbook() -> None:
    rules = yaml.safe_load(committed("docker/prometheus/rules.yml"))["groups"][0]["rules"]
    assert [rule["alert"] for rule in rules] == [alert.name for alert in alerts(CLUSTER)]
    for rule in rules:
        page, _, anchor = rule["annotations"]["runbook"].partition("#")
        assert anchor == rule["alert"].lower()
        assert f"## {rule['alert']}" in committed(page).splitlines()


def test_alerts__links_of_released_rules_lead_to_the_runbook() -> None:
    old_page = committed("docs/operations/runbook.md").splitlines()
    for alert in ALERTS:
        assert f"## [{alert.name}](../reference/runbook.md#{alert.name.lower()})" in old_page


def test_alerts__query_only_metrics_that_exist() -> None:
    known = {each.name for part in (*node_metrics().values(), operator_metrics()) for each in part}
    asked = {name for alert in ALERTS for name in re.findall(r"dss_[a-z_]+", alert.expr)}
    assert "dss_queue_partitions_short" in asked
    for name in asked:
        assert re.sub("_(bucket|count)$", "", name) in known


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool is not installed")
def test_prometheus_files__promtool_accepts_them(tmp_path: Path) -> None:
    for name in ("prometheus.yml", "rules.yml"):
        text = committed(f"docker/prometheus/{name}")
        (tmp_path / name).write_text(re.sub(" (/etc)?/prometheus/", f" {tmp_path}/", text))
    (tmp_path / "metrics-token").touch()
    command = ["promtool", "check", "config", str(tmp_path / "prometheus.yml")]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_limits_page__has_values_with_units_and_notes_from_limits_py() -> None:
    page = render_limits_page()
    assert f"| `wait_ms` | 30 s | {reasons()['WAIT_MS_MAX']} |\n" in page
    for value in ("256 bytes", "2 GiB", "128 characters", "1,000 items", "24 h", "366 days"):
        assert f" | {value} | " in page
    assert not re.findall(r"\b[A-Z]+_[A-Z_]+\b", page), "users cannot look up internal constants"
    rows = [line for line in page.splitlines() if line.startswith("| ")]
    for row in rows:
        subject, limit, note = (cell.strip() for cell in row.strip("|").split("|"))
        if subject != "subject":
            assert subject, row
            assert limit[0].isdigit(), row
            assert not note or note.endswith("."), row


def test_wheel__packages_do_not_include_the_generators() -> None:
    config = tomllib.loads((ROOT / "pyproject.toml").read_text())
    search_paths = config["tool"]["setuptools"]["packages"]["find"]["where"]
    for function in (main, render_env, render_limits_page):
        source = Path(inspect.getfile(function)).resolve()
        assert not any(source.is_relative_to((ROOT / path).resolve()) for path in search_paths)
    packaged = {file.name for path in search_paths for file in (ROOT / path).rglob("render_*.py")}
    assert packaged == {"render_grafana.py", "render_local.py", "render_prometheus.py"}
