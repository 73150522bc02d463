"""mypy and pyright accept a correct program that uses the SDK, and find planted mistakes."""

import inspect
import json
import re
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import dss
from dss.client import Cache, Queue, Worker, connect, keywords
from dss.client.worker.options import WorkerOptions
from dss.server.core.queues.commands import QueueSettings
from helpers.processes.npm import needs_npm, npm_install

PYRIGHT = "pyright@1.1.414"
PROGRAMS = Path(__file__).with_name("typed_programs")
SOURCES = Path(dss.__file__).parents[1]


def output_of(directory: Path, *command: str | Path) -> str:
    done = subprocess.run(command, cwd=directory, capture_output=True, text=True, timeout=300)
    return done.stdout + done.stderr


def mypy(directory: Path) -> str:
    settings = f"[mypy]\nstrict = true\nfollow_imports = silent\nmypy_path = {SOURCES}\n"
    (directory / "mypy.ini").write_text(settings)
    return output_of(directory, sys.executable, "-m", "mypy", "correct.py", "mistakes.py")


def pyright(directory: Path) -> str:
    settings = {"include": ["*.py"], "extraPaths": [str(SOURCES)]}
    (directory / "pyrightconfig.json").write_text(json.dumps(settings))
    command = npm_install(directory, PYRIGHT) / "pyright"
    return output_of(directory, command, "--pythonpath", sys.executable)


@pytest.mark.slow
@pytest.mark.parametrize("checker", [mypy, pytest.param(pyright, marks=needs_npm)])
def test_type_checker__reports_exactly_the_planted_mistakes(
    checker: Callable[[Path], str], tmp_path: Path
) -> None:
    shutil.copytree(PROGRAMS, tmp_path, dirs_exist_ok=True)
    lines = enumerate((PROGRAMS / "mistakes.py").read_text().splitlines(), 1)
    planted = {f"mistakes.py:{number}" for number, line in lines if "# wrong" in line}
    output = checker(tmp_path)
    assert set(re.findall(r"(\w+\.py:\d+)\S* (?:- )?error", output)) == planted, output


def options_of(function: Callable[..., Any]) -> set[str]:
    parameters = inspect.signature(function).parameters.values()
    return {each.name for each in parameters if each.kind is each.KEYWORD_ONLY}


def test_keywords__name_every_option_that_exists() -> None:
    send = options_of(Queue.send) | keywords.WireSendKeywords.__optional_keys__
    settings = {*QueueSettings.__struct_fields__} - {"managed"}
    in_seconds = {name.removesuffix("_ms") for name in settings}
    assert keywords.ConnectKeywords.__optional_keys__ == options_of(connect)
    assert keywords.TaskSendKeywords.__optional_keys__ == send | {"queue"}
    assert keywords.QueueKeywords.__optional_keys__ == settings | in_seconds
    assert keywords.WorkerKeywords.__optional_keys__ == {*WorkerOptions._fields}
    assert keywords.LoadKeywords.__optional_keys__ == options_of(Cache.get_or_load) - {"type"}
    assert keywords.TaskKeywords.__optional_keys__ == options_of(Worker.task) - {"convert"}
