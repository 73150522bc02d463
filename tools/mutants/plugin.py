"""The pytest plugin that selects the tests in a sandbox, and records each one in a journal."""

import importlib
import json
import re
from collections.abc import Generator
from pathlib import Path
from typing import Any, Final

import pytest

FOLDER: Final = Path(__file__).parents[3]
"""The sandbox's folder, which contains the copy of the working tree."""
UNIT_SMOKE_MAX_S: Final = 5.0
"""The duration up to which a slow smoke test that starts no nodes counts as a unit test."""
_reports: list[pytest.TestReport] = []


def _is_slow(item: pytest.Item, duration_s: float) -> bool:
    markers = {mark.name for mark in item.iter_markers()}
    is_brief_smoke = "smoke" in markers and duration_s <= UNIT_SMOKE_MAX_S
    return "processes" in markers or ("slow" in markers and not is_brief_smoke)


def _record(**fields: object) -> None:
    with (FOLDER / "journal").open("a") as journal:
        journal.write(json.dumps(fields) + "\n")


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None, Any]:
    yield
    if selected := json.loads((FOLDER / "selected").read_text()):
        by_id = {item.nodeid: item for item in items}
        items[:] = [by_id[test] for test in selected if test in by_id]


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    _reports.append(report)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, Any, Any]:
    _reports.clear()
    _record(id=item.nodeid, outcome="running")
    result = yield
    reached = importlib.import_module("mutant_probes")._reached
    outcomes = {report.outcome for report in _reports}
    duration_s = sum(report.duration for report in _reports)
    _record(
        id=item.nodeid,
        outcome=next(each for each in ("failed", "skipped", "passed") if each in outcomes),
        duration_s=duration_s,
        is_slow=_is_slow(item, duration_s),
        reached=[match.start() for match in re.finditer(b"\x01", reached[:])],
    )
    reached[:] = bytes(len(reached))
    return result
