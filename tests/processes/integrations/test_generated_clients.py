"""Clients that are generated from `/openapi.json` can make the calls of the HTTP guide."""

import json
import os
import shutil
import subprocess
import sys
from pathlib import Path
from uuid import uuid4

import pytest

from helpers.processes.dss_up import Cluster, request
from helpers.processes.npm import needs_npm, npm_install

pytestmark = pytest.mark.slow

PROGRAMS = Path(__file__).with_name("generated_clients")
PYTHON_GENERATOR = "openapi-python-client==0.29.1"
TYPESCRIPT_PACKAGES = (
    "openapi-typescript@7.13.0",
    "openapi-fetch@0.17.0",
    "typescript@5.9.3",
    "@types/node@20.19.43",
)


@pytest.fixture
def project(cluster: Cluster, tmp_path: Path) -> Path:
    """Return a directory with the programs, and with the document of a queue node."""
    shutil.copytree(PROGRAMS, tmp_path, dirs_exist_ok=True)
    document = request("GET", f"{cluster.url('queue-1')}/openapi.json").body
    (tmp_path / "openapi.json").write_text(json.dumps(document))
    return tmp_path


def execute(project: Path, *command: str | Path, **env: str) -> str:
    done = subprocess.run(
        command, cwd=project, env=os.environ | env, capture_output=True, text=True, timeout=300
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def test_python_client__has_every_operation_and_runs_the_guide(
    cluster: Cluster, project: Path
) -> None:
    tools = project / "venv/bin"
    execute(project, sys.executable, "-m", "venv", "venv")
    execute(project, tools / "pip", "install", PYTHON_GENERATOR)
    output = execute(
        project, tools / "openapi-python-client", "generate", "--path", "openapi.json",
        "--meta", "none", "--output-path", "dss_api",
        PATH=f"{tools}{os.pathsep}{os.environ['PATH']}",
    )  # fmt: skip
    # The generator skips the wildcard of the three routes that take raw bytes, and nothing else.
    assert output.count("WARNING") == output.count("Unsupported content type */*") == 3, output
    paths = json.loads((project / "openapi.json").read_text())["paths"]
    ids = {each["operationId"] for methods in paths.values() for each in methods.values()}
    assert {module.stem for module in project.glob("dss_api/api/*/[a-z]*.py")} == ids
    execute(
        project, tools / "python", "guide.py", cluster.url("cache-1"), f"guide/{uuid4()}",
        SSL_CERT_FILE=os.environ.get("DSS_CA_FILE", ""),
    )  # fmt: skip


@needs_npm
def test_typescript_client__compiles_strictly_and_runs_the_guide(
    cluster: Cluster, project: Path
) -> None:
    tools = npm_install(project, *TYPESCRIPT_PACKAGES)
    execute(project, tools / "openapi-typescript", "openapi.json", "-o", "dss.d.ts")
    execute(project, tools / "tsc", "--strict", "--module", "nodenext", "guide.ts")
    execute(
        project, "node", "guide.js", cluster.url("cache-1"), f"guide/{uuid4()}",
        NODE_EXTRA_CA_CERTS=os.environ.get("DSS_CA_FILE", ""),
    )  # fmt: skip
