"""examples/documents passes its own tests, and the commands of its README work."""

import subprocess
import sys
from contextlib import closing

import pytest

from helpers.manual.examples import ROOT, examples
from helpers.manual.shell import PATH, Shell, run_shell
from helpers.processes.dss_up import environment

pytestmark = pytest.mark.slow


def test_pipeline__passes_its_own_tests():
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "examples/documents"],
        cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=300,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


def test_readme__publishes_a_document_and_stores_a_schedule(cluster, tmp_path):
    blocks = examples(ROOT / "examples/README.md")
    worker, commands = (block for block in blocks if "examples.documents" in block.text)
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    env = environment() | {"DSS_ENDPOINTS": cluster.endpoints(), "PATH": PATH}
    with closing(Shell(tmp_path, cluster.base_port, env)) as shell:
        shell.run(f"{worker.text.strip()} >worker.log 2>&1 &")
        run_shell(shell, commands)
        shell.run("python -m examples.documents acme contract --cron '0 6 * * *'")
        assert "ingest/acme" in shell.run("dss queue schedules")[1]
        assert shell.run("kill $! && wait $! && dss queue delete documents --yes")[0] == 0
    published = tmp_path / "documents/acme/contract.published"
    assert published.read_text() == "ONE\nTWO\nApproved by finance\n"
