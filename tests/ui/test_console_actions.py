"""A dialog says what its action changes, and confirming twice has the effect of confirming once."""

import re
import threading
import time
from contextlib import contextmanager

import pytest
from console_page import HTML, TOKENS, expect, running

from dss.client.sync import Reject, Worker
from helpers.waiting import wait_until

pytestmark = pytest.mark.ui


def fail(queue, count, reason="boom", **options):
    for number in range(count):
        queue.send(number, **options)
        queue.reject(*queue.receive(wait=10), reason=reason)


def dead_count(queue):
    return len(list(queue.dead_letters()))


def open_dialog(console, label, within=None):
    """Click a button, and return its dialog once that has loaded."""
    console.button(label, within).click()
    dialog = console.page.get_by_role("dialog")
    expect(console.button(label, dialog)).to_be_enabled()
    return dialog


def expect_result(console, text):
    expect(console.page.locator(".toast, dialog h2").get_by_text(text).first).to_be_visible()


def lose_next_response(console, meanwhile=lambda: None, *, forgets=False):
    """Execute the next write, call `meanwhile`, and break the connection.

    With `forgets`, the serving node does not remember the write, as if it had restarted.
    """
    lost = []

    def lose(route):
        if route.request.method == "GET" or lost:
            return route.fallback()
        lost.append(route.request)
        headers = route.request.headers | ({"idempotency-key": "other"} if forgets else {})
        assert route.fetch(headers=headers).ok
        meanwhile()
        return route.abort()

    console.page.route("**/ui/api/**", lose)


def confirm_twice(console, dialog, label, meanwhile=lambda: None, *, forgets=False):
    lose_next_response(console, meanwhile, forgets=forgets)
    console.button(label, dialog).click()
    expect(dialog.get_by_role("alert")).to_contain_text("may or may not have taken effect")
    console.button(label, dialog).click()
    expect(dialog.get_by_role("alert")).to_have_count(0)


@pytest.mark.parametrize("label", ["Purge", "Delete queue"])
def test_dead_letter_queue__counts_its_letters_before_it_loses_them(
    console, client, new_queue, label, tmp_path
):
    graveyard = client.queue("failed-invoices")
    graveyard.create()
    fail(new_queue("invoices", dead_letter_queue=graveyard.name), 3)
    console.open("queues/failed-invoices")
    dialog = open_dialog(console, label)
    expect(dialog).to_contain_text(re.compile("This deletes .*3 dead letters from other queues"))
    expect(dialog).not_to_contain_text("stay")
    console.check_widths(tmp_path / "dialog")

    def refill():
        graveyard.create()
        graveyard.send("later")

    confirm_twice(console, dialog, label, refill)
    expect_result(console, "Deleted 3 messages" if label == "Purge" else "Deleted failed-invoices")
    assert [one.body for one in graveyard.peek()] == ["later"]
    graveyard.delete()


@pytest.mark.parametrize("label", ["Purge", "Purge key"])
def test_purge__deletes_what_it_has_counted_and_nothing_later(console, new_queue, label, tmp_path):
    queue = new_queue("purged")
    fail(queue, 2, key="k")
    for number in range(4):
        queue.send(number, key="k")
    queue.receive()
    console.open("queues/purged?tab=messages&key=k")
    dialog = open_dialog(console, label)
    for text in (
        "deletes 3 waiting messages",
        "Not deleted: 1 running or prefetched",
        "Not deleted: 2 dead letters",
    ):
        expect(dialog).to_contain_text(text)
    console.check_widths(tmp_path / "dialog")
    queue.send("later", key="k")
    confirm_twice(console, dialog, label, forgets=True)
    assert ([one.body for one in queue.peek()], dead_count(queue)) == ([0, "later"], 2)


@pytest.mark.parametrize("is_moved", [False, True])
@pytest.mark.parametrize("label", ["Delete all", "Redrive all", "Redrive group"])
def test_dead_letters_in_bulk__are_changed_once(console, new_queue, label, is_moved):
    graveyard = new_queue("bulk-graveyard")
    queue = new_queue("bulk-dead", **({"dead_letter_queue": graveyard.name} if is_moved else {}))
    fail(queue, 3)

    def fail_again():
        for message in queue.receive(9):
            queue.reject(message, reason="boom")
        fail(queue, 1)

    console.open("queues/bulk-dead?tab=dead")
    dialog = open_dialog(console, label)
    expect(dialog).to_contain_text("s 3 dead letters")
    confirm_twice(console, dialog, label, fail_again)
    expect_result(console, "3 dead letters.")
    assert queue.peek() == []
    assert dead_count(queue) + len(graveyard.peek()) == (1 if label == "Delete all" else 4)


def test_bulk_redrive__counts_and_explains_the_children_that_it_skips(console, client, tmp_path):
    worker = Worker(client, queue="parents")

    @worker.task("ocr")
    def ocr(page):
        raise Reject("the page is blank")

    @worker.workflow("ingest")
    def ingest(run):
        run.gather("pages", [ocr.prepare(page) for page in range(2)], return_exceptions=True)

    ids = [ingest.send(), ocr.send(9)]
    queue = client.queue("parents")
    with running(worker):
        wait_until("all have ended", lambda: all(queue.status(one).is_final for one in ids))
    console.open("queues/parents?tab=dead")
    dialog = open_dialog(console, "Redrive all")
    expect(dialog).to_contain_text("This redrives 1 dead letter.")
    expect(dialog).to_contain_text("Not redriven: 2 child tasks of workflows, because")
    console.check_widths(tmp_path / "dialog")
    console.button("Redrive all", dialog).click()
    expect(dialog).to_contain_text("Redrove 1 dead letter")
    expect(dialog).to_contain_text("Not redriven: 2 child tasks of workflows, because")
    assert (len(queue.peek()), dead_count(queue)) == (1, 2)
    console.button("Close").click()

    expect(console.row("ocr")).to_have_count(2)
    console.page.get_by_label("Select all shown").check()
    expect(open_dialog(console, "Redrive selected")).to_contain_text("includes child tasks")
    console.button("Redrive selected", dialog).click()
    expect_result(console, "Redrove 2 tasks")
    queue.delete()


@contextmanager
def consumed_backlog(client, queue, count):
    """Send tasks, and yield their task, the started ones, and an event that releases the worker."""
    worker = Worker(client, queue=queue.name, concurrency=1)
    started, go = [], threading.Event()

    @worker.task("mail")
    def mail(number):
        started.append(number)
        go.wait()
        time.sleep(0.05 if number < 100 else 1)  # A slow browser must still find a backlog.

    ids = [mail.send(number) for number in range(count)]
    with running(worker):
        try:
            wait_until("the first task runs", lambda: started)
            yield ids, started, go
        finally:
            go.set()


def reported_count(console, pattern):
    result = console.page.locator(".toast, dialog h2").get_by_text(re.compile(pattern))
    return int(re.search(pattern, result.inner_text())[1])


@pytest.mark.parametrize("label", ["Cancel selected", "Cancel all", "Purge"])
def test_backlog_that_a_worker_consumes__is_stopped_and_reported_exactly(
    console, client, new_queue, label, tmp_path
):
    queue, writes = new_queue("consumed", history=600), []
    with consumed_backlog(client, queue, 300) as (ids, started, go):
        page = console.open("queues/consumed?tab=messages")
        page.on("request", lambda request: request.method != "GET" and writes.append(request.url))
        if label == "Cancel selected":
            console.row("[0]").get_by_role("checkbox").check()
            console.button("Select all named mail").click()
            expect(page.get_by_text("300 selected")).to_be_visible()
        dialog = open_dialog(console, label)
        announced = int(re.search(r"(?:Cancel|cancels|deletes) (\d+)", dialog.inner_text())[1])
        console.check_widths(tmp_path / "dialog")
        go.set()
        wait_until("the worker consumes", lambda: len(started) > 1)
        console.button(label, dialog).click()
        reported = reported_count(console, r"(?:Cancelled|Deleted) (\d+)")
        wait_until("the queue is empty", lambda: not queue.peek())
    states = [queue.status(one).state for one in ids]
    assert reported == states.count("deleted" if label == "Purge" else "cancelled")
    assert 0 < reported <= announced
    assert len(writes) < 20  # One request for each task could not keep up with the worker.


def test_cancel_all__counts_the_typed_name_and_spares_later_tasks_the_second_time(
    console, new_queue
):
    queue = new_queue("named")
    queue.send_many([{"task": name, "args": []} for name in ("mail", "mail", "ship")])
    console.open("queues/named?tab=messages")
    dialog = open_dialog(console, "Cancel all")
    expect(dialog).to_contain_text("This cancels 3 waiting tasks.")
    dialog.get_by_role("textbox").fill("mail")
    expect(dialog).to_contain_text("This cancels 2 waiting tasks.")
    confirm_twice(console, dialog, "Cancel all", lambda: queue.send({"task": "mail", "args": []}))
    expect_result(console, "Cancelled 2 tasks")
    assert [one.body["task"] for one in queue.peek()] == ["ship", "mail"]


def test_preview_that_fails__says_so_and_still_lets_the_user_act(console, new_queue):
    queue = new_queue("uncounted", 2)
    down = {"status": 503, "json": {"detail": "partition 3 cannot be searched"}}
    console.page.route("**/preview?*", lambda route: route.fulfill(**down))
    console.open("queues/uncounted")
    dialog = open_dialog(console, "Purge")
    expect(dialog).to_contain_text("an unknown number of messages: partition 3")
    console.button("Purge", dialog).click()
    expect_result(console, "Deleted 2 messages")
    assert queue.peek() == []


def test_attempts_of_one_celery_task__run_again_once(console, new_queue, cluster, tmp_path):
    queue = new_queue("again/celery", history=600)
    envelope = b'["application/json", "utf-8", {"task": "mail", "id": "a1"}]\n[[], {}, {}]'
    url = f"{cluster.url('queue-1')}/v1/queues/again%2Fcelery/ack"
    headers = {"Authorization": f"Bearer {TOKENS['client']}"}
    runs = []

    def finish(outcome="failed"):
        for message in queue.receive(9):
            runs.append(message)
            ack = {"receipt": message.receipt, "outcome": outcome}
            assert console.page.request.post(url, data=ack, headers=headers).ok

    for outcome in ("retried", "retried", "failed"):
        queue.send(envelope)
        finish(outcome)
    runs.clear()
    page = console.open("queues/again%2Fcelery?tab=history")
    expect(console.row("mail")).to_have_count(3)
    page.get_by_label("Select all shown").check()
    dialog = open_dialog(console, "Run selected again")
    expect(dialog).to_contain_text("Run this task again?")
    expect(dialog).to_contain_text("Left out: 2 of the selected, because they are earlier attempts")
    console.check_widths(tmp_path / "dialog")
    lose_next_response(console, finish, forgets=True)
    console.button("Run selected again", dialog).click()
    expect_result(console, "Resent task mail")
    finish()
    assert len(runs) == 1


def test_row_actions__survive_a_lost_response_without_a_second_effect(console, new_queue):
    queue = new_queue("rows")
    fail(queue, 1)
    page = console.open("queues/rows?tab=dead")
    lose_next_response(console, lambda: queue.reject(*queue.receive()))
    console.button("Redrive").click()
    expect_result(console, "Redrove message")
    assert (queue.peek(), dead_count(queue)) == ([], 1)

    page.get_by_label("Select all shown").check()
    lose_next_response(console)
    console.confirm("Delete selected")
    expect_result(console, "Deleted message")

    queue.send(1, delay=7_000)
    console.open("queues/rows?tab=messages", None)
    lose_next_response(console, lambda: queue.nack(*queue.receive(), delay=7_000))
    console.button("Run now").click()
    expect_result(console, "Ended the delay of message")
    assert queue.receive() == []


def test_other_dialogs__report_their_first_attempt(console, client):
    page = console.open("queues")
    dialog = open_dialog(console, "Create queue")
    dialog.get_by_role("textbox").fill("twice")
    confirm_twice(console, dialog, "Create queue")
    expect_result(console, "Created twice")
    queue = client.queue("twice")

    open_dialog(console, "Send").get_by_role("textbox").fill("1")
    confirm_twice(console, dialog, "Send", forgets=True)
    expect_result(console, "Sent nothing new")
    assert len(queue.peek()) == 1

    confirm_twice(console, open_dialog(console, "Pause"), "Pause", queue.resume)
    expect_result(console, "Paused twice")
    assert not queue.settings()["paused"]
    queue.delete()

    for label, text in (("Delete", "Deleted twice/a"), ("Delete by prefix", "Deleted 1 key")):
        client.cache.set("twice/a", 1)
        console.open("cache?prefix=twice/", None)
        dialog = open_dialog(console, label)
        confirm_twice(console, dialog, label, lambda: client.cache.set("twice/a", 2))
        expect_result(console, text)
        assert client.cache.get("twice/a") == 2

    client.lock("twice").acquire()
    console.open("locks/twice", None)
    expect(page.get_by_text("Still held")).to_be_visible()
    open_dialog(console, "Force-release").get_by_role("textbox").fill("stuck")
    confirm_twice(console, dialog, "Force-release")
    expect_result(console, "Released twice from shop")


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("reloads", [False, True])
def test_run_now__sends_one_run_that_outlasts_a_reload(console, client, is_stored, reloads):
    worker = Worker(client, queue="extra")
    report = worker.task("report")(print)
    if is_stored:
        worker.schedules.set("report", report.prepare(), "@yearly")
    else:
        worker.schedule(report, "@yearly")
        with running(worker):
            wait_until("it is listed", lambda: client.cache.get("dss/schedules/extra/report"))
    page = console.open("schedules?queue=extra")
    dialog = open_dialog(console, "Run now")
    lose_next_response(console, forgets=True)
    console.button("Run now", dialog).click()
    expect(dialog.get_by_role("alert")).to_be_visible()
    if reloads:
        page.reload()
        expect(console.row("report")).to_contain_text("Unconfirmed your run")
        open_dialog(console, "Run now")
    console.button("Run now", dialog).click()
    expect_result(console, "was already sent")
    page.reload()
    expect(console.row("report")).to_contain_text("Waiting your run")
    assert len(client.queue("extra").peek()) == 1
    console.confirm("Run now")
    assert len(client.queue("extra").peek()) == 2
    client.cache.delete("dss/schedules/extra/report")
    client.queue("extra").delete()


def test_run_now__after_a_change_of_the_shown_arguments__sends_nothing(console, client):
    worker = Worker(client, queue="changed")
    report = worker.task("report")(print)
    worker.schedules.set("report", report.prepare("shown"), "@yearly")
    console.open("schedules?queue=changed")
    dialog = open_dialog(console, "Run now")
    worker.schedules.set("report", report.prepare("other"), "@yearly")
    console.button("Run now", dialog).click()
    expect(dialog.get_by_role("alert")).to_contain_text("now has other arguments")
    assert not client.queue("changed").peek()
    client.queue("changed").delete()


@pytest.mark.parametrize("is_open", [False, True])
@pytest.mark.parametrize("is_moved", [False, True])
def test_task_that_is_redriven_from_a_search__is_listed_once_until_its_end(
    console, client, new_queue, is_moved, is_open
):
    graveyard = new_queue("found/graveyard")
    queue = new_queue("found/jobs", **({"dead_letter_queue": graveyard.name} if is_moved else {}))
    sent = Worker(client, queue=queue.name).task("invoice")(print).send(HTML)
    queue.reject(*queue.receive())
    page = console.open("tasks?prefix=found/&search=invoice")
    badges = page.locator("td.state .badge")
    expect(badges).to_have_text(["Failed"])
    if is_open:
        console.button(sent).click()
    console.button("Redrive").click()
    [message] = queue.receive(wait=30)
    expect(badges).to_have_text(["Running"])
    queue.ack(message)
    expect(badges).to_have_text(["Acknowledged"])
    expect(console.button("Cancel task")).to_have_count(0)


def test_redriven_task_that_ends_before_the_next_search__stays_with_its_end(console, new_queue):
    queue = new_queue("quick")
    queue.send({"task": "invoice", "args": []})
    queue.reject(*queue.receive())
    page = console.open("tasks?prefix=quick&search=invoice")
    lose_next_response(console, lambda: queue.ack(*queue.receive()))
    console.button("Redrive").click()
    expect(page.locator("td.state .badge")).to_have_text(["Acknowledged"])
