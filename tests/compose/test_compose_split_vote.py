"""`dss doctor --fix`, run on the host, detects and resolves a real split vote in Compose.

An override file sets TEST_MODE on the lock services; no shipped file does. In the first mode a
backoff resolves the split vote. In the second the nodes ignore the backoff, so one container must
be restarted. A lock that was held before is still held afterwards.
"""

import json
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml
from compose_stack import (
    BUILD_S,
    COMPOSE_FILE,
    Stack,
    docker_problem,
    report_progress,
    run_command,
    taken_ports,
)

from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.compose

LOCKS = ("lock-1", "lock-2", "lock-3")
URLS = [f"http://127.0.0.1:{port}" for port in (8001, 8002, 8003)]
PERIOD_MS = 2_000
"""The election interval. Containers that start within one interval of each other can split the
vote.
"""
WINDOW_S = str(10 * PERIOD_MS // 1_000)


class SplitStack(Stack):
    """Only the lock services, with an override file on top of the shipped Compose file."""

    @property
    def override(self) -> Path:
        return self.env_file.with_name("override.yml")

    def set_mode(self, mode: str) -> None:
        environment = {
            "ALLOW_TEST_MODE": "1",
            "TEST_MODE": mode,
            "ELECTION_MIN_MS": str(PERIOD_MS // 2),
            "ELECTION_MAX_MS": str(PERIOD_MS),
        }
        services = {name: {"environment": environment} for name in LOCKS}
        self.override.write_text(yaml.safe_dump({"services": services}))

    def compose(self, *args: str, timeout: float = 120.0) -> subprocess.CompletedProcess[str]:
        return run_command(
            "docker", "compose", "-p", self.project, "-f", str(COMPOSE_FILE),
            "-f", str(self.override), "--env-file", str(self.env_file), *args, timeout=timeout,
        )  # fmt: skip

    def start(self, mode: str) -> None:
        """Start the lock services in this mode, retrying until they split the vote.

        Members that are already bootstrapped split the vote only if they start in the same term and
        before the same election deadline.
        """
        self.set_mode(mode)
        for attempt in range(1, 11):
            # An attempt ends with an election. Vary the delay, or every attempt would start at the
            # same point of the interval.
            time.sleep((0.3 * attempt * PERIOD_MS - 1_000 * time.time()) % PERIOD_MS / 1_000)
            self.run_checked("up", "-d", "--no-build", *LOCKS)
            first = wait_until("elections", lambda: [g["term"] for g in self.groups()], 90)
            while not any(group["leader"] for group in self.groups()):
                terms = [group["term"] for group in self.groups()]
                if len(terms) == len(first) and min(terms) >= max(first) + 3:
                    return
                time.sleep(PERIOD_MS / 4_000)
            report_progress(
                f"{mode}: attempt {attempt} elected a leader, from terms {first}; retrying"
            )
            self.kill_in_one_term()
        raise AssertionError(f"no split vote in ten starts\n{self.logs()}")

    def kill_in_one_term(self) -> None:
        """Kill all nodes while they are in the same term.

        A graceful shutdown would transfer leadership, and the successor would be one term ahead and
        win the next election.
        """
        wait_until(
            "all members know a leader",
            lambda: {bool(g["leader"]) for g in self.groups()} == {True},
            90,
        )
        self.run_checked("kill", *LOCKS)
        self.run_checked("stop", *LOCKS)  # waits until the containers have exited

    def groups(self) -> list[dict[str, Any]]:
        """Return each member's status of groups 0 and 1, or [] unless all three report both."""
        found: list[dict[str, Any]] = []
        for url in URLS:
            try:
                found += http("GET", f"{url}/v1/raft/status", timeout_s=5).json["groups"]
            except OSError:
                return []
        return found if len(found) == 2 * len(LOCKS) else []

    def started(self) -> dict[str, str]:
        """When each lock container was last started."""
        return {name: str(self.container(name)["State"]["StartedAt"]) for name in LOCKS}


@pytest.fixture(scope="module")
def stack(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SplitStack]:
    missing = docker_problem()
    assert missing is None, missing
    made = SplitStack("dss-e2e-split", tmp_path_factory.mktemp("split") / ".env")
    made.write_env()
    made.set_mode("split-vote")
    made.compose("down", "-v", "--remove-orphans")
    taken = taken_ports(list(LOCKS))
    assert not taken, "; ".join(taken) + ". Stop it and run again: make e2e-compose"
    made.run_checked("build", timeout=BUILD_S)
    try:
        yield made
    finally:
        made.compose("down", "-v", "--remove-orphans")


def doctor(*options: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "dss.cli.main", "doctor", "--endpoints", ",".join(URLS),
         "--window", WINDOW_S, *options],
        capture_output=True, text=True, timeout=240, check=False,
    )  # fmt: skip


def holders(url: str) -> list[Any]:
    response = http("GET", f"{url}/v1/locks/kept")
    assert response.status == 200, response.body
    return [holder["token"] for holder in response.json["holders"]]


def test_split_vote__fixed_by_backoff_then_by_restart_and_the_lock_survives(
    stack: SplitStack,
) -> None:
    stack.start("split-vote")
    before = stack.started()
    found = doctor()
    assert found.returncode == 1, found.stdout + found.stderr + stack.logs()
    assert "locks: ElectionStuck: split vote: lock-1, lock-2 and lock-3 campaigned" in found.stdout
    refused = http("POST", f"{URLS[0]}/v1/sessions", {"ttl_ms": 3_600_000})
    assert refused.status == 503, refused.body

    began = time.monotonic()
    fixed = doctor("--fix")
    assert fixed.returncode == 0, fixed.stdout + fixed.stderr + stack.logs()
    assert "backoff of lock-3: done" in fixed.stdout
    assert "restart" not in fixed.stdout
    assert stack.started() == before
    report_progress(
        f"split vote ended by a backoff, {time.monotonic() - began:.0f} s, window {WINDOW_S} s"
    )
    session = http("POST", f"{URLS[0]}/v1/sessions", {"ttl_ms": 3_600_000}).json["session"]
    body = {"session": session, "mode": "exclusive"}
    held = http("POST", f"{URLS[1]}/v1/locks/kept/acquire", body)
    assert held.status == 200, held.body

    stack.kill_in_one_term()  # the volumes are kept
    stack.start("split-vote-no-backoff")
    before = stack.started()
    began = time.monotonic()
    fixed = doctor("--fix", "--json")
    assert fixed.returncode == 0, fixed.stdout + fixed.stderr + stack.logs()
    emitted = [json.loads(line) for line in fixed.stdout.splitlines()]
    actions = [(e["kind"], e["member"]) for e in emitted if e["event"] == "action"]
    [restarted] = [member for kind, member in actions if kind == "restart"]
    assert actions[0] == ("backoff", restarted)
    after = stack.started()
    assert {name for name in LOCKS if before[name] != after[name]} == {restarted}
    report_progress(
        f"split vote ended by a restart of {restarted}, {time.monotonic() - began:.0f} s"
    )
    assert holders(URLS[2]) == [held.json["token"]]
    healthy = doctor()
    assert healthy.returncode == 0, healthy.stdout
