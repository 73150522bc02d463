"""Synchronous tests, with FastAPI's TestClient."""

from collections.abc import Iterator

import pytest
from fastapi.testclient import TestClient
from sqlalchemy.orm import SessionTransaction

from app.main import app
from app.schemas import Build
from app.tasks import worker
from dss.client import Reject
from dss.testing import run_until_empty


@pytest.fixture
def http() -> Iterator[TestClient]:
    with TestClient(app) as client:  # Only a `with` block runs the lifespan.
        yield client


def create_report(http: TestClient, **settings: object) -> str:
    response = http.post("/reports", json={"title": "Revenue", "year": 2025, **settings})
    assert response.status_code == 202
    return f"/reports/{response.json()['id']}"


def last_event(http: TestClient, report: str) -> Build:
    events = http.get(f"{report}/events").text.strip().splitlines()
    return Build.model_validate_json(events[-1].removeprefix("data: "))


def test_new_report_is_built(http: TestClient) -> None:
    report = create_report(http)
    assert http.get(f"{report}/csv").status_code == 404

    run_until_empty(worker)

    lines = http.get(f"{report}/csv").text.splitlines()
    assert lines[:2] == ["month,east,north,west", "1,3100,6200,9300"]
    assert last_event(http, report) == Build(
        state="succeeded", final=True, percent=100, problem=None
    )


def test_patches_change_only_their_own_fields_in_order(http: TestClient) -> None:
    report = create_report(http, region="north", nightly=True)
    http.patch(report, json={"title": "Draft", "region": None})
    http.patch(report, json={"title": "Final"})
    assert http.patch(report, json={"title": None}).status_code == 422

    run_until_empty(worker)

    saved = http.get(report).json()
    assert (saved["title"], saved["region"], saved["nightly"]) == ("Final", None, True)
    assert http.get(f"{report}/csv").text.startswith("month,east,north,west")


def test_sale_without_a_price_fails_the_build(http: TestClient) -> None:
    report = create_report(http, year=2024)

    with pytest.raises(Reject):
        run_until_empty(worker)

    build = last_event(http, report)
    assert (build.state, build.problem) == ("failed", "a sale in west has no price in 2024-07")


def test_cancelled_build_never_runs(http: TestClient) -> None:
    report = create_report(http)
    assert http.post(f"{report}/cancel").json()["state"] == "cancelled"

    run_until_empty(worker)

    assert http.get(f"{report}/csv").status_code == 404


def test_failed_commit_is_not_reported_as_accepted(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*args: object, **kwargs: object) -> None:
        raise ConnectionError("the database is gone")

    monkeypatch.setattr(SessionTransaction, "commit", fail)
    with TestClient(app, raise_server_exceptions=False) as http:
        assert http.post("/reports", json={"title": "Revenue", "year": 2025}).status_code == 500
