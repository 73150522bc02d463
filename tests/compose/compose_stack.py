"""Helpers that run Docker Compose projects for tests, and collect their logs on failure."""

import json
import secrets
import subprocess
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

from dss.local.port_owners import holder_of
from dss.server.config.envfile import read_env_file

ROOT = Path(__file__).parents[2]
COMPOSE_FILE = ROOT / "docker/docker-compose.yml"
SETUP = "prometheus-setup"
BUILD_S = 900.0
"""A first build on a slow network fetches every dependency."""
HEALTHY_S = 180.0


def report_progress(text: str) -> None:
    """Print a progress line. The make target runs pytest with -s, so the line is visible."""
    print(f"compose: {text}", flush=True)


def run_command(
    *command: str, timeout: float = 120.0, cwd: Path = ROOT
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        command, cwd=cwd, capture_output=True, text=True, timeout=timeout, check=False
    )


def services() -> dict[str, dict[str, Any]]:
    """The compose file's long-running services, as written."""
    found: dict[str, dict[str, Any]] = yaml.safe_load(COMPOSE_FILE.read_text())["services"]
    del found[SETUP]
    return found


def docker_problem() -> str | None:
    """Return None if Docker Engine and Compose v2 are available, or else the problem and its
    remedy.
    """
    try:
        engine = run_command("docker", "version", "-f", "{{.Server.Version}}")
    except FileNotFoundError:
        return "docker is not installed. Install Docker Engine with the Compose v2 plugin"
    if engine.returncode:
        return (
            f"Docker Engine is not responding: {engine.stderr.strip().splitlines()[-1]}. Start it"
        )
    compose = run_command("docker", "compose", "version", "--short")
    if compose.returncode or not compose.stdout.strip().lstrip("v").startswith(("2.", "5.")):
        return "docker compose is missing or older than 2. Install the Compose v2 plugin"
    return None


def image_available(image: str) -> bool:
    """Return True if the image is available locally or can be pulled."""
    if run_command("docker", "image", "inspect", image).returncode == 0:
        return True
    report_progress(f"pulling {image}")
    try:
        return run_command("docker", "pull", "-q", image, timeout=300).returncode == 0
    except subprocess.TimeoutExpired:
        return False


def taken_ports(names: list[str]) -> list[str]:
    """Return a message for each published port of these services that is already in use."""
    messages = []
    for name in names:
        for mapping in services()[name].get("ports", []):
            port = int(mapping.split(":")[1])
            container = run_command(
                "docker", "ps", "--filter", f"publish={port}", "--format", "{{.Names}}"
            ).stdout.strip()
            if container:
                messages.append(f"port {port} is in use by the container {container}")
            elif (holder := holder_of(port)).pid:
                messages.append(f"port {port} is in use by {holder}")
    return messages


@dataclass
class Stack:
    """An isolated Compose project with its own `.env` file."""

    project: str
    env_file: Path
    excluded: tuple[str, ...] = ()
    env: dict[str, str] = field(default_factory=dict)
    tls: bool = False

    def write_env(self, **changes: str) -> None:
        """Write a copy of `.env.example` with new secrets and the given overrides."""
        self.env = read_env_file(ROOT / ".env.example").values
        self.env |= {
            "CLUSTER_SECRET": secrets.token_hex(16),
            "REDIS_PASSWORD": secrets.token_hex(16),
        }
        self.env |= changes
        text = "".join(f"{name}={value}\n" for name, value in self.env.items())
        self.env_file.write_text(text)

    @property
    def names(self) -> list[str]:
        return [name for name in services() if name not in self.excluded]

    def compose(self, *args: str, timeout: float = 120.0) -> subprocess.CompletedProcess[str]:
        return self.without_env_file("--env-file", str(self.env_file), *args, timeout=timeout)

    def without_env_file(
        self, *args: str, timeout: float = 120.0
    ) -> subprocess.CompletedProcess[str]:
        # With COMPOSE_PROJECT_NAME instead of -p, `ps` and `down` would ignore an invalid file.
        return run_command(
            "docker", "compose", "-p", self.project, "-f", str(COMPOSE_FILE),
            *["-f", str(COMPOSE_FILE.with_suffix(".tls.yml"))] * self.tls,
            *args, timeout=timeout,
        )  # fmt: skip

    def from_root(self, *args: str) -> subprocess.CompletedProcess[str]:
        """Run Compose without `-f`, so that it uses the root's compose.yaml."""
        options = ("-p", self.project, "--env-file", str(self.env_file))
        return run_command("docker", "compose", *options, *args)

    def run_checked(self, *args: str, timeout: float = 120.0) -> str:
        result = self.compose(*args, timeout=timeout)
        assert result.returncode == 0, (
            f"docker compose {' '.join(args)} failed:\n{result.stdout[-2000:]}"
            f"{result.stderr[-4000:]}\n{self.logs()}"
        )
        return result.stdout

    def logs(self) -> str:
        """The last lines of every service, for a failure's message."""
        return self.compose("logs", "--no-color", "--tail", "15").stdout[-12_000:]

    def states(self) -> dict[str, str]:
        """Return each service's state, such as `running (healthy)`."""
        result = self.run_checked("ps", "-a", "--format", "json")
        rows = [json.loads(line) for line in result.splitlines() if line.startswith("{")]
        states = {row["Service"]: f"{row['State']} ({row['Health']})" for row in rows}
        states.pop(SETUP, None)
        return states

    def up(self) -> None:
        began = time.monotonic()
        self.run_checked(
            "up", "-d", "--wait", "--wait-timeout", str(int(HEALTHY_S)), *self.names,
            timeout=HEALTHY_S + 60,
        )  # fmt: skip
        report_progress(
            f"{len(self.names)} services up and healthy ({time.monotonic() - began:.0f} s)"
        )

    def down(self, *, volumes: bool) -> None:
        self.run_checked("down", "--remove-orphans", *(["-v"] if volumes else []))

    def leftovers(self, kind: str) -> list[str]:
        """Return the IDs of this project's remaining objects of a kind: container, network or
        volume.
        """
        label = f"label=com.docker.compose.project={self.project}"
        every = ["-a"] if kind == "container" else []
        listing = run_command("docker", kind, "ls", *every, "--filter", label, "-q")
        return listing.stdout.split()

    def container(self, service: str) -> dict[str, Any]:
        """`docker inspect` of a service's container."""
        identity = self.run_checked("ps", "-aq", service).strip()
        inspected: dict[str, Any] = json.loads(run_command("docker", "inspect", identity).stdout)[0]
        return inspected
