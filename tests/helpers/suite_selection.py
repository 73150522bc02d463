"""A pytest plugin that splits a suite into shards, and lets CI refuse to skip tests.

docs/internals/testing.md describes `--shard` and TEST_NO_SKIPS.
"""

import os
import re
from collections.abc import Generator, Iterator
from typing import Any

import pytest

COLLECTED = pytest.StashKey[list[pytest.Item]]()
"""All collected tests, including those that the command line deselects."""
NOT_APPLICABLE = "not applicable: "
"""The start of the reason for a skip that no installation can prevent."""


def _parse_shard(text: str) -> slice:
    """Return the slice of a suite's other tests that runs with its smoke tests."""
    if text == "smoke":
        return slice(0)
    match = re.fullmatch(r"(\d+)/(\d+)", text)
    if not match or not 1 <= int(match[1]) <= int(match[2]):
        raise pytest.UsageError(f"--shard must be smoke, or K/N with K from 1 to N, not {text!r}")
    return slice(int(match[1]) - 1, None, int(match[2]))


def _without_smoke(items: list[pytest.Item]) -> Iterator[pytest.Item]:
    seen = set()
    for item in items:
        mark, function = item.get_closest_marker("smoke"), (item.path, item.originalname)
        if mark is None or (mark.kwargs.get("first_only") and function in seen):
            yield item
        seen.add(function)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--shard",
        metavar="K/N",
        help="run the smoke tests and part K of N of the others; `smoke` runs no others",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Report an invalid shard before the xdist workers start."""
    if shard := config.getoption("shard"):
        _parse_shard(shard)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems(
    config: pytest.Config, items: list[pytest.Item]
) -> Generator[None, Any]:
    """Assign the tests to shards round-robin, so that each shard gets a part of each slow file."""
    config.stash[COLLECTED] = list(items)
    yield
    if shard := config.getoption("shard"):
        others = list(_without_smoke(items))
        omitted = set(others) - set(others[_parse_shard(shard)])
        config.hook.pytest_deselected(items=list(omitted))
        items[:] = [item for item in items if item not in omitted]


def _refuse_skip(report: Any) -> Any:
    if report.skipped and os.environ.get("TEST_NO_SKIPS") and not hasattr(report, "wasxfail"):
        reason = report.longrepr[2].removeprefix("Skipped: ")
        if not reason.startswith(NOT_APPLICABLE):
            report.outcome = "failed"
            report.longrepr = f"TEST_NO_SKIPS is set, but this test cannot run: {reason}"
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport() -> Generator[None, Any, Any]:
    return _refuse_skip((yield))


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, Any, Any]:
    return _refuse_skip((yield))
