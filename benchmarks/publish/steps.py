"""The benchmarks behind the published figures, and the programs that they need."""

import os
import platform
import re
import shutil
import subprocess
import sys
from contextlib import suppress
from datetime import UTC, datetime
from importlib.metadata import version
from importlib.util import find_spec
from pathlib import Path

ROUNDS = "--rounds 5 --seconds 1"
STEPS = {
    "apps": f"apps {ROUNDS}",
    "locks": f"locks --only rates,handoff --peers etcd {ROUNDS}",
    "queues": f"queues --only 1,64,batches {ROUNDS}",
    "json": f"queues --only json,headers,dedup,keys,ordered,connections --peers nats {ROUNDS}",
    "caches": f"caches {ROUNDS}",
    "pair": f"cache_pair {ROUNDS}",
    "tls": f"tls {ROUNDS}",
    "backlog": "queue_backlog --only dss,nats --messages 100000",
    "fair": f"flow_control --only fair {ROUNDS}",
    "history": "task_history --only throughput --rounds 5 --seconds 2",
    "outbox": "outbox --only latency,throughput --samples 11 --rounds 5 --seconds 1",
    "workflows": "workflows",
    "disk-3": "locks --only= --sync-delay-ms 3 --seconds 2",
    "disk-8": "locks --only= --sync-delay-ms 8 --seconds 2",
    "load": "load --only overload-lock,overload-queue,overload-cache,scale-cache,scale-queue",
}
"""By the name of its result file: a module of `benchmarks`, and its options."""

PROGRAMS = {
    "etcd": "apt-get install etcd-server",
    "nats-server": "GOBIN=$PWD/.venv/bin go install github.com/nats-io/nats-server/v2@v2.15.1",
    "rabbitmq-server": "apt-get install rabbitmq-server",
    "memcached": "apt-get install memcached",
    "redis-server": "apt-get install redis-server",
    "postgres": "apt-get install postgresql",
    "cc": "apt-get install gcc",
}
"""The programs that the steps run, and the commands that install them."""
PACKAGES = (
    "aio_pika", "aiomcache", "cachebox", "celery", "dbos", "django", "dramatiq", "grpc",
    "matplotlib", "nats", "procrastinate", "psycopg",
)  # fmt: skip
VERSION_COMMANDS = {
    "etcd": "etcd --version",
    "NATS": "nats-server --version",
    "RabbitMQ": "rabbitmqctl version",
    "memcached": "memcached --version",
    "Redis": "redis-server --version",
    "PostgreSQL": "postgres --version",
}


def search_path() -> str:
    """Return PATH with this environment's programs, and Debian's folders for servers."""
    folders = [Path(sys.executable).parent, os.environ["PATH"], "/usr/sbin"]
    return os.pathsep.join(map(str, [*folders, *Path("/usr/lib/postgresql").glob("*/bin")]))


def missing() -> list[str]:
    """Return one line for each missing program or package, with its installation command."""
    programs = [
        f"{name} is missing: {command}"
        for name, command in PROGRAMS.items()
        if shutil.which(name, path=search_path()) is None
    ]
    packages = [
        f"{name} is missing: .venv/bin/pip install -e '.[dev,bench]'"
        for name in PACKAGES
        if find_spec(name) is None
    ]
    return programs + packages


def run(step: str, output: Path) -> bool:
    """Run a step in a new process. Return True if it has succeeded and written `output`."""
    module, *options = STEPS[step].split()
    command = [sys.executable, "-m", f"benchmarks.{module}", *options, "--output", str(output)]
    output.unlink(missing_ok=True)
    environment = os.environ | {"PATH": search_path()}
    if subprocess.run(command, cwd=Path(__file__).parents[2], env=environment).returncode:
        # A benchmark that fails writes its partial results, which must not be published.
        output.unlink(missing_ok=True)
    return output.exists()


def describe_setup() -> dict[str, str]:
    """Return the date, the machine and the versions, as the manual shows them."""
    model = re.search(r"model name\s*: (.+)", Path("/proc/cpuinfo").read_text())
    processor = model[1] if model else platform.machine()
    systems = [f"{name} {_version(command)}".strip() for name, command in VERSION_COMMANDS.items()]
    libraries = {"redis-py": "redis", "procrastinate": "procrastinate", "DBOS": "dbos"}
    systems += [f"{name} {version(package)}" for name, package in libraries.items()]
    return {
        "Date": datetime.now(UTC).date().isoformat(),
        "Machine": f"One Linux machine with {os.cpu_count()} cores ({processor})",
        "Python": platform.python_version(),
        "Other systems": ", ".join(systems),
    }


def _version(command: str) -> str:
    """Return the major and minor version that a command prints, or "" if it prints none."""
    environment = os.environ | {"PATH": search_path()}
    with suppress(OSError, subprocess.SubprocessError):
        output = subprocess.check_output(command.split(), env=environment, text=True, timeout=60)
        if found := re.search(r"\d+\.\d+", output):
            return found[0]
    return ""
