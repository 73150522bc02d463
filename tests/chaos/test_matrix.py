"""The failure matrix (`make chaos`). docs/internals/testing.md says how to select and add cells."""

import dataclasses
import json
from collections import Counter

import pytest
from chaos_matrix import CELLS, SMOKE
from chaos_page import RESULTS, describe_machine, figures, table_of
from chaos_runner import Runner

pytestmark = pytest.mark.chaos

NAMES = [pytest.param(name, marks=[pytest.mark.smoke] * (name in SMOKE)) for name in CELLS]


@pytest.fixture(scope="module")
def runner():
    runner = Runner()
    yield runner
    runner.close()


@pytest.fixture(scope="module")
def publish():
    """Return a function that prints a cell's result, and adds it to the file of this run."""
    totals = Counter(map(table_of, CELLS))
    results = {"machine": describe_machine(), "cells_total": totals, "cells": {}}
    RESULTS.parent.mkdir(parents=True, exist_ok=True)
    RESULTS.unlink(missing_ok=True)

    def add(name, verdict):
        cell = CELLS[name]
        titles = {"fault": cell.fault.title, "target": f"{cell.service} {cell.position}".strip()}
        row = results["cells"][name] = titles | dataclasses.asdict(verdict)
        RESULTS.write_text(json.dumps(results, indent=1))
        shown = ", ".join(f"{title.lower()} {text}" for title, text in figures(row).items())
        print(f"\n{name}: {shown} ", end="", flush=True)

    return add


@pytest.mark.parametrize("name", NAMES)
def test_cell__stays_within_its_limits(runner, publish, name):
    logs = RESULTS.parent / name
    verdict = runner.run_cell(CELLS[name], logs)
    publish(name, verdict)
    if verdict.failures:
        pytest.fail("\n".join([*verdict.failures, f"The logs are in {logs}"]), pytrace=False)
