"""`make up` repairs an interrupted installation.

The tests use the real make, venv and pip with a local package index (package_index.py). Each
interruption is triggered by a file appearing on disk, not by a timer, so it hits the same stage on
a slow machine.
"""

import contextlib
import itertools
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from package_index import ROOT, make_index

SITE = f".venv/lib/python{sys.version_info.major}.{sys.version_info.minor}/site-packages"
KILL_POINTS = [
    ".venv",
    ".venv/bin/python*",
    f"{SITE}/pip/__init__.py",
    f"{SITE}/pip/_vendor/rich",
    f"{SITE}/pip-*.dist-info/METADATA",
    f"{SITE}/aiohttp/part_1.py",
    f"{SITE}/msgspec-*.dist-info/METADATA",
    f"{SITE}/redis-*.dist-info",
    f"{SITE}/dss_sync-*.dist-info/METADATA",
    ".venv/bin/dss",
]
QUICK_KILL_POINTS = (6,)
"""The index of the kill point that `make test-slow` runs. `make faults` runs the other nine."""
MAKE_ONLY_KILL_POINTS = (3, 8)
"""Kill points at which only make is killed. Its children continue, and the next run waits for them.
"""


class Run(subprocess.Popen[bytes]):
    """One `make up` process, with its output redirected to a file."""

    def __init__(self, *args: Any, output: Path, **options: Any) -> None:
        super().__init__(*args, **options)
        self._output = output

    def end(self) -> tuple[int, str]:
        return self.wait(), self._output.read_text()


class Checkout:
    """A copy of the files that the installation needs, with a local package index."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder / "dss"
        self._numbers = itertools.count()
        self.folder.mkdir(parents=True)
        for name in ("Makefile", "pyproject.toml", "README.md", "LICENSE"):
            shutil.copy(ROOT / name, self.folder)
        for name in ("tools", "nodes", "operator"):
            ignored = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / name, self.folder / name, ignore=ignored)
        self.modules = make_index(folder / "index")
        self.environ = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("PIP_", "MAKE", "MFLAGS", "PYTHON", "VIRTUAL_ENV"))
        } | {"PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(folder / "index"), "HOME": str(folder)}

    def start(self, *args: str) -> Run:
        """Start `make up` in a new process group, with `--help` so that no cluster starts."""
        output = self.folder.parent / f"output-{next(self._numbers)}"
        with open(output, "w") as out:
            return Run(
                ["make", "up", "ARGS=--help", f"PYTHON={sys.executable}", *args],
                cwd=self.folder, env=self.environ, start_new_session=True,
                stdout=out, stderr=subprocess.STDOUT, output=output,
            )  # fmt: skip

    def finish(self, *args: str) -> str:
        """Run `make up` to completion, check the dependencies, and return the output."""
        code, output = self.start(*args).end()
        assert code == 0, output
        assert "Run a cluster on this machine" in output or "usage: dss up" in output
        venv = next((word[5:] for word in args if word.startswith("VENV=")), ".venv")
        program = f"import {', '.join(self.modules)}"
        subprocess.run([f"{venv}/bin/python", "-c", program], cwd=self.folder, check=True)
        return output

    def interrupt(self, kill_point: str, make_only: bool) -> None:
        """Start `make up`, and kill it as soon as a path that matches `kill_point` exists."""
        process = self.start()
        while process.poll() is None and not any(self.folder.glob(kill_point)):
            time.sleep(0.001)
        with contextlib.suppress(ProcessLookupError):
            (os.kill if make_only else os.killpg)(process.pid, signal.SIGKILL)
        process.wait()


@pytest.fixture
def checkout(tmp_path: Path) -> Checkout:
    return Checkout(tmp_path)


@pytest.mark.parametrize(
    "number",
    [
        pytest.param(
            number, marks=pytest.mark.slow if number in QUICK_KILL_POINTS else pytest.mark.faults
        )
        for number in range(len(KILL_POINTS))
    ],
)
def test_killed_while_installing__the_next_run_repairs_it(number: int, checkout: Checkout) -> None:
    make_only = number in MAKE_ONLY_KILL_POINTS
    checkout.interrupt(KILL_POINTS[number], make_only)
    assert "✔ installed in .venv" in checkout.finish() or make_only
    assert "installing" not in checkout.finish()


@pytest.mark.slow
def test_locust__installed_by_make_install_and_not_by_make_up(checkout: Checkout) -> None:
    locust = checkout.folder / SITE / "locust"
    checkout.finish()
    assert not locust.exists()
    subprocess.run(["make", "install"], cwd=checkout.folder, env=checkout.environ, check=True)
    assert locust.exists()
    assert "installing" not in checkout.finish()


@pytest.mark.slow
def test_started_twice__the_second_waits_for_the_first(checkout: Checkout) -> None:
    first = checkout.start()
    while not any(checkout.folder.glob(".venv/bin/python*")):
        assert first.poll() is None, first.end()
        time.sleep(0.001)
    second = checkout.finish()
    code, output = first.end()
    assert code == 0, output
    assert "installing into .venv" in output
    assert "another installation from this folder is in progress: waiting for it" in second
    assert "✔" not in second


@contextlib.contextmanager
def mounted(folder: Path, *options: str) -> Iterator[None]:
    subprocess.run(["mount", *options, str(folder)], check=True)
    try:
        yield
    finally:
        subprocess.run(["umount", "-l", str(folder)], check=True)


AS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root can mount a file system")


@pytest.mark.faults
@AS_ROOT
def test_full_disk__reported_and_repaired_once_space_is_freed(checkout: Checkout) -> None:
    venv = checkout.folder / ".venv"
    venv.mkdir()
    with mounted(venv, "-t", "tmpfs", "-o", "size=8m", "tmpfs"):
        code, output = checkout.start().end()
        assert code != 0
        assert "the disk is full: free some space, then run the command again" in output
        subprocess.run(["mount", "-o", "remount,size=200m", str(venv)], check=True)
        assert "✔ installed in .venv" in checkout.finish()


@pytest.mark.faults
@AS_ROOT
def test_read_only_checkout__the_suggested_command_works(
    checkout: Checkout,
) -> None:
    with mounted(checkout.folder, "--bind", str(checkout.folder)):
        subprocess.run(["mount", "-o", "remount,bind,ro", str(checkout.folder)], check=True)
        code, output = checkout.start().end()
        assert code != 0
        suggestion = re.search(
            r"cannot be written.* (VENV=\S+) ARGS='--data-dir \S+'$", output, re.M
        )
        assert suggestion is not None, output
        assert "✔ installed in " in checkout.finish(suggestion[1])
        assert "installing" not in checkout.finish(suggestion[1])


@pytest.mark.faults
def test_environment_of_an_older_python__is_created_again(checkout: Checkout) -> None:
    venv = checkout.folder / ".venv"
    (venv / "lib/python3.11/site-packages/pip-23.0.dist-info").mkdir(parents=True)
    (venv / "lib/python3.11/site-packages/pip-23.0.dist-info/RECORD").write_text(".,,\n")
    (venv / "bin").mkdir()
    (venv / "bin/python").write_text(f"#!/bin/sh\necho {venv}\necho 3.11\n")
    (venv / "bin/python").chmod(0o755)
    assert "✔ installed in " in checkout.finish()
    assert list(venv.glob("lib/python*/site-packages")) == [checkout.folder / SITE]
