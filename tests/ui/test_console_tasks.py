"""The web console shows, searches and cancels tasks, and lists their schedules."""

from __future__ import annotations

import os
import threading
import time
from base64 import b64encode
from contextlib import contextmanager

import pytest
from celery import Celery
from celery.exceptions import TaskRevokedError
from console_page import HTML, TOKENS, expect

from dss.base.task_formats import notice
from dss.client.queues.queue import requests_of
from dss.client.sync import Reject, TaskFailed, Worker

pytestmark = pytest.mark.ui


@contextmanager
def running(worker):
    thread = threading.Thread(target=worker.run, kwargs={"signals": False})
    thread.start()
    try:
        yield
    finally:
        worker.stop()
        thread.join()


def add_vat(order, note=""):
    if order == 0:
        raise Reject("the order does not exist")
    return {}["vat"]


def test_failed_tasks__show_why_and_where_and_a_retry_can_be_cancelled(console, client):
    worker = Worker(client, queue="billing")
    retried = worker.task("invoice", pause=600, result_ttl=60)(add_vat)
    fails = worker.task("refund", retries=0)(add_vat)
    sent, _, _ = retried.send(42, note=HTML), fails.send(43), fails.send(0, "\u202e")
    with running(worker):
        page, messages = console.open("queues/billing?tab=messages"), console.card("Messages")
        for text in ("invoice [42]", "<img src=x", "Retrying", "Last failure: KeyError: 'vat'"):
            expect(messages).to_contain_text(text)
    console.button(sent).click()
    expect(messages.get_by_label("Traceback")).to_contain_text('return {}["vat"]')
    expect(messages).to_contain_text(f"(pid {os.getpid()})")
    for request in ("**/cache:value?*", "**/cache:set"):  # as during a cache failover
        page.route(request, lambda route: route.fulfill(status=503, json={}), times=1)
    console.confirm("Cancel task")
    with pytest.raises(TaskFailed, match="it was cancelled"):
        retried.result(sent)

    console.open("queues/billing?tab=dead", None)
    for card in ("By reason", "Dead letters"):
        rows = console.card(card).get_by_role("row")
        expect(rows.filter(has_text="KeyError")).to_contain_text("Failed every attempt")
        expect(rows.filter(has_text="does not exist")).to_contain_text("Rejected")
    expect(console.card("Dead letters")).to_contain_text('[0, "\\u202e"]')
    page.get_by_label("Search tasks").fill("[43]")
    expect(console.card("Dead letters").get_by_role("checkbox")).to_have_count(1)
    expect(console.button("Delete selected")).to_be_disabled()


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


def test_cancelled_celery_task_with_another_backend__queues_the_notice_of_the_cli(
    console, client, cluster, monkeypatch
):
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    monkeypatch.setenv("DSS_TOKEN", TOKENS["client"])
    queue = client.queue("note/celery")
    queue.create(ordered=True)
    with Celery(broker="dss:///note", backend="cache+memory://", set_as_current=False) as app:
        app.conf.broker_transport = "dss.celery:Transport"
        app.send_task("shop.remind", ("x" * 20_000,), link=app.signature("shop.log"))
    [peeked] = client.run(lambda dss: requests_of(dss.queue(queue.name)).call("peek", {}))["items"]
    expected = notice(peeked | {"body_base64": b64encode(peeked["body_bytes"]).decode()})
    console.open("queues/note%2Fcelery?tab=messages")
    console.confirm("Cancel task")
    expect(console.page.get_by_text("Cancelled task shop.remind")).to_be_visible()
    [message] = queue.receive(wait=20)
    assert (message.body, message.headers) == (expected["body"], expected["headers"])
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
