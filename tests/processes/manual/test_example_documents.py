"""examples/documents passes its own tests, and the commands of its README work."""

import subprocess
import sys

import pytest

from helpers.manual.documents_reader import follow_documents_readme
from helpers.manual.examples import ROOT
from helpers.manual.shell import PATH
from helpers.processes.dss_up import environment

pytestmark = pytest.mark.slow


def test_pipeline__passes_its_own_tests():
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "examples/documents"],
        cwd=ROOT, env=environment(), capture_output=True, text=True, timeout=300,
    )  # fmt: skip
    assert done.returncode == 0, done.stdout + done.stderr


def test_readme__publishes_a_document_and_stores_a_schedule(cluster, tmp_path):
    follow_documents_readme(cluster, tmp_path, PATH)
