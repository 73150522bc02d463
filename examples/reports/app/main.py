"""The web application. Start it with `uvicorn app.main:app`."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated
from uuid import UUID, uuid4

from fastapi import Depends, FastAPI, HTTPException, Request, Response
from fastapi.responses import FileResponse, JSONResponse
from fastapi.sse import EventSourceResponse
from sqlalchemy.ext.asyncio import AsyncSession

from app.database import Report, engine, sessions
from app.schemas import Build, Region, ReportChanges, ReportSettings, SavedReport
from app.tasks import build_report, regions, start_build, worker
from dss.client import Indeterminate, NoQuorum, Overloaded, TaskStatus, Unavailable


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with worker.lifespan():  # With run=True, this process would also run the tasks.
        yield
    await engine.dispose()


app = FastAPI(title="Sales reports", lifespan=lifespan)


async def transaction() -> AsyncIterator[AsyncSession]:
    async with sessions.begin() as session:
        yield session


# With FastAPI's default scope, the commit would follow the response. A client could then get 202
# for a task that is rolled back, and each event stream would hold a database connection.
Transaction = Annotated[AsyncSession, Depends(transaction, scope="function")]


async def find_report(report_id: UUID, session: Transaction) -> Report:
    report = await session.get(Report, report_id)
    if report is None:
        raise HTTPException(404, "There is no such report.")
    return report


FoundReport = Annotated[Report, Depends(find_report)]


@app.exception_handler(Indeterminate)
@app.exception_handler(NoQuorum)
@app.exception_handler(Overloaded)
@app.exception_handler(Unavailable)
async def report_outage(request: Request, error: Exception) -> Response:
    return JSONResponse({"detail": "The service is unavailable. Try again later."}, 503)


@app.get("/", include_in_schema=False)
async def page() -> FileResponse:
    return FileResponse(Path(__file__).with_name("index.html"))


@app.get("/regions")
async def list_regions() -> list[Region]:
    return await regions()


@app.post("/reports", status_code=202)
async def create_report(settings: ReportSettings, session: Transaction) -> SavedReport:
    report = Report(id=uuid4(), **settings.model_dump())
    await start_build(session, report, ReportChanges())
    session.add(report)
    return SavedReport.model_validate(report)


@app.get("/reports/{report_id}")
async def read_report(report: FoundReport) -> SavedReport:
    return SavedReport.model_validate(report)


@app.patch("/reports/{report_id}", status_code=202)
async def change_report(report: FoundReport, changes: ReportChanges, session: Transaction) -> None:
    """Build the report again. The changes take effect when that has succeeded."""
    await start_build(session, report, changes)


@app.get("/reports/{report_id}/csv")
async def download_report(report: FoundReport) -> Response:
    if report.csv is None:
        raise HTTPException(404, "The report has not been built.")
    headers = {"Content-Disposition": 'attachment; filename="report.csv"'}
    return Response(report.csv, media_type="text/csv", headers=headers)


@app.get("/reports/{report_id}/events", response_class=EventSourceResponse)
async def follow_build(report: FoundReport) -> AsyncIterator[Build]:
    async for status in build_report.watch(report.task_id):
        yield public_status(status)


@app.post("/reports/{report_id}/cancel")
async def cancel_build(report: FoundReport) -> Build:
    return public_status(await build_report.cancel(report.task_id, wait=0))


def public_status(status: TaskStatus) -> Build:
    """Leave out tracebacks, host names and unexpected errors, which are not meant for users."""
    return Build(
        state=status.state,
        final=status.is_final,
        percent=100 if status.state == "succeeded" else status.progress or 0,
        problem=status.error if status.error_type == "Reject" else None,
    )
