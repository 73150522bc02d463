"""The web console shows the timeline of a workflow's run, and links it with its children."""

import pytest
from console_page import HTML, expect, running

from dss.client.sync import Reject, TaskFailed, Worker

pytestmark = pytest.mark.ui


def test_run__shows_its_steps_links_to_its_children_and_cleans_up(console, client, tmp_path):
    worker = Worker(client, queue="documents")

    def refuse():
        raise Reject(HTML)

    @worker.task("ocr")
    def ocr(page):
        if page == 3:
            raise Reject("the page is blank")

    @worker.workflow("ingest")
    def ingest(run, document):
        try:
            run.step("split", int)
            with pytest.raises(TaskFailed):
                run.step(HTML, refuse)
            run.gather("pages", [ocr.prepare(page) for page in range(22)], return_exceptions=True)
            run.signal("approval", timeout=86_400)
        finally:
            run.signal("cleanup")

    run_id = ingest.send(42)
    with running(worker):
        page = console.open("queues/documents?tab=messages")
        console.button(run_id).click()
        steps = page.get_by_role("list", name="Steps").locator("> li")
        expect(steps).to_contain_text(["split step", HTML, "21 succeeded, 1 failed", "until"])
        expect(steps.nth(1)).to_contain_text("Failed")
        expect(console.row("ingest")).to_contain_text("waits for children, a signal or a timer")
        expect(console.button("Run now")).to_have_count(0)
        steps.get_by_text("Children:").click()
        expect(steps.nth(2)).to_contain_text("and 2 more")
        console.check_widths(tmp_path / "timeline")

        steps.get_by_role("link").first.click()
        expect(page.locator(".detail")).to_contain_text("the page is blank")
        console.check_widths(tmp_path / "child")
        page.get_by_role("link", name=run_id).click()
        expect(steps).to_have_count(4)

        console.confirm("Cancel task")
        expect(console.row("ingest")).to_contain_text("It was cancelled, and is cleaning up")
        expect(steps.last).to_contain_text("cleanup signal")
        expect(console.button("Run now")).to_have_count(0)
        console.check_widths(tmp_path / "cleanup")
    client.queue("documents").delete()
