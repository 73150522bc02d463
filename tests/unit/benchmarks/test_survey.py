"""The survey runs against real servers, and reports no time for a job with a wrong result."""

import json
import shutil
import subprocess
import sys
from unittest.mock import MagicMock

import pytest

if sys.platform != "linux":
    pytest.skip("the benchmarks need Linux", allow_module_level=True)

from benchmarks.revisions import ROOT
from benchmarks.survey.__main__ import ROWS
from benchmarks.survey.rows import Job, Row
from benchmarks.survey.timing import Timer


def test_rows__have_unique_names_and_named_baselines():
    assert len({row.name for row in ROWS}) == len(ROWS)
    assert [row.name for row in ROWS if not row.baseline.title] == []


def test_timer__refuses_a_job_that_misses_items():
    async def complete(trial):
        return trial.size

    async def first_only(trial):
        return 1

    timer = Timer(MagicMock(asyncio=[MagicMock()] * 3, blocking=[MagicMock()] * 3), 1, 0)
    with pytest.raises(RuntimeError, match="counted 1 instead of 100"):
        timer.measure(Row("blocking", "", 1, Job("", first_only), Job("", complete)))


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.skipif(not shutil.which("redis-server"), reason="needs redis-server")
def test_survey__reports_the_selected_rows_worst_first(tmp_path):
    output = tmp_path / "survey.json"
    options = ["--only=cache get_many,queue peek", "--rounds=1", f"--output={output}"]
    subprocess.run([sys.executable, "-m", "benchmarks.survey", *options], cwd=ROOT, check=True)
    rows = json.loads(output.read_text())["rows"]
    interfaces = {name.partition(":")[0] for name in rows}
    assert interfaces == {"asyncio", "blocking", "http", "console", "cli", "django", "flask"}
    ratios = [max(figure["ratio"] for figure in row["figures"]) for row in rows.values()]
    assert ratios == sorted(ratios, reverse=True)
