"""Every test runs in a workflow, the shards cover their suite, and CI skips nothing."""

import argparse
import os
import re
import shlex
import subprocess
import sys
import tomllib
from collections import defaultdict
from pathlib import Path

import pytest
import yaml

from helpers.suite_selection import COLLECTED

ROOT = Path(__file__).parents[1]


def workflow(name):
    return yaml.safe_load((ROOT / f".github/workflows/{name}.yml").read_text())


def matrix_of(job):
    return job.get("strategy", {}).get("matrix", {}).get("include", [{}])


def make_arguments(name):
    """Yield the arguments of each step of a workflow that is a `make` command."""
    for job in workflow(name)["jobs"].values():
        for step in job["steps"]:
            if step.get("run", "").startswith("make "):
                for row in matrix_of(job):
                    command = step["run"].replace("${{ matrix.make }}", row.get("make", ""))
                    yield shlex.split(command)[1:]


def pytest_selections(arguments):
    """Yield the marker expression and the paths of each pytest run of a `make` command.

    Any other option is an error, because it might deselect tests.
    """
    parser = argparse.ArgumentParser()
    parser.add_argument("-m", default="True")
    parser.add_argument("-s", action="store_true")
    parser.add_argument("-n", "--dist")
    parser.add_argument("--ignore-deselected", action="store_true")
    parser.add_argument("--record-durations")
    parser.add_argument("paths", nargs="*", default=["tests"])
    recipe = subprocess.check_output(
        ["make", "-n", *arguments], cwd=ROOT, env={"PATH": os.environ["PATH"]}, text=True
    )
    for line in re.findall(r" -m pytest (.*)", recipe):
        options = parser.parse_args(shlex.split(line))
        yield options.m, [ROOT / path for path in options.paths]


@pytest.fixture(scope="module")
def runs_nightly():
    selections = [each for make in make_arguments("nightly") for each in pytest_selections(make)]

    def selected(file, markers):
        return any(
            any(map(file.is_relative_to, paths))
            and eval(expression, {}, defaultdict(bool, dict.fromkeys(markers, True)))
            for expression, paths in selections
        )

    return selected


@pytest.mark.slow
@pytest.mark.smoke
def test_every_test__runs_nightly(runs_nightly, pytestconfig):
    """This checks the collected tests. Unlike `make test`, `make test-slow` collects all tests."""
    kinds = {
        (item.path, frozenset(mark.name for mark in item.iter_markers())): item.nodeid
        for item in pytestconfig.stash[COLLECTED]
    }
    assert [example for kind, example in kinds.items() if not runs_nightly(*kind)] == []


def test_marker_outside_the_folder_of_its_target__is_noticed(runs_nightly):
    assert runs_nightly(ROOT / "tests/processes/test_new.py", {"faults"})
    assert not runs_nightly(ROOT / "tests/unit/test_new.py", {"faults"})


def test_every_suite_of_the_makefile__runs_nightly():
    suite = r"^((?:test|sim|e2e)[a-z-]*|zoo|fuzz|faults|chaos|soak):"
    suites = set(re.findall(suite, (ROOT / "Makefile").read_text(), re.MULTILINE))
    covered_by_others = {"test-all", "e2e-kube"}
    assert suites.difference(*make_arguments("nightly")) == covered_by_others


def test_nightly_kubernetes__sets_every_variable_that_a_test_requires():
    sources = "".join(file.read_text() for file in (ROOT / "tests/kube").rglob("*.py"))
    required = set(re.findall(r'require_env\(\s*"(\w+)"', sources))
    script = (ROOT / ".github/kind-cluster").read_text()
    assert required == set(re.findall(r"(E2E_\w+)=", script))


def test_release__waits_for_the_nightly_suites():
    jobs = workflow("release")["jobs"]
    assert jobs[jobs["build"]["needs"]]["uses"] == "./.github/workflows/nightly.yml"


def test_workflows_and_images__use_the_required_python():
    version = (ROOT / ".python-version").read_text().strip()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert project["requires-python"] == f">={version}"
    files = [*ROOT.glob(".github/workflows/*.yml"), *ROOT.glob("docker/*.Dockerfile")]
    text = "".join(file.read_text() for file in files)
    assert set(re.findall(r'python(?:-version)?: ?"?([\d.]+)', text)) == {version}


def outcomes(folder, *options, **variables):
    """Run pytest with only the plugin, and return the outcome of each test or module."""
    variables |= {"PYTHONPATH": str(ROOT / "tests/helpers"), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "suite_selection", "-rA", "--no-fold-skipped"]
    done = subprocess.run(
        [*command, *options], cwd=folder, env=variables, capture_output=True, text=True
    )
    found = re.findall(r"^([A-Z]+) (?:\S+::)?(test_\S+)", done.stdout, re.MULTILINE)
    return {name: outcome for outcome, name in found}


@pytest.mark.slow
@pytest.mark.smoke
def test_shards__each_has_the_smoke_tests_and_every_other_test_is_in_one(tmp_path):
    (tmp_path / "test_a.py").write_text(
        "import pytest\n"
        "@pytest.mark.smoke\ndef test_always(): pass\n"
        "@pytest.mark.smoke\ndef test_of_another_suite(): pass\n"
        "@pytest.mark.smoke(first_only=True)\n"
        "@pytest.mark.parametrize('n', range(4))\ndef test_row(n): pass\n"
    )
    for shard, rows in {"smoke": [0], "1/2": [0, 1, 3], "2/2": [0, 2]}.items():
        ran = outcomes(tmp_path, "-k", "not another", f"--shard={shard}")
        assert list(ran) == ["test_always", *(f"test_row[{row}]" for row in rows)]


@pytest.mark.slow
@pytest.mark.smoke
def test_no_skips__fails_every_kind_of_skip_unless_the_test_is_not_applicable(tmp_path):
    (tmp_path / "test_module.py").write_text("import pytest\npytest.importorskip('absent')\n")
    (tmp_path / "test_a.py").write_text(
        "import pytest\n"
        "def test_call(): pytest.skip('needs Redis')\n"
        "@pytest.mark.skipif(True, reason='needs Helm')\ndef test_marker(): pass\n"
        "def test_platform(): pytest.skip('not applicable: no IPv6')\n"
    )
    assert list(outcomes(tmp_path).values()) == ["SKIPPED"] * 4
    assert outcomes(tmp_path, "--continue-on-collection-errors", TEST_NO_SKIPS="1") == {
        "test_module.py": "ERROR",
        "test_marker": "ERROR",
        "test_call": "FAILED",
        "test_platform": "SKIPPED",
    }


def test_nightly_kubernetes_job__passes_each_of_its_variables_through_sudo():
    job = workflow("nightly")["jobs"]["kubernetes"]
    options = [word for word in job["steps"][-1]["shell"].split() if word.startswith("--")]
    preserved = {name for option in options for name in option.partition("=")[2].split(",")}
    script = (ROOT / ".github/kind-cluster").read_text()
    assert preserved == {"PATH", *job["env"], *re.findall(r"^(E2E_\w+)=", script, re.MULTILINE)}
