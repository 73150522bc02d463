"""The web console shows workers and their tasks, and controls single tasks and keys."""

import asyncio
import os
import threading

import pytest
from console_page import HTML, SCOPED_TOKEN, TOKENS, expect

from dss.client import Worker, connect
from helpers.waiting import wait_until

pytestmark = pytest.mark.ui


@pytest.fixture
def reports(cluster, client):
    """The queue `reports` of a worker that also serves `team/mail`."""
    worker, ended = (
        Worker(queues=["reports", "team/mail"], concurrency=4, grace=0),
        threading.Event(),
    )
    worker.task(HTML)(asyncio.sleep)
    worker.task("render")(lambda: ended.wait())
    worker.task("parse", retries=0)(lambda text: int(text))

    async def work():
        async with connect(cluster.endpoints(), token=TOKENS["client"], name=HTML) as worker.client:
            await worker.run(signals=False)

    thread = threading.Thread(target=lambda: asyncio.run(work()))
    client.queue("reports").create()
    thread.start()
    yield client.queue("reports")
    ended.set()
    worker.stop()
    thread.join()
    for name in worker.queues:
        client.queue(name).delete()


def test_tasks__are_explained_cancelled_and_run_now(console, reports, tmp_path):
    for name, *args in ((HTML, 3_600), ("render",), ("parse", HTML), ("refund",)):
        reports.send({"task": name, "args": args})
    reports.send({"task": "parse", "args": ["17"]}, delay=7_000)
    page, messages = console.open("queues/reports?tab=messages"), console.card("Messages")
    for text in ("Running", f":{os.getpid()}", "unknown task 'refund'"):
        expect(messages).to_contain_text(text)
    console.check_widths(tmp_path / "messages")
    console.button("Run now", messages.get_by_role("row").filter(has_text="in 1 h")).click()

    console.open("workers", None)
    for text in (HTML, "team/mail", "2 of 4"):
        expect(console.card("Workers")).to_contain_text(text)
    for text in ("Succeeded", "ValueError: invalid literal"):
        expect(console.card("Recent attempts")).to_contain_text(text)
    expect(console.card("Running tasks")).to_contain_text("[3600]")
    expect(console.card("Recent attempts")).to_contain_text('parse ["<img src=x')
    console.check_widths(tmp_path / "workers")

    console.open("queues/reports?tab=workers", None)
    expect(page.get_by_role("heading", level=1)).to_have_text("reports")
    dialog = console.submit("Cancel task", console.row("render"))
    expect(dialog.get_by_role("heading")).to_have_text("Marked as cancelled, but not stopped yet")
    expect(dialog).to_contain_text("Still running, but will not be retried: it runs in a thread")
    console.check_widths(tmp_path / "not-cancelled")
    console.button("Close").click()
    expect(console.row("render")).to_contain_text("has not stopped yet")
    console.confirm("Cancel task", console.row("[3600]"))
    expect(console.card("Recent attempts")).to_contain_text("Cancelled")
    expect(console.card("Workers")).to_contain_text("1 of 4")


def test_prefetched_message__can_be_cancelled(console, client):
    queue, seen = client.queue("prefetched"), []
    queue.create()
    queue.send_many(["running", "unwanted"])
    for message in queue.consume(idle=0):
        seen.append(message.body)
        console.open("queues/prefetched?tab=messages")
        expect(console.card("Messages")).to_contain_text("has not started it")
        console.confirm("Cancel message", console.row("unwanted"))
        expect(console.page.get_by_text("Cancelled message")).to_be_visible()
    assert seen == ["running"]
    queue.delete()


def test_scoped_token__sees_only_its_own_queue_of_a_worker(console, reports):
    console.open("workers", None)
    console.sign_in(SCOPED_TOKEN)
    expect(console.card("Workers").get_by_role("link")).to_have_text(["team/mail"])
    expect(console.card("Running tasks")).to_have_count(0)


def test_key_of_a_queue_made_fair__is_paused_limited_and_purged(console, client, tmp_path):
    queue = client.queue("tenants")
    queue.create()
    for key in (HTML, HTML, "other"):
        queue.send(1, key=key)
    page = console.open("queues/tenants")
    console.confirm("Make fair")
    console.card("Busiest keys").get_by_role("link", name=HTML).click()
    console.button("Pause key").click()
    expect(console.card("Messages").locator(".state small")).to_have_text(2 * ["its key is paused"])
    console.button("Limit key").click()
    page.get_by_label("Messages per period").fill("5")
    page.keyboard.press("Enter")
    expect(console.card("Key")).to_contain_text("Paused; 5 per s")
    console.check_widths(tmp_path / "key")
    console.button("Resume key", console.card("Key")).click()
    console.confirm("Purge key")
    assert [one.key for one in queue.peek()] == ["other"]

    queue.pause(7_000)
    console.open("queues/tenants", None)
    own = console.card("Paused and limited keys").get_by_role("cell")
    expect(own).to_have_text([HTML, "5 per s"])
    console.button("Resume").click()
    wait_until("the timed pause has ended", queue.receive, 30)
    queue.delete()


def test_every_slot_hangs__the_overview_points_to_the_tasks(console, reports):
    def aged(field):
        def respond(route):
            found = route.fetch().json()
            for item in found["items"]:
                item[field] = (item[field] or 0) + 70_000 * (item.get("name") != young)
            route.fulfill(json=found)

        return respond

    young = "render"
    for name, *args in 3 * [(HTML, 3_600)] + 2 * [("render",)]:
        reports.send({"task": name, "args": args})
    console.page.route(lambda url: "sort=age" in url, aged("oldest_ready_age_ms"))
    console.page.route("**/queues:running", aged("running_ms"))
    console.open()
    problem = console.card("Problems").get_by_role("listitem").filter(has_text="reports:")
    expect(problem).to_contain_text("Add more")
    young = None
    for text in ("Every slot has been held for at least 1 min", HTML, "render"):
        expect(problem).to_contain_text(text)
    problem.get_by_role("link").click()
    expect(console.card("Running tasks").get_by_text("Running", exact=True)).to_have_count(4)
    console.page.unroute_all(behavior="wait")
