"""A copy of examples/reports passes its own tests, and works with uvicorn and `dss worker`."""

import json
import signal

import httpx
import pytest

from dss.client import sync
from helpers.manual.reports_site import TIMEOUT_S, reports_site

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_reports__passes_its_own_tests(tmp_path):
    with reports_site(tmp_path) as site:
        site.env["TEST_DATABASE_URL"] = site.env.pop("DATABASE_URL")
        del site.env["DSS_ENDPOINTS"]
        site.run("pytest", "-W", "error")


def test_build_outlives_its_web_process_and_its_first_worker(cluster, tmp_path):
    with (
        reports_site(tmp_path, cluster.endpoints()) as site,
        httpx.Client(base_url=site.url, timeout=TIMEOUT_S, trust_env=False) as http,
    ):
        site.run("alembic", "upgrade", "head")
        site.run("alembic", "check")
        web = site.start_web()
        created = http.post("/reports", json={"title": "Revenue", "year": 2025})
        web.kill()
        assert created.status_code == 202
        report_id = created.json()["id"]
        web.wait(TIMEOUT_S)
        web = site.start_web()

        with http.stream("GET", f"/reports/{report_id}/events") as stream:
            lines = (line for line in stream.iter_lines() if line.startswith("data: "))
            events = (json.loads(line.removeprefix("data: ")) for line in lines)
            assert next(events)["state"] == "waiting"
            with site.saves_blocked():
                worker = site.start_worker("--grace=0")
                assert next(event for event in events if event["percent"] == 100) == {
                    "state": "running", "final": False, "percent": 100, "problem": None,
                }  # fmt: skip
                worker.terminate()
                assert worker.wait(TIMEOUT_S) == 0
            site.start_worker()
            assert list(events)[-1]["state"] == "succeeded"

        assert http.get(f"/reports/{report_id}/csv").text.splitlines()[12] == "12,3100,6200,9300"
        with sync.connect(cluster.endpoints()) as client:
            [build] = client.queue("sales-reports").history(key=report_id)
        assert build.attempts == 1
        web.send_signal(signal.SIGINT)
        assert web.wait(TIMEOUT_S) == 0
