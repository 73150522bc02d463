"""The version, the installation commands, the check of `make dist`, and the steps of .ci/run."""

import re
import shutil
import subprocess
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from dss import __version__
from tools import check_dist

ROOT = Path(__file__).parent.parent
FOLDERS = ".ci .github charts docker docs examples loadtest manifests nodes operator tools"
HISTORY = ("CHANGELOG.md", "docs/operations/upgrading.md")
"""The pages that may name the files and images of earlier releases."""
VERSIONED_NAME = re.compile(r"dss[-_](?:node|operator|sync)(?::|-|==)(\d+\.\d+\.\d+)")
FROM_PYPI = re.compile(
    r"(?:pipx? install|uv add|uv tool install|poetry add)(?![^\n]*--no-index)[^\n`]*?"
    r"[ '\"]dss(?:[-_]sync)?(?:\[[\w,]+\])?+(?![-_/\w]| ?@)"
)


def texts() -> Iterator[tuple[str, str]]:
    """Yield the path and text of each file that users read or run."""
    below = (path for folder in FOLDERS.split() for path in (ROOT / folder).rglob("*"))
    for path in (*ROOT.glob("*.md"), ROOT / "Makefile", *below):
        if path.is_file() and path.suffix not in (".pyc", ".png"):
            yield path.relative_to(ROOT).as_posix(), path.read_text(errors="replace")


def test_names_of_images_and_packages__have_the_current_version():
    found = {
        (name, version)
        for name, text in texts()
        for version in VERSIONED_NAME.findall(text)
        if name not in HISTORY
    }
    assert ("manifests/operator.yaml", __version__) in found
    assert [each for each in sorted(found) if each[1] != __version__] == []


def test_readme_and_security_policy__name_the_current_series():
    series = __version__.rpartition(".")[0]
    assert f"DSS is at version {series};" in (ROOT / "README.md").read_text()
    assert f"| {series}.x | Yes |" in (ROOT / "SECURITY.md").read_text()


def test_makefile__reads_the_version():
    command = ["make", "-s", "--no-print-directory", "version"]
    assert subprocess.check_output(command, cwd=ROOT, text=True) == f"{__version__}\n"


@pytest.mark.parametrize(
    ("command", "from_pypi"),
    [
        ("pip install dss", True),
        ("pip install -U 'dss-sync[otel]' opentelemetry-sdk", True),
        ("uv add dss-sync==1.0", True),
        ("pip install 'dss-sync[django] @ git+https://example.org/dss'", False),
        ("pip install dss_sync-1.0-py3-none-any.whl", False),
        ("pip install --no-index --find-links dist 'dss-sync[s3]'", False),
    ],
)
def test_pattern__recognizes_an_installation_from_pypi(command, from_pypi):
    assert bool(FROM_PYPI.search(command)) == from_pypi


def test_pages_and_messages__never_install_dss_from_pypi():
    found = [
        (name, match[0])
        for name, text in texts()
        # A shell's next command, a comment, or a warning against the command is no instruction.
        for match in FROM_PYPI.finditer(re.sub(r"&&| # |Do not run `pip", "\n", text))
    ]
    assert found == []


def test_wheel_without_the_console_or_with_a_stray_file__is_reported(tmp_path):
    wheel = tmp_path / "a.whl"
    with zipfile.ZipFile(wheel, "w") as archive:
        for name in ("dss/__init__.py", "dss/stray.py", "a.dist-info/RECORD"):
            archive.writestr(name, "")
    found = "\n".join(check_dist.wheel_problems(wheel))
    for expected in (
        "lacks dss/server/console/",
        "lacks dss/server/api/http_server/docs.html",
        "has dss/stray.py",
    ):
        assert expected in found
    assert not re.search(r"dss/__init__\.py|RECORD|__pycache__", found)


def run_ci(folder: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run a copy of .ci/run on a PATH with only a shell, and stubs of make and Python."""
    script, programs = folder / "dss/.ci/run", folder / "bin"
    stubs = (programs / "make", programs / "python3", folder / "dss/.venv/bin/python")
    stub = '#!/bin/sh\necho "$* no_skips=$TEST_NO_SKIPS"\n'
    for path in (script, *stubs):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text((ROOT / ".ci/run").read_text() if path == script else stub)
        path.chmod(0o755)
    for name in ("bash", "cat", "dirname"):
        (programs / name).symlink_to(shutil.which(name))
    environment = {"PATH": str(programs), "HOME": str(folder)}
    return subprocess.run(
        [script, *arguments], env=environment, capture_output=True, text=True, timeout=60
    )


def test_ci_script_without_the_shared_folder__passes_and_lists_the_skipped_steps(tmp_path):
    done = run_ci(tmp_path)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "=== make test: passed" in done.stdout
    assert "released versions  skipped, needs ../shared/released/check\n" in done.stdout
    assert done.stdout.endswith("images, Compose, Kubernetes start, Kubernetes\n")


def test_ci_script_with_the_shared_folder__fails_instead_of_skipping(tmp_path):
    (tmp_path / "shared").mkdir()
    done = run_ci(tmp_path)
    assert done.returncode == 1
    assert "=== released versions: FAILED" in done.stdout
    assert "skipped" not in done.stdout
    assert "\ntest no_skips=1\n" in done.stdout


@pytest.mark.parametrize(("status", "result"), [(0, "passed"), (1, "FAILED")])
def test_ci_script__reports_the_check_that_ran_in_the_background(tmp_path, status, result):
    check = tmp_path / "shared/released/check"
    check.parent.mkdir(parents=True)
    check.write_text(f"#!/bin/sh\necho its output\nexit {status}\n")
    check.chmod(0o755)
    assert f"its output\n=== released versions: {result}" in run_ci(tmp_path).stdout


@pytest.mark.parametrize(("arguments", "shard"), [((), 3), (("2",), 2)])
def test_ci_script__runs_the_shard_of_the_commit_or_the_given_one(tmp_path, arguments, shard):
    for folder in ("shared", "bin"):
        (tmp_path / folder).mkdir()
    (tmp_path / "bin/git").write_text("#!/bin/sh\necho 00000002abc\n")
    (tmp_path / "bin/git").chmod(0o755)
    output = run_ci(tmp_path, *arguments).stdout
    assert f"to run it again: .ci/run {shard}\n" in output
    for target in ("test-slow", "faults", "chaos"):
        assert f"\n{target} ARGS=--shard={shard}/" in output


@pytest.mark.parametrize("argument", ["0", "99", "1/2", "--help"])
def test_ci_script_with_a_wrong_argument__prints_its_usage_and_runs_nothing(tmp_path, argument):
    done = run_ci(tmp_path, argument)
    assert (done.returncode, done.stdout) == (2, "")
    assert done.stderr.startswith("usage: ")
