"""The pipeline's tests, on the real cluster that DSS's pytest plugin starts."""

from pathlib import Path

import pytest

from dss.client import TaskFailed, sync
from dss.testing import run_until_empty
from examples.documents import files
from examples.documents.files import Document
from examples.documents.pipeline import Approval, ingest, submit, subscribe, worker


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("DOCUMENTS", str(tmp_path))


def upload(tenant: str, *pages: str) -> Document:
    document = Document(tenant, "contract")
    document.path().parent.mkdir(exist_ok=True)
    document.path().write_text("\f".join(pages))
    return document


def test_approved_document_is_published_after_cooling_off() -> None:
    document = upload("acme", "one", "two")
    run_id = submit(document)
    run_until_empty(worker)
    assert document.path(".draft").read_text() == "ONE\nTWO"

    ingest.signal(run_id, "approval", Approval(by="finance"))
    run_until_empty(worker)
    assert ingest.status(run_id).steps[-1].name == "cooling off"
    assert not document.path(".published").exists()

    run_until_empty(worker, timers=["cooling off"])
    assert ingest.result(run_id).read_text() == "ONE\nTWO\nApproved by finance\n"
    assert not document.path(".draft").exists()


def test_missed_deadline_withdraws_the_draft() -> None:
    document = upload("acme", "one")
    submit(document)
    with pytest.raises(TimeoutError, match="approval"):
        run_until_empty(worker, timers=["approval"])
    assert "has not arrived in time" in document.path(".notice").read_text()
    assert not document.path(".draft").exists()


def test_cancellation_withdraws_the_draft() -> None:
    document = upload("acme", "one")
    run_id = submit(document)
    run_until_empty(worker)
    ingest.cancel(run_id, wait=0)
    run_until_empty(worker)
    assert ingest.status(run_id).state == "cancelled"
    assert document.path(".notice").read_text() == "cancelled"
    assert not document.path(".draft").exists()


def test_failed_page_leaves_a_notice_and_a_redrive_continues(dss_client: sync.Client) -> None:
    document = upload("acme", "one", "")
    run_id = submit(document)
    run_until_empty(worker, check=False)
    with pytest.raises(TaskFailed, match="page 2 is blank"):
        ingest.result(run_id)
    assert "page 2 is blank" in document.path(".notice").read_text()

    upload("acme", "one", "two")
    dss_client.queue("documents").redrive()
    ingest.signal(run_id, "approval", Approval(by="finance"))
    run_until_empty(worker, timers=["cooling off"])
    assert ingest.result(run_id).read_text() == "ONE\nTWO\nApproved by finance\n"
    assert not document.path(".notice").exists()


def test_pages_share_the_rate_by_tenant(
    dss_client: sync.Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(files, "recognize", lambda *_: f"charged to {worker.message.key}")
    documents = [upload("acme", "one"), upload("globex", "two")]
    for document in documents:
        submit(document)
    run_until_empty(worker)
    drafts = [document.path(".draft").read_text() for document in documents]
    assert drafts == ["charged to acme", "charged to globex"]
    settings = dss_client.queue("pages").settings()
    assert (settings["fair"], settings["rate"]["count"]) == (True, 20)


def test_each_tenant_has_its_own_schedule() -> None:
    acme, globex = upload("acme", "one"), upload("globex", "two")
    subscribe(acme, "0 6 * * *", "Europe/Berlin")
    subscribe(globex, "@weekly")
    run_until_empty(worker, schedules=["ingest/globex"])
    assert globex.path(".draft").read_text() == "TWO"
    assert not acme.path(".draft").exists()
