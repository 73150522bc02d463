"""Asynchronous tests, with httpx.AsyncClient. They can use the database and DSS directly."""

from collections.abc import AsyncIterator
from uuid import UUID

import pytest
from httpx import ASGITransport, AsyncClient
from sqlalchemy import delete, update

from app.database import Report, Sale, sessions
from app.main import app, lifespan
from app.schemas import ReportChanges
from app.tasks import build_report, fenced_transaction, regions, start_build, worker
from dss.guards import StaleToken
from dss.testing import run_until_empty

pytestmark = pytest.mark.anyio


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture(autouse=True)
async def http() -> AsyncIterator[AsyncClient]:
    client = AsyncClient(transport=ASGITransport(app), base_url="http://test")
    async with lifespan(app), client:  # ASGITransport does not run the lifespan.
        yield client


async def built_report(http: AsyncClient, *, nightly: bool = False) -> UUID:
    settings = {"title": "Revenue", "year": 2025, "region": "east", "nightly": nightly}
    response = await http.post("/reports", json=settings)
    await run_until_empty(worker)
    return UUID(response.json()["id"])


async def test_rollback_discards_the_task(http: AsyncClient) -> None:
    report_id = await built_report(http)
    async with sessions() as session:
        report = await session.get_one(Report, report_id)
        await start_build(session, report, ReportChanges(title="Discarded"))
        task_id = report.task_id
        await session.rollback()

    await run_until_empty(worker)

    assert (await build_report.status(task_id)).state == "unknown"
    assert (await http.get(f"/reports/{report_id}")).json()["title"] == "Revenue"


async def test_schedule_refreshes_only_the_nightly_reports(http: AsyncClient) -> None:
    report_ids = [await built_report(http, nightly=nightly) for nightly in (True, True, False)]
    async with sessions.begin() as session:
        await session.execute(update(Sale).values(cents=1))

    await run_until_empty(worker, schedules=["refresh_reports"])

    files = [(await http.get(f"/reports/{report_id}/csv")).text for report_id in report_ids]
    assert [file.splitlines()[1] for file in files] == ["1,31", "1,31", "1,3100"]


async def test_former_lock_holder_is_fenced_off() -> None:
    lock = worker.connected().lock
    async with lock("reports/1") as former:
        pass
    async with lock("reports/1") as current, fenced_transaction(current):
        pass

    with pytest.raises(StaleToken):
        async with fenced_transaction(former):
            pass


async def test_regions_are_cached(http: AsyncClient) -> None:
    before = await regions()
    async with sessions.begin() as session:
        await session.execute(delete(Sale).filter_by(region="west"))
    assert await regions() == before

    await regions.forget()

    assert [region["name"] for region in (await http.get("/regions")).json()] == ["east", "north"]
