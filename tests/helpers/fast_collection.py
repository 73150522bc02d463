"""A pytest plugin that shortens the collection, which every xdist worker repeats.

conftest.py imports this module before pytest can rewrite it: PYTEST_DONT_REWRITE.
"""

import compileall
import re
import sys
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from _pytest.assertion import rewrite

IMPORTED_FOLDERS = ("nodes", "operator", "simulation", "tests/helpers")
"""The folders of which the collection imports most modules."""
_MODULE_MARKS = re.compile(r"^pytestmark = (\[[^]]*|.*)", re.MULTILINE)


def excluded_markers(expression: str) -> set[str]:
    """Return the markers that `-m` excludes whatever other markers a test has.

    Only terms of the forms `not a` and `not (a or b)` in a conjunction are recognized.
    """
    terms = expression.split(" and ")
    if not all(re.fullmatch(r"(not )?(\w+|\(\w+( or \w+)*\))", term) for term in terms):
        return set()
    negated = " ".join(term for term in terms if term.startswith("not "))
    return set(re.findall(r"\w+", negated)) - {"not", "or"}


def module_markers(source: str) -> set[str]:
    """Return the markers without arguments in the `pytestmark` of a module's source."""
    assignment = _MODULE_MARKS.search(source)
    if assignment is None:
        return set()
    return set(re.findall(r"pytest\.mark\.(\w+)(?=,|$)", assignment[1]))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--ignore-deselected",
        action="store_true",
        help="do not import a module whose `pytestmark` has a marker that -m excludes",
    )


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    if config.getoption("ignore_deselected") and collection_path.match("test_*.py"):
        excluded = excluded_markers(config.getoption("markexpr"))
        if excluded & module_markers(collection_path.read_text()):
            return True
    return None


def _share_to_compile(paths: list[Path], config: pytest.Config) -> list[Path]:
    """Return the modules that this xdist worker compiles for all workers.

    The workers import the same modules at the same time, so in a fresh checkout each of them would
    otherwise compile every module.
    """
    worker = getattr(config, "workerinput", None)
    if worker is None or sys.dont_write_bytecode:
        return []
    index = int(worker["workerid"].removeprefix("gw"))
    return paths[index :: worker["workercount"]]


def pytest_sessionstart(session: pytest.Session) -> None:
    root = session.config.rootpath
    modules = sorted(path for name in IMPORTED_FOLDERS for path in (root / name).rglob("*.py"))
    for path in _share_to_compile(modules, session.config):
        compileall.compile_file(path, quiet=2)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, Any, Any]:
    """Rewrite the assertions of a share of a folder's test modules, before importing them all."""
    report = yield
    if isinstance(collector, pytest.Directory):
        modules = [node.path for node in report.result if isinstance(node, pytest.Module)]
        for path in _share_to_compile(modules, collector.config):
            # Another version of pytest may lack these private functions. Each worker then
            # compiles all modules itself.
            with suppress(AttributeError, TypeError):
                _cache_bytecode(path, collector.config)
    return report


def _cache_bytecode(path: Path, config: pytest.Config) -> None:
    """Write the bytecode file that pytest's import hook reads, for which there is no public API."""
    cached = rewrite.get_cache_dir(path) / (path.stem + rewrite.PYC_TAIL)
    if cached.exists() or not rewrite.try_makedirs(cached.parent):
        return
    try:
        source_version, code = rewrite._rewrite_test(path, config)
    except SyntaxError:
        return  # The import reports it as an error of the module.
    rewrite._write_pyc(config.stash[rewrite.assertstate_key], code, source_version, cached)
