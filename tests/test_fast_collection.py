"""The shortcuts in the collection lose no test, and no detail of a failed assertion."""

import subprocess
import sys
from pathlib import Path

import pytest

from helpers.fast_collection import excluded_markers, module_markers
from helpers.suite_selection import COLLECTED

HELPERS = Path(__file__).parent / "helpers"


@pytest.mark.parametrize(
    ("expression", "excluded"),
    [
        ("not slow and not (sim or ui)", {"slow", "sim", "ui"}),
        ("slow and not (sim or ui)", {"sim", "ui"}),
        ("not slow or smoke", set()),
        ("not (slow and smoke)", set()),
        ("", set()),
    ],
)
def test_excluded_markers__are_those_that_no_selected_test_can_have(expression, excluded):
    assert excluded_markers(expression) == excluded


@pytest.mark.slow
@pytest.mark.smoke
def test_module_markers__apply_to_every_test_of_the_module(pytestconfig):
    """This checks the collected tests. Unlike `make test`, `make test-slow` collects all tests."""
    items = pytestconfig.stash[COLLECTED]
    found = {path: module_markers(path.read_text()) for path in {item.path for item in items}}
    for item in items:
        assert found[item.path] <= {mark.name for mark in item.iter_markers()}, item.nodeid


@pytest.mark.slow
@pytest.mark.smoke
def test_parallel_run__skips_the_excluded_module_and_explains_a_failed_assertion(tmp_path):
    (tmp_path / "test_a.py").write_text("def test_sum():\n    two = 2\n    assert two + 1 == 4\n")
    (tmp_path / "test_b.py").write_text("import absent\npytestmark = pytest.mark.slow\n")
    options = ["-p", "fast_collection", "-p", "xdist.plugin", "-n", "2", "-m", "not slow"]
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *options, "--ignore-deselected"],
        cwd=tmp_path,
        env={"PYTHONPATH": str(HELPERS), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
    )
    assert "assert (2 + 1) == 4" in done.stdout
    assert " 1 failed in " in done.stdout
