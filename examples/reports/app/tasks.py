"""The worker and its tasks. Start it with `dss worker app.tasks`."""

import asyncio
import csv
import io
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from uuid import UUID

from sqlalchemy import extract, func, select, update
from sqlalchemy.ext.asyncio import AsyncSession

from app.database import Report, Sale, engine, fences, outbox_rows, sessions
from app.schemas import Region, ReportChanges, ReportSettings
from dss.client import Held, Reject, Worker, cached, report_progress
from dss.guards import SqlGuard
from dss.sqlalchemy import Outbox

QUERY_DELAY_S = float(os.environ.get("QUERY_DELAY_S", "0.5"))
"""Makes the sample data as slow as a large table, so that there is progress to watch."""

worker = Worker(
    queue="sales-reports",
    # Tasks with the same key run in order, and an ended task keeps its status for a day.
    queue_settings={"sales-reports": {"ordered": True, "history": 86_400}},
    concurrency=4,
    requeue_on_shutdown=True,  # A deploy that cuts off a long build costs it no attempt.
)
outbox = Outbox(worker, engine, outbox_rows)
guard = SqlGuard(fences.name)


@worker.on_process_start
async def close_database_at_exit() -> AsyncIterator[None]:
    yield
    await engine.dispose()


@cached("reports/regions", ttl=60)
async def regions() -> list[Region]:
    query = select(Sale.region.label("name"), func.count().label("sales"))
    async with sessions() as session:
        rows = await session.execute(query.group_by(Sale.region).order_by(Sale.region))
    return [Region.model_validate(row) for row in rows]


async def revenue(region: str, year: int, month: int) -> int:
    """Return a month's revenue in cents."""
    await asyncio.sleep(QUERY_DELAY_S)
    query = select(func.sum(Sale.cents), func.count().filter(Sale.cents.is_(None))).where(
        Sale.region == region,
        extract("year", Sale.day) == year,
        extract("month", Sale.day) == month,
    )
    async with sessions() as session:
        cents, unpriced = (await session.execute(query)).one()
    if unpriced:  # A retry would not help, so the task fails at once.
        raise Reject(f"a sale in {region} has no price in {year}-{month:02}")
    return cents or 0


async def render(settings: ReportSettings) -> str:
    """Return the CSV file, which has a row for each month and a column for each region."""
    names = [region.name for region in await regions() if settings.region in (None, region.name)]
    if not names:
        raise Reject(f"there are no sales in {settings.region or 'any region'}")
    file = io.StringIO()
    writer = csv.writer(file)
    writer.writerow(["month", *names])
    for month in range(1, 13):
        async with asyncio.TaskGroup() as group:
            queries = [group.create_task(revenue(name, settings.year, month)) for name in names]
        writer.writerow([month, *(query.result() for query in queries)])
        report_progress(100 * month // 12)
    return file.getvalue()


@asynccontextmanager
async def fenced_transaction(held: Held) -> AsyncIterator[AsyncSession]:
    """Begin a transaction, or raise StaleToken if a later holder of the lock has begun one."""
    async with sessions.begin() as session:
        await guard.check(session, held.name, held.token)
        yield session


@worker.task("build_report", retries=3, timeout=600)
async def build_report(report_id: UUID, changes: ReportChanges) -> None:
    """Save the changes together with the new file, so that a report always matches its file."""
    # The task of a stalled worker is redelivered. If that worker resumes, the lock's fencing token
    # keeps it from overwriting a later build.
    async with worker.connected().lock(f"reports/{report_id}") as held:
        async with fenced_transaction(held) as session:
            saved = ReportSettings.model_validate(await session.get_one(Report, report_id))
        changed = changes.model_dump(exclude_unset=True)
        file = await render(saved.model_copy(update=changed))
        async with fenced_transaction(held) as session:
            await session.execute(
                update(Report).filter_by(id=report_id).values(csv=file, **changed)
            )


async def start_build(session: AsyncSession, report: Report, changes: ReportChanges) -> None:
    """Send the task in the session's transaction. It runs if and only if that commits."""
    in_order = build_report.with_options(key=str(report.id))
    report.task_id = await outbox.send(session, in_order, report.id, changes)


@worker.task("refresh_reports")
async def refresh_reports() -> None:
    """Build each nightly report in a task of its own, so that all workers share the work."""
    async with sessions() as session:
        report_ids = await session.scalars(select(Report.id).where(Report.nightly))
    # This task writes nothing to the database, so it needs no outbox.
    await worker.send_many(
        build_report.with_options(key=str(report_id)).prepare(report_id, ReportChanges())
        for report_id in report_ids
    )


worker.schedule(refresh_reports, "0 3 * * *", timezone="UTC")
