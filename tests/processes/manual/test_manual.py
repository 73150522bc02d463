"""Run the examples of README.md and docs/, one page at a time.

Each page gets one shell, one directory that looks like a checkout, and one Python namespace.
All pages use the shared test cluster. tests/helpers/manual/examples.py explains how an
example declares that it cannot run here.
"""

import ast
import asyncio
import importlib.util
import re
import socket
import subprocess
import sys
import types
from contextlib import ExitStack
from itertools import dropwhile
from pathlib import Path
from typing import Any

import pytest

from dss.client import sync
from helpers.manual.examples import GUIDES, PAGES, ROOT, RUN, TUTORIAL, Example, examples
from helpers.manual.shell import (
    PATH,
    TIMEOUT_S,
    Shell,
    assert_printed,
    rewrite_ports,
    run_shell,
    save,
)
from helpers.marks import SLOW_SMOKE
from helpers.processes.dss_up import Cluster, alive, environment, request
from helpers.waiting import wait_until

SETUP = ("installation", "docker", "kubernetes")
"""The requirements of the commands that start a cluster, which may precede a first example."""


def checkout_shell(cluster: Cluster, folder: Path) -> Shell:
    """Make `folder` look like a checkout, and start a shell there that uses `cluster`."""
    for each in ROOT.iterdir():
        if each.name not in (".git", ".venv", ".dss", ".dss-restored", ".env", "backups"):
            (folder / each.name).symlink_to(each)
    (folder / ".venv").symlink_to(sys.prefix)
    env = {"DSS_ENDPOINTS": cluster.endpoints(), "PATH": PATH, "PYTHONUNBUFFERED": "1"}
    env["PYTEST_ADDOPTS"] = "-p anyio"  # A reader has this plugin, which pyproject.toml turns off.
    return Shell(folder, cluster.base_port, environment() | env)


def compile_example(example: Example, base_port: int) -> types.CodeType:
    """Compile an example so that tracebacks show the page's line numbers."""
    text = "\n" * example.line + rewrite_ports(example.text, base_port)
    return compile(text, str(example.page), "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)


def cannot_run(example: Example) -> bool:
    """Return True if a requirement is unmet. A Python example runs if its package is installed."""
    if not example.needs:
        return False
    return example.language != "python" or importlib.util.find_spec(example.needs) is None


def run_page(page: Path, cluster: Cluster, folder: Path) -> None:
    shell = checkout_shell(cluster, folder)
    names: dict[str, Any] = {}
    try:
        for example in examples(page):
            if example.language == "python":
                code = compile_example(example, cluster.base_port)
            if example.file:
                save(example, folder)
            elif cannot_run(example):
                continue
            elif example.language == "python":
                if coroutine := eval(code, names):  # an example with a top-level `await`
                    asyncio.run(asyncio.wait_for(coroutine, TIMEOUT_S))
            elif example.language in RUN:
                run_shell(shell, example)
    finally:
        shell.close()


RUNNABLE = [page for page in PAGES if any(each.language in RUN for each in examples(page))]
RUNNABLE.remove(TUTORIAL)  # It starts a cluster of its own; see test_tutorial.py.


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("page", RUNNABLE, ids=lambda page: str(page.relative_to(ROOT)))
def test_page__examples_run_and_print_what_is_shown(
    page: Path, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    # Examples keep a blocking client open until the program exits. Its thread must end here.
    with ExitStack() as clients:
        opened = sync.connect
        monkeypatch.setattr(
            sync, "connect", lambda *args, **named: clients.enter_context(opened(*args, **named))
        )
        run_page(page, cluster, tmp_path)


def run_as_program(example: Example, cluster: Cluster, folder: Path) -> tuple[int, str]:
    """Run an example from a file in a new process, and return its exit code and output."""
    program = folder / (example.file or "pasted")
    program.write_text(rewrite_ports(example.text, cluster.base_port))
    interpreter = {"python": [sys.executable], "sh": ["bash", "-eo", "pipefail"]}[example.language]
    ended = subprocess.run(
        [*interpreter, program], cwd=folder, capture_output=True, text=True, timeout=TIMEOUT_S,
        env=environment() | {"DSS_ENDPOINTS": cluster.endpoints(), "PATH": PATH},
    )  # fmt: skip
    return ended.returncode, ended.stdout + ended.stderr


@pytest.mark.parametrize(
    "page",
    [
        pytest.param(page, id=page.name, marks=() if page == ROOT / "README.md" else SLOW_SMOKE)
        for page in GUIDES
        if examples(page)
    ],
)
def test_first_example_of_a_guide__runs_when_pasted_into_a_file(
    page: Path, cluster: Cluster, tmp_path: Path
) -> None:
    first, *rest = dropwhile(lambda example: example.needs in SETUP, examples(page))
    code, output = run_as_program(first, cluster, tmp_path)
    assert code == 0, f"{first.location} exited with {code}:\n{output}"
    if first.file:  # It may only define tasks or settings, so the page test must use it too.
        used = rest[0]
        assert used.language in ("sh", "console"), used.location
        assert not used.needs, used.location
        assert Path(first.file).stem in used.text, f"{used.location} does not run {first.file}"


@pytest.mark.parametrize("text", ["client.cache", "import asyncio\nawait asyncio.sleep(0)"])
def test_example_that_is_only_a_fragment__fails_as_a_program(
    text: str, cluster: Cluster, tmp_path: Path
) -> None:
    code, output = run_as_program(Example(ROOT, 1, "python", "", "", text), cluster, tmp_path)
    assert code == 1
    assert re.search("NameError|SyntaxError", output)


def test_shell_with_a_background_job__close_ends_the_job(cluster: Cluster, tmp_path: Path) -> None:
    shell = checkout_shell(cluster, tmp_path)
    _, job = shell.run("sleep 600 >/dev/null 2>&1 & echo $!")
    shell.close()
    wait_until("the job has ended", lambda: not alive(int(job)), TIMEOUT_S)


def test_http_page__lists_every_route(cluster: Cluster) -> None:
    routes = {
        (method.upper(), path)
        for name in ("lock-1", "queue-1", "cache-1")
        for path, item in request("GET", f"{cluster.url(name)}/openapi.json").body["paths"].items()
        for method in item
        if method in ("get", "head", "put", "post", "patch", "delete")
    }
    listed: set[tuple[str, str]] = set()
    for row in re.findall(
        r"^\| (`.*?) \|", (ROOT / "docs/reference/routes.md").read_text(), re.MULTILINE
    ):
        methods: list[str] = []
        for method, path in re.findall(r"`([A-Z]+)(?: (/[^`]*))?`", row):
            methods.append(method)
            if path:
                listed |= {(each, path) for each in methods}
                methods = []
    assert listed == routes


def test_assert_printed__compares_words_and_ignores_numbers() -> None:
    assert_printed("token 1\n…\nvm:2  151 ms", f"token 831\nx\ny\n{socket.gethostname()}:7 2 s", "")
    with pytest.raises(AssertionError, match="but the output was"):
        assert_printed("token 1", "session 1", "")
