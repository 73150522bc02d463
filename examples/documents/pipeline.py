"""Splits a document, reads its pages in parallel, waits for an approval, and publishes it."""

import os
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from dss.client import Rate, RunCancelled, TaskFailed, sync
from examples.documents import files
from examples.documents.files import Document

APPROVAL_TIME = timedelta(days=2)
COOLING_OFF_S = float(os.environ.get("COOLING_OFF_S", "3600"))

# All workers together read 20 pages per second, and the tenants share that rate equally.
worker = sync.Worker(
    sync.connect(), queue="documents", queue_settings={"pages": {"rate": Rate(20), "fair": True}}
)


@dataclass(frozen=True)
class Approval:
    by: str


@worker.task("read_page", queue="pages")
def read_page(document: Document, page: int) -> str:
    return files.recognize(document, page)


@worker.workflow("ingest", result_ttl=timedelta(days=7))
def ingest(run: sync.Run, document: Document) -> Path:
    try:
        pages = run.step("split", files.split, document)
        texts = run.gather("pages", [read_page.prepare(document, page) for page in pages])
        run.step("draft", files.write_draft, document, texts)
        approval = run.signal("approval", type=Approval, timeout=APPROVAL_TIME)
        run.sleep("cooling off", COOLING_OFF_S)
        return run.step("combine", files.combine, document, texts, approval.by)
    except (TaskFailed, TimeoutError) as failure:
        run.step("clean up", files.clean_up, document, str(failure))
        raise
    except RunCancelled:
        run.step("withdraw", files.clean_up, document, "cancelled")
        raise


def submit(document: Document) -> str:
    """Start a run, and return its id. Its pages inherit the tenant as their key."""
    return ingest.with_options(key=document.tenant).send(document)


def subscribe(document: Document, cron: str, timezone: str = "UTC") -> None:
    """Create or replace the tenant's schedule, which ingests the document's latest version."""
    call = ingest.with_options(key=document.tenant).prepare(document)
    worker.schedules.set(f"ingest/{document.tenant}", call, cron, timezone=timezone)
