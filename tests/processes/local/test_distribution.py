"""DSS installs from a wheel and from a Git URL, and runs the tutorial and the examples.

pip downloads the dependencies, so these tests need the package index.
"""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from dss import __version__
from helpers.manual.documents_reader import follow_documents_readme
from helpers.manual.examples import ROOT, commands, examples
from helpers.manual.tutorial_reader import follow_tutorial
from helpers.processes.dss_up import Cluster, environment, request
from tools.check_dist import WHEEL, wheel_problems

pytestmark = [pytest.mark.slow, pytest.mark.processes]


class InstalledCluster(Cluster):
    """A cluster that the `dss` command of ./.venv runs."""

    def up_command(self) -> list[str]:
        command = super().up_command()
        return [".venv/bin/dss", *command[command.index("up") :]]


def output(*command: str | Path, **env: str) -> str:
    return subprocess.check_output(command, env=environment() | env, text=True, timeout=900)


def wheel() -> str:
    """Build the wheel from a copy, because setuptools writes into the source tree."""
    for name in ("nodes", "operator"):
        shutil.copytree(ROOT / name, f"source/{name}", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, "source")
    output(sys.executable, "-m", "pip", "wheel", "--no-deps", "./source")
    assert wheel_problems(Path(WHEEL)) == []
    return str(Path(WHEEL).resolve())


def git_url() -> str:
    if not (ROOT / ".git").exists():
        pytest.skip("needs a Git checkout")
    commit = output("git", "-C", ROOT, "rev-parse", "HEAD").strip()
    return f"git+{ROOT.as_uri()}@{commit}"  # pip 23 rejects `NAME @ URL` if the URL has no host


@pytest.mark.parametrize("requirement", [wheel, git_url])
def test_fresh_environment__runs_the_tutorial_and_the_examples(requirement, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("PYTHONPATH", raising=False)
    monkeypatch.chdir(follow_tutorial(tmp_path, requirement()))
    assert output(".venv/bin/dss", "--version") == f"dss {__version__}\n"
    blocks = examples(ROOT / "README.md")
    Path("demo.py").write_text(next(each.text for each in blocks if each.file == "demo.py"))
    runs = (run for each in blocks if each.language == "console" for run in commands(each))
    shown = next(run.shown for run in runs if run.text == "python demo.py\n")
    cluster = InstalledCluster(tmp_path / "data", (1, 1, 1))
    try:
        cluster.start()
        assert output(".venv/bin/python", "demo.py", DSS_ENDPOINTS=cluster.endpoints()) == shown
        for page in ("/ui/", "/docs"):
            assert request("GET", cluster.url("lock-1") + page).status == 200
        search_path = f"{Path('.venv/bin').resolve()}{os.pathsep}{os.defpath}"
        follow_documents_readme(cluster, Path.cwd(), search_path)
    finally:
        cluster.stop()
    output(".venv/bin/python", "-m", "pytest", "examples/documents")
