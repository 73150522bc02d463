"""The examples of README.md and docs/, as a reader of each page alone would type them.

A page has one shell, one folder that looks like a checkout, and one Python in which `client` is
connected. Everything goes to the cluster that all tests here share; what cannot run here says so
(tests/helpers/manual.py). What must not live here: what a page may say.
"""

from __future__ import annotations

import ast
import asyncio
import importlib.util
import inspect
import os
import re
import shlex
import socket
import subprocess
import sys
import types
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from cluster_process import Cluster, environment, request
from manual import PAGES, ROOT, RUN, Example, commands, examples

from dss.client import connect, sync

DONE = "-- done --"
LIMIT_S = 60
PORTS = re.compile(r"127\.0\.0\.1:8(\d\d\d)|localhost:8(\d\d\d)")


def moved(text: str, base_port: int) -> str:
    """What a page says of `make up`'s ports, for this cluster."""
    return PORTS.sub(lambda port: f"127.0.0.1:{base_port + int(port[1] or port[2])}", text)


class Shell:
    """One bash for a page. `make` has been called already: the tests run in what it installs."""

    def __init__(self, cluster: Cluster, folder: Path) -> None:
        for each in ROOT.iterdir():
            if each.name not in (".git", ".venv", ".dss", ".dss-restored", ".env", "backups"):
                (folder / each.name).symlink_to(each)
        (folder / ".venv").symlink_to(sys.prefix)
        self.base_port = cluster.base_port
        self.script = folder / ".typed"
        self.process = subprocess.Popen(
            ["bash", "--noprofile", "--norc"], cwd=folder, text=True, bufsize=1,
            stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            env=environment() | {
                "DSS_ENDPOINTS": cluster.endpoints(),
                "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
            },
        )  # fmt: skip
        self._write("set -o pipefail; make() { :; }; export PYTHONUNBUFFERED=1\n")

    def _write(self, text: str) -> None:
        assert self.process.stdin is not None
        self.process.stdin.write(text)

    def run(self, typed: str, *, strict: bool = False) -> tuple[int, str]:
        """Exit code and output of what a reader has pasted. `strict`: the first failure ends it."""
        typed = moved(typed, self.base_port)
        self.script.write_text(f"set -e\n{typed}\nset +e\n" if strict else typed)
        self._write(f". {shlex.quote(str(self.script))} </dev/null; echo; echo '{DONE}' $?\n")
        lines: list[str] = []
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if line.startswith(DONE):
                return int(line.removeprefix(DONE)), "".join(lines).strip("\n")
            lines.append(line)
        return self.process.wait(), "".join(lines)

    def close(self) -> None:
        self.process.kill()
        self.process.communicate()


def outline(text: str) -> str:
    """Without what differs from run to run: numbers, ids, units, widths, the machine's name."""
    text = text.replace(socket.gethostname(), "vm")
    text = re.sub(r"\b[0-9a-f]{8,}\b", "1", text)
    text = re.sub(r"\d+(?:[.,]\d+)*(?: (?:ms|s)\b)?", "1", text)
    return re.sub(r"[ \t]+", " ", re.sub(r"[ \t]+$", "", text, flags=re.MULTILINE)).strip()


def assert_printed(shown: str, got: str, place: str) -> None:
    """`…` stands for anything."""
    parts = [re.escape(part.strip(" ")) for part in outline(shown).split("…")]
    found = re.fullmatch(r"[ ]?.*[ ]?".join(parts), outline(got), re.DOTALL)
    assert found, f"{place} shows\n{shown}\nand this came:\n{got}"


def type_in(shell: Shell, example: Example) -> None:
    if example.language == "sh":
        code, got = shell.run(example.text, strict=True)
        assert code == 0, f"{example.place} ends with {code}:\n{got}"
        return
    for command in commands(example):
        _, got = shell.run(command.text)
        assert_printed(command.shown, got, f"{example.place}: {command.text}")


async def run_python(example: Example, names: dict[str, Any], base_port: int) -> None:
    flags = ast.PyCF_ALLOW_TOP_LEVEL_AWAIT
    text = "\n" * example.line + moved(example.text, base_port)
    code = compile(text, str(example.page), "exec", flags=flags)
    result = types.FunctionType(code, names)()
    if inspect.iscoroutine(result):
        await asyncio.wait_for(result, LIMIT_S)


def is_missing(example: Example) -> bool:
    """Whether it cannot run here. What a package can bring runs where that is installed."""
    if not example.needs:
        return False
    return example.language != "python" or importlib.util.find_spec(example.needs) is None


async def follow(page: Path, cluster: Cluster, folder: Path) -> None:
    shell = Shell(cluster, folder)
    try:
        async with connect(cluster.endpoints()) as client:
            names: dict[str, Any] = {"client": client}
            for example in examples(page):
                if example.language == "python" and (example.file or is_missing(example)):
                    compile(example.text, example.place, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
                if example.file:
                    (folder / example.file).write_text(example.text)
                elif is_missing(example):
                    continue
                elif example.language == "python":
                    await run_python(example, names, cluster.base_port)
                    names["client"] = client  # an example may have made and closed its own
                elif example.language in RUN:
                    await asyncio.wait_for(asyncio.to_thread(type_in, shell, example), LIMIT_S)
    finally:
        shell.close()


FOLLOWED = [page for page in PAGES if any(each.language in RUN for each in examples(page))]


@pytest.mark.parametrize("page", FOLLOWED, ids=lambda page: str(page.relative_to(ROOT)))
def test_page__its_examples_do_what_they_say(
    page: Path, cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.chdir(tmp_path)
    # Examples keep a blocking client open until the program exits. Its thread must end here.
    with ExitStack() as clients:
        opened = sync.connect
        monkeypatch.setattr(
            sync, "connect", lambda *args, **named: clients.enter_context(opened(*args, **named))
        )
        asyncio.run(follow(page, cluster, tmp_path))


def test_http_page__has_every_route(cluster: Cluster) -> None:
    routes = {
        (method.upper(), path)
        for name in ("lock-1", "queue-1", "cache-1")
        for path, item in request("GET", f"{cluster.url(name)}/openapi.json").body["paths"].items()
        for method in item
        if method in ("get", "head", "put", "post", "patch", "delete")
    }
    listed: set[tuple[str, str]] = set()
    for row in re.findall(
        r"^\| (`.*?) \|", (ROOT / "docs/reference/http.md").read_text(), re.MULTILINE
    ):
        methods: list[str] = []
        for method, path in re.findall(r"`([A-Z]+)(?: (/[^`]*))?`", row):
            methods.append(method)
            if path:
                listed |= {(each, path) for each in methods}
                methods = []
    unlisted_by_nodes = {("GET", path) for path in ("/docs", "/metrics", "/openapi.json")}
    assert listed - unlisted_by_nodes == routes


def test_printed__tells_other_words_but_not_other_numbers() -> None:
    assert_printed("token 1\n…\nvm:2  151 ms", f"token 831\nx\ny\n{socket.gethostname()}:7 2 s", "")
    with pytest.raises(AssertionError, match="and this came"):
        assert_printed("token 1", "session 1", "")
