"""`dss config check --env-file`: the Compose `.env` file, overlaid with the shell's variables."""

import json
from pathlib import Path

from dss.deploy.stack import check_env_file, env_file_warnings
from dss.server.config.envfile import parse_env
from helpers.inputs.config_examples import RAFT_EXAMPLE, peers

EXAMPLE = (Path(__file__).parents[3] / ".env.example").read_text()


def problems(text: str, shell: dict[str, str] | None = None) -> list[str]:
    return [str(found) for found in check_env_file(parse_env(text, environ=shell), shell)]


def changed(line: str) -> str:
    """`.env.example` with one line of it replaced."""
    name = line.partition("=")[0]
    lines = EXAMPLE.splitlines()
    lines[next(at for at, old in enumerate(lines) if old.startswith(f"{name}="))] = line
    return "\n".join(lines)


def test_broken_env_file__every_problem_with_its_line() -> None:
    text = "\n".join(
        [
            "# comment",
            "RAFT_PEERS=[{",
            f"QUEUE_NODES={json.dumps(peers('queue', 3))}",
            f"CACHE_PEERS={json.dumps(peers('cache', 2))}",
            "HEARTBEATS_MS=50",
            "REDIS_PASSWORD=short",
            "just words",
        ]
    )
    found = [str(problem) for problem in check_env_file(parse_env(text))]
    assert found == [
        '.env: expected NAME=value, found "just words" (.env line 7).',
        "RAFT_PEERS line 1, column 3: invalid JSON: it ends too early "
        f"(.env line 2). {RAFT_EXAMPLE}",
        "CLUSTER_SECRET is not set: it is required in containers. "
        "Example: CLUSTER_SECRET=the output of: openssl rand -hex 32",
        "REDIS_PASSWORD: expected 8 to 128 characters of a-z, A-Z, 0-9 and . _ ~ - (it becomes "
        "part of a URL), found 5 characters (.env line 6). "
        "Example: REDIS_PASSWORD=the output of: openssl rand -hex 16",
        "HEARTBEATS_MS: unknown variable; did you mean HEARTBEAT_MS (.env line 5).",
    ]


def test_env_file_that_does_not_fit_the_compose_file__says_what_differs() -> None:
    text = "\n".join(
        [
            f"RAFT_PEERS={json.dumps(peers('lock', 1))}",
            f"QUEUE_NODES={json.dumps(peers('queue', 3, 8010))}",
            f"CACHE_PEERS={json.dumps(peers('cache', 2))}",
            "CLUSTER_SECRET=0123456789abcdef",
            "REDIS_PASSWORD=0123456789abcdef",
        ]
    )
    found = [str(problem).split(" (")[0] for problem in check_env_file(parse_env(text))]
    assert found[:3] == [
        "RAFT_PEERS lacks lock-2, which docker/docker-compose.yml starts",
        "RAFT_PEERS lacks lock-3, which docker/docker-compose.yml starts",
        "QUEUE_NODES: queue-1 has the ports 8010 and 9010: in containers nodes listen on 8000 and "
        "9000",
    ]


def test_even_number_of_lock_nodes__refused_for_a_new_cluster() -> None:
    found = problems(changed(f"RAFT_PEERS={json.dumps(peers('lock', 4))}"))
    assert any("expected an odd number of lock nodes, found 4" in problem for problem in found)


def test_tab_before_a_comment__reported_as_the_cause() -> None:
    for line in ("PARTITIONS=32\t# parts", "GRAFANA_ADMIN_PASSWORD=abcdefgh\t#ijkl"):
        [found] = problems(changed(line))
        name = line.partition("=")[0]
        assert found.startswith(f"{name}: a tab precedes '#', so Compose treats the comment as")
        assert "(.env line " in found


def test_dollar_in_a_password__reported_once() -> None:
    [found] = problems(changed("REDIS_PASSWORD=abcdefgh$ijklmnop"))
    assert "REDIS_PASSWORD: $ijklmnop is not set, so Compose replaces it with nothing" in found
    assert problems(changed("GRAFANA_ADMIN_PASSWORD='abcdefgh$ijklmnop'")) == []


def test_shells_variables__win_as_in_compose() -> None:
    shell = {"LOG_LEVEL": "TRACE", "PARTITIONS": "abc", "HOME": "/root", "NODE_ID": "x y"}
    found = problems(EXAMPLE, shell)
    assert [line.partition(":")[0] for line in found] == ["PARTITIONS", "LOG_LEVEL"]
    assert all("(from this shell, not .env line " in line for line in found)
    assert problems(changed("PARTITIONS=abc"), {"PARTITIONS": "16"}) == []


def test_example_secrets__warned_of_and_no_problem() -> None:
    assert problems(EXAMPLE) == []
    env = parse_env(EXAMPLE)
    known = [str(found) for found in env_file_warnings(env)]
    assert [line.split()[0] for line in known] == [
        "CLUSTER_SECRET", "REDIS_PASSWORD", "GRAFANA_ADMIN_PASSWORD",
    ]  # fmt: skip
    assert all("is still the example, which is publicly known (.env line " in one for one in known)
    own = dict.fromkeys(("CLUSTER_SECRET", "REDIS_PASSWORD"), "a-secret-of-our-own")
    lines = [str(found) for found in env_file_warnings(env, own)]
    assert len(lines) == 3
    assert "CLUSTER_SECRET is set in this shell, which overrides the file (.env line " in lines[1]


def test_larger_redis__needs_a_larger_container() -> None:
    larger = changed("REDIS_MAXMEMORY_MIB=1024")
    (found,) = problems(larger)
    assert found.startswith(
        "REDIS_CONTAINER_MIB: expected at least twice REDIS_MAXMEMORY_MIB, 2048"
    )
    assert problems(larger, {"REDIS_CONTAINER_MIB": "2048"}) == []
