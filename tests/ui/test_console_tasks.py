"""The web console shows, searches and cancels tasks, and lists their schedules."""

import os
import time
from base64 import b64decode

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError
from console_page import HTML, MANAGER_TOKEN, TOKENS, expect, running

from dss.base.task_formats import NOTICE_HEADER
from dss.base.task_ids import is_own_id
from dss.client.sync import Reject, TaskFailed, Worker
from helpers.waiting import wait_until

pytestmark = pytest.mark.ui


def add_vat(order, note=""):
    if order == 0:
        raise Reject("the order does not exist")
    return {}["vat"]


def test_failed_tasks__show_why_and_where_and_a_retry_can_be_cancelled(console, client, tmp_path):
    worker = Worker(client, queue="billing")
    retried = worker.task("invoice", pause=600, result_ttl=60)(add_vat)
    fails = worker.task("refund", retries=0)(add_vat)
    sent, _, _ = retried.send(42, note=HTML), fails.send(43), fails.send(0, "\u202e")
    with running(worker):
        page, messages = console.open("queues/billing?tab=messages"), console.card("Messages")
        for text in (
            "invoice [42]",
            "<img src=x",
            "waits for its retry",
            "Last error: KeyError: 'vat'",
        ):
            expect(messages).to_contain_text(text)
    console.button(sent).click()
    expect(messages.get_by_label("Traceback")).to_contain_text('return {}["vat"]')
    expect(messages.locator(".facts").first).to_contain_text("Error typeKeyError")
    console.check_widths(tmp_path / "details")

    def lose_response(route):
        route.fetch()
        route.fulfill(status=504, json={})

    page.route("**/tasks/cancel", lose_response, times=1)
    console.confirm("Cancel task")
    expect(console.row("invoice")).to_contain_text("Cancelled")
    with pytest.raises(TaskFailed, match="it was cancelled"):
        retried.result(sent)

    console.open("queues/billing?tab=dead", None)
    for card in ("By reason", "Dead letters"):
        rows = console.card(card).get_by_role("row")
        expect(rows.filter(has_text="KeyError")).to_contain_text("Failed every attempt")
        expect(rows.filter(has_text="does not exist")).to_contain_text("Rejected")
    expect(console.card("Dead letters")).to_contain_text('[0, "\\u202e"]')
    console.check_widths(tmp_path / "dead")
    page.get_by_label("Search tasks").fill("[43]")
    expect(console.row("refund")).to_have_count(1)
    expect(console.button("Delete all")).to_have_count(0)
    console.row("refund").get_by_role("button", expanded=False).click()
    expect(console.card("Dead letters")).to_contain_text(f":{os.getpid()}")


@pytest.mark.parametrize("prefix", ["", "eu"])
def test_cancelled_celery_retry__is_revoked(console, client, cluster, monkeypatch, prefix):
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.setenv("DSS_TOKEN", TOKENS["client"])
    with Celery(broker="dss:///undo", backend="dss://", set_as_current=False) as app:
        app.conf.update(
            broker_transport="dss.celery:Transport",
            result_serializer="pickle",
            accept_content=["pickle"],
            result_backend_transport_options={"global_keyprefix": prefix},
        )
        sent = app.send_task("shop.remind", countdown=3_600)
        app.backend.mark_as_retry(sent.id, OSError())
        console.open("queues/undo%2Fcelery?tab=messages")
        console.confirm("Cancel task")
        with pytest.raises(TaskRevokedError, match="cancelled"):
            sent.get(30)
    client.queue("undo/celery").delete()


def test_result_of_a_cancelled_task__never_replaces_a_success(
    console, client, cluster, monkeypatch
):
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.setenv("DSS_TOKEN", TOKENS["client"])
    with Celery(broker="dss:///race", backend="dss://", set_as_current=False) as app:
        app.conf.broker_transport = "dss.celery:Transport"
        sent = app.send_task("shop.remind", countdown=3_600)
        app.backend.mark_as_done(sent.id, 7)
        console.open("queues/race%2Fcelery?tab=messages")
        console.confirm("Cancel task")
        assert b"SUCCESS" in client.cache.get(f"race/task/{sent.id}")
    client.queue("race/celery").delete()


def test_task_that_is_sent_again_during_the_confirmation__is_still_cancelled(
    console, new_queue, cluster
):
    queue = new_queue("resent")
    envelope = b'["application/json", "utf-8", {"task": "mail", "id": "a1"}]\n[[], {}, {}]'
    queue.send(envelope)
    console.open("queues/resent?tab=messages")
    console.button("Cancel task").click()
    [message], retry = queue.receive(), queue.send(envelope, delay=600)
    ack = {"receipt": message.receipt, "outcome": "retried"}
    url = f"{cluster.url('queue-1')}/v1/queues/resent/ack"
    headers = {"Authorization": f"Bearer {TOKENS['client']}"}
    assert console.page.request.post(url, data=ack, headers=headers).ok
    console.button("Cancel task", console.page.get_by_role("dialog")).click()
    expect(console.page.get_by_text("Cancelled task mail")).to_be_visible()
    assert queue.status(retry).state == "cancelled"


def test_task_that_ends_during_the_confirmation__is_not_reported_as_cancelled(console, new_queue):
    queue = new_queue("late")
    queue.send({"task": "mail", "args": [1]})
    console.open("queues/late?tab=messages")
    console.button("Cancel task").click()
    queue.reject(*queue.receive())
    dialog = console.page.get_by_role("dialog")
    console.button("Cancel task", dialog).click()
    expect(dialog).to_contain_text("Could not cancel it")
    expect(dialog).to_contain_text("Already ended: failed")
    expect(console.button("Close")).to_be_focused()


def test_token_that_may_not_store_results__is_told_that_callers_are_not_notified(
    console, new_queue
):
    queue = new_queue("team/celery")
    sent = queue.send(b'["application/json", "utf-8", {"task": "mail", "id": "a1"}]\n[[], {}, {}]')
    page, writes = console.open("queues/team%2Fcelery?tab=messages", None), []
    page.on("request", lambda request: request.method != "GET" and writes.append(request.url))
    console.sign_in(MANAGER_TOKEN)
    expect(console.submit("Cancel task")).to_contain_text("but its callers are not notified")
    assert [url.rpartition("/")[2] for url in writes] == ["cancel"]
    assert queue.status(sent).state == "cancelled"


def test_cancelled_celery_task_with_another_backend__queues_a_notice(
    console, client, cluster, monkeypatch
):
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.setenv("DSS_TOKEN", TOKENS["client"])
    queue = client.queue("note/celery")
    queue.create(ordered=True)
    with Celery(broker="dss:///note", backend="cache+memory://", set_as_current=False) as app:
        app.conf.broker_transport = "dss.celery:Transport"
        sent = app.send_task("shop.remind", ("x" * 20_000,), link=app.signature("shop.log"))
    [peeked] = queue.peek()
    console.open("queues/note%2Fcelery?tab=messages")
    console.confirm("Cancel task")
    expect(console.page.get_by_text("Cancelled task shop.remind")).to_be_visible()
    [message] = queue.receive(wait=20)
    assert message.headers[NOTICE_HEADER] == sent.id
    assert b64decode(message.body["message"]) == peeked.body_bytes
    queue.delete()


def test_celery_task_behind_a_backlog__is_found_by_continuing_the_search(
    console, client, cluster, monkeypatch
):
    queue = client.queue("eta/celery")
    queue.create()
    queue.send_many([{"task": "filler"}] * 50_001)
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.setenv("DSS_TOKEN", TOKENS["client"])
    with Celery(broker="dss:///eta", set_as_current=False) as app:
        app.conf.broker_transport = "dss.celery:Transport"
        sent = app.send_task("shop.remind", ("4111",), countdown=3_600, argsrepr="(<card>,)")
    console.open(f"queues/eta%2Fcelery?tab=messages&search={sent.id}", "viewer")
    messages = console.card("Messages")
    expect(messages).to_contain_text("The search stopped before the end")
    console.button("Next").click()
    expect(messages).to_contain_text("shop.remind (<card>,)")
    expect(messages).not_to_contain_text("The search stopped")
    expect(console.button("Cancel task")).to_be_disabled()
    queue.delete()


def test_schedules__show_their_runs_and_an_overdue_one_can_be_forgotten(console, client):
    worker = Worker(client, queue="reports")
    worker.schedule(worker.task("report")(print), "@yearly", name=HTML)
    long_ago = time.time() - 7_200
    marker = {"run_s": long_ago, "handled": True, "cron": "0 * * * *", "next_s": long_ago + 3_600}
    client.cache.set("dss/schedules/reports/removed", marker)
    client.cache.set("dss/schedules/reports/foreign", b"\xff")
    with running(worker):
        console.open("schedules")
        rows = console.card("Periodic tasks").get_by_role("row")
        expect(rows.filter(has_text=HTML)).to_contain_text("None yet")
    expect(rows.filter(has_text=HTML)).to_contain_text("0 0 1 1 *")
    expect(rows.filter(has_text="removed")).to_contain_text("2 h ago")
    expect(rows.filter(has_text="removed")).to_contain_text("Overdue by 1 h")
    console.confirm("Forget")
    expect(rows).to_have_count(2)


def test_schedule__shows_its_last_outcome_and_runs_now(console, client, tmp_path):
    worker, calls = Worker(client, queue="cron"), []
    export = worker.task("export")(lambda *args: calls.append(args))
    worker.schedule(export.with_options(key="k"), "@yearly", args=[2**60 + 1, 1.0, HTML])
    worker.schedule(worker.task("broken", retries=0)(add_vat), "*/5 * * * * *", args=[1])
    with running(worker):
        page = console.open("schedules?queue=cron/", "client")
        expect(console.row("broken")).to_contain_text("Failed KeyError: 'vat'", use_inner_text=True)
        before = client.cache.entry("dss/schedules/cron/export")
        console.confirm("Run now", console.row("export"))
        extra_run = page.get_by_text("Sent export as task").inner_text().rstrip(".").split()[-1]
        wait_until("the task has run", lambda: calls)
        expect(console.row("export")).to_contain_text("Succeeded your run")
    assert is_own_id(extra_run)
    assert export.status(extra_run).state == "succeeded"
    assert repr(calls) == repr([(2**60 + 1, 1.0, HTML)])
    assert client.cache.entry("dss/schedules/cron/export").version == before.version
    console.check_widths(tmp_path / "schedules")
    console.row("export").get_by_role("link", name="Succeeded").click()
    expect(page.get_by_text("1 found in 1 queue")).to_be_visible()
    client.cache.delete_many(["dss/schedules/cron/export", "dss/schedules/cron/broken"])
    client.queue("cron").delete()


def test_stored_schedules__are_listed_in_pages_and_can_be_paused_and_run(console, client, tmp_path):
    worker = Worker(client, queue="tenants")
    report = worker.task("report")(print)
    for name in [HTML, *(f"tenant-{number:02}" for number in range(55))]:
        worker.schedules.set(name, report.prepare(name), "@yearly", timezone="Europe/Berlin")
    console.open("schedules?queue=tenants", "client")
    card = console.card("Stored schedules")
    expect(card.get_by_role("row").filter(has_text=HTML)).to_contain_text("@yearly Europe/Berlin")
    console.button("Next", card).click()
    row = console.row("tenant-54")
    console.button("Pause", row).click()
    expect(row).to_contain_text("Paused")
    assert worker.schedules.get("tenant-54").paused
    console.confirm("Run now", row)
    expect(row).to_contain_text("your run")
    assert [message.body["args"] for message in client.queue("tenants").peek()] == [["tenant-54"]]
    console.check_widths(tmp_path / "stored")
    console.button("Resume", row).click()
    expect(console.button("Pause", row)).to_be_visible()
    assert not worker.schedules.get("tenant-54").paused
    client.queue("tenants").delete()


def test_run_now__needs_the_right_to_send_and_a_marker_of_that_queue(console, client):
    marker = {"run_s": 1, "handled": True, "cron": "@daily", "queue": "team/a", "request": "{}"}
    markers = {f"dss/schedules/team/{queue}/x": marker | {"name": f"in-{queue}"} for queue in "ab"}
    client.cache.set_many(markers)
    console.open("schedules?queue=team/")
    expect(console.button("Run now", console.row("in-a"))).to_be_enabled()
    expect(console.button("Run now", console.row("in-b"))).to_be_disabled()
    console.button("Sign out").click()
    console.sign_in(MANAGER_TOKEN)
    expect(console.button("Run now", console.row("in-a"))).to_be_disabled()
    client.cache.delete_many(markers)
