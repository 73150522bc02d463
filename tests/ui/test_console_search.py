"""The web console searches all queues and their histories, and acts on many tasks."""

from datetime import datetime, timedelta

import pytest
from console_page import HTML, MANAGER_TOKEN, expect, running

from dss.client.sync import Worker, report_progress
from helpers.waiting import wait_until

pytestmark = pytest.mark.ui
SEARCH_TABS = ("messages", "dead", "history")


def call(name, *args):
    return {"task": name, "args": args}


def invoice(order):
    return 1 / len(order.removeprefix("bad"))


def run_all(client, queue, orders):
    """Run one task for each order, and return their ids."""
    worker = Worker(client, queue=queue.name)
    task = worker.task("invoice", retries=0)(invoice)
    ids = [task.with_options(key=f"key-{order}").send(order) for order in orders]
    with running(worker):
        wait_until("they have ended", lambda: all(queue.status(one).is_final for one in ids))
    return ids


def test_search__finds_tasks_in_every_state_and_queue(console, client, new_queue, tmp_path):
    ended, waiting = new_queue("find/ended", history=600), new_queue(f"find/{HTML}")
    new_queue("find/graveyard")
    moved = new_queue("find/moved", dead_letter_queue="find/graveyard")
    run_all(client, ended, ["order-42", "order-43"])
    moved.send(call("refund", "order-42"))
    moved.reject(*moved.receive(), reason="ValueError: no such card")
    waiting.send(call("ship", "order-42"))
    waiting.receive()
    waiting.send(call(HTML, HTML), key="Order-42")
    cancelled = waiting.send(call("remind"))
    waiting.cancel(cancelled)

    page = console.open("tasks?prefix=find/", "viewer")
    expect(page.get_by_text("Find a task in any queue")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("order-42")
    expect(page.get_by_text("4 found in 4 queues")).to_be_visible()
    states = {"invoice": "Succeeded", "refund": "Failed", "ship": "Running", "key Order": "Waiting"}
    for text, state in states.items():
        expect(console.row(text).locator(".badge")).to_have_text(state)
    console.row("refund").get_by_role("button", expanded=False).press("Enter")
    expect(page.locator(".facts").first).to_contain_text("Error typeValueError")
    console.check_widths(tmp_path / "search")
    page.get_by_label("State").select_option("failed")
    expect(page.get_by_text("1 found in 4 queues")).to_be_visible()
    console.open(f"tasks?prefix=find/&search={cancelled}", None)
    expect(console.row(cancelled)).to_contain_text("Cancelled")


def test_search__matches_words_errors_and_both_ids(console, client, new_queue):
    queue = new_queue("words/jobs")
    succeeded, _ = run_all(client, queue, ["order 1", "bad"])
    task = Worker(client, queue=queue.name).task("invoice")(invoice)
    sent = {order: task.send({"order": order}) for order in (42, 142)}
    page = console.open("tasks?prefix=words/&search=42")
    search, ids = page.get_by_label("Id, name, argument or error"), page.locator("button.expand")
    expect(ids).to_have_text([sent[42]])
    page.get_by_label("Match").select_option(label="Parts of words")
    search.fill('": 14')
    expect(ids).to_have_text([sent[142]])
    page.get_by_label("Match").select_option(label="Whole words")
    for text, found in (
        ("order 42", sent[42]),
        (succeeded, succeeded),  # Only its record remembers it.
        (sent[142], sent[142]),
        (queue.status(sent[42]).id, sent[42]),
    ):
        search.fill(text)
        expect(ids).to_have_text([found])
    search.fill("zerodivisionerror")
    expect(page.locator("td.state .badge")).to_have_text(["Failed"])


def test_search__finds_the_end_of_long_arguments_and_says_what_it_cannot_read(console, new_queue):
    queue = new_queue("long/jobs", history=600)
    ended = queue.send(call("import", "x" * 5_000, "order-4711"))
    queue.ack(*queue.receive())
    waiting = queue.send(call("import", "x" * 5_000, "order-4711"))
    console.open("tasks")
    for query in ("search=order-4711", "search=der-47&substring=true"):
        page = console.open(f"tasks?prefix=long/&{query}", None)
        expect(page.locator("button.expand")).to_have_text([waiting, ended])
    for place in ("tasks?prefix=long/", *(f"queues/long%2Fjobs?tab={tab}" for tab in SEARCH_TABS)):
        page = console.open(f"{place}&search=absent", None)
        expect(page.locator(".empty")).to_contain_text("Arguments that are not JSON")


def test_cancel_all__takes_a_name_or_the_filter_and_makes_one_request(
    console, client, new_queue, tmp_path
):
    queue, writes = new_queue("many"), []
    worker = Worker(client, queue=queue.name)
    for name, count in (("mail", 40), ("export", 3), ("ship", 2), ("other", 1)):
        task = worker.task(name)(invoice)
        for number in range(count):
            task.send(f"{name}-{number}")
    page = console.open("queues/many?tab=messages")
    page.on("request", lambda request: request.method != "GET" and writes.append(request.url))
    console.row("mail-0").get_by_role("checkbox").check()
    console.check_widths(tmp_path / "selected")
    console.confirm("Cancel all named mail")
    expect(page.get_by_text("Cancelled 40 tasks")).to_be_visible()
    console.confirm("Cancel all", text="ship")
    expect(page.get_by_text("Cancelled 2 tasks")).to_be_visible()
    page.get_by_label("Search tasks").fill("export 1")
    console.button("Cancel matching").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("Cancel all tasks of many that match “export 1”?")
    console.check_widths(tmp_path / "confirmation")
    console.button("Cancel matching", dialog).click()
    expect(page.get_by_text("Cancelled 1 task.")).to_be_visible()
    left = sorted(message.body["args"][0] for message in queue.peek())
    assert left == ["export-0", "export-2", "other-0"]
    assert [url.rpartition("/")[2] for url in writes] == ["cancel-many"] * 3


def test_search__says_what_it_has_not_covered_and_continues(console, new_queue):
    new_queue("part/long").send_many([call("mail", number) for number in range(130)])
    new_queue("part/down").send(call("mail", "last"))
    down = {"status": 503, "json": {"detail": "partition 3 cannot be searched"}}
    console.page.route("**/part%2Fdown/messages?*", lambda route: route.fulfill(**down), times=1)
    page = console.open("tasks?prefix=part/&search=mail")
    for text in (
        "incomplete: 100 found so far",
        "not reached the end of part/long",
        "could not read the messages of part/down: partition 3",
    ):
        expect(page.locator(".coverage")).to_contain_text(text)
    console.button("Continue").click()
    expect(page.get_by_text("131 found in 2 queues")).to_be_visible()


def test_scoped_token__searches_and_cancels_only_where_it_may(console, new_queue):
    queues = [new_queue(f"{owner}/mixed") for owner in ("team", "shared", "rival", "hidden")]
    for queue in queues:
        queue.send("needle")
    page = console.open("tasks?search=needle", None)
    denied = []
    page.on("response", lambda response: response.status == 403 and denied.append(response.url))
    console.sign_in(MANAGER_TOKEN)
    expect(page.locator(".coverage")).to_contain_text("2 found")
    expect(page.locator(".coverage")).to_contain_text("This token may not read")
    expect(console.button("Cancel message", console.row("shared/"))).to_be_disabled()
    page.get_by_label("Select all shown").check()
    console.button("Cancel selected").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text("Left out: 1 of the selected, because this token may not")
    console.button("Cancel selected", dialog).click()
    expect(page.locator(".coverage")).to_contain_text("1 found")
    assert [len(queue.peek()) for queue in queues] == [0, 1, 1, 1]
    assert denied == []


def test_running_task__shows_its_progress_and_then_how_it_has_ended(console, client, new_queue):
    worker, steps = Worker(client, queue=new_queue("progress").name), [HTML]

    @worker.task("export")
    def export():
        wait_until("the test goes on", lambda: report_progress({"step": HTML}) or not steps, 90)

    sent = export.send()
    with running(worker):
        try:
            page = console.open("queues/progress?tab=messages")
            console.button(sent).click()
            expect(page.locator(".facts").first).to_contain_text('Progress{"step":"<img')
        finally:
            steps.clear()
        expect(console.row("export").locator(".badge")).to_have_text("Succeeded")


def test_history__is_turned_on_filtered_and_runs_a_task_again(console, client, new_queue, tmp_path):
    queue = new_queue("past")
    page = console.open("queues/past?tab=history", "client")
    history = console.card("History")
    expect(history).to_contain_text("This queue keeps no history")
    console.check_widths(tmp_path / "off")
    console.confirm("Turn on history")
    assert queue.settings()["history_ms"] == 86_400_000
    first, _, _ = run_all(client, queue, ["order-1", HTML, "bad"])
    queue.cancel(queue.send(call("remind", 7)))
    queue.send("plain")
    queue.ack(*queue.receive())
    badges = history.locator("td.state .badge")
    expect(badges).to_have_text(["Acknowledged", "Cancelled", "Failed", "Succeeded", "Succeeded"])
    page.get_by_text("More filters").click()
    console.check_widths(tmp_path / "history")

    tomorrow = (datetime.now() + timedelta(days=1)).strftime("%Y-%m-%dT%H:%M")
    for label, text, count in (
        ("Search tasks", "<IMG", 1),
        ("Task name", "invoice", 3),
        ("Id", first, 1),
        ("Key", "key-bad", 1),
        ("Ended after", tomorrow, 0),
    ):
        page.get_by_label(label, exact=True).fill(text)
        expect(badges).to_have_count(count)
        page.get_by_role("link", name="Clear filter").click()
        expect(badges).to_have_count(5)
        expect(page.get_by_label(label, exact=True)).to_have_value("")
    page.get_by_label("State").select_option("succeeded")
    expect(badges).to_have_count(2)
    console.confirm("Run again", console.row("order-1"))
    assert [(one.body["args"], one.key) for one in queue.peek()] == [(["order-1"], "key-order-1")]
    page.get_by_role("link", name="Summary").click()
    expect(console.card("Settings")).to_contain_text("History1 d, up to 1 GiB")


def test_run_again__deletes_the_earlier_result(console, client, new_queue):
    queue = new_queue("shop/default", history=3_600)
    body = b'{"actor_name": "mail", "message_id": "abc", "args": [], "kwargs": {}}'
    queue.send(body, headers={"actor": "mail"})
    queue.purge()
    client.cache.set("shop/results/mail/abc", b"1", ttl=600)
    console.open("queues/shop%2Fdefault?tab=history")
    console.confirm("Run again", console.row("mail"))
    assert (len(queue.peek()), client.cache.get("shop/results/mail/abc")) == (1, None)


def test_all_tasks_of_one_name__are_cancelled_with_an_exact_count(console, new_queue, tmp_path):
    queue = new_queue("bulk")
    others = [call("mail.digest", 1), call("other", "mail")]
    queue.send_many([call("mail", f"customer-{number}") for number in range(60)] + others)
    page = console.open("queues/bulk?tab=messages")
    console.row("customer-0").get_by_role("checkbox").press("Space")
    console.button("Select all named mail").press("Enter")
    expect(page.get_by_text("60 selected: all of this name")).to_be_visible()
    console.check_widths(tmp_path / "selected")
    console.button("Cancel selected").press("Enter")
    dialog = page.get_by_role("dialog")
    for text in ("Cancel 60 tasks named mail?", "customer-7", "and 52 more"):
        expect(dialog).to_contain_text(text)
    console.check_widths(tmp_path / "confirmation")
    for message in queue.receive(2):
        queue.ack(message)
    console.button("Cancel selected", dialog).press("Enter")
    for text in ("Cancelled 58 of 60 tasks", "Ended in another way first (2 tasks)"):
        expect(dialog).to_contain_text(text)
    console.check_widths(tmp_path / "report")
    assert [one.body["task"] for one in queue.peek()] == ["mail.digest", "other"]
    page.keyboard.press("Enter")
    expect(dialog).to_have_count(0)


def test_action_on_many__shows_its_progress_and_can_be_stopped(console, new_queue):
    queue, held = new_queue("stopped", 20, history=600), []
    queue.purge()
    page = console.open("queues/stopped?tab=history")
    page.route("**/tasks/rerun", lambda route: held.append(route))
    page.get_by_label("Select all shown").check()
    dialog = console.submit("Run selected again")
    wait_until("the request is held", lambda: page.evaluate("1") and held)
    held.pop().continue_()
    expect(dialog.get_by_role("status")).to_have_text("1 of 20…")
    wait_until("the next request is held", lambda: page.evaluate("1") and held)
    console.button("Stop").click()
    held.pop().continue_()
    for text in ("Resent 2 of 20 messages", "Skipped, because you stopped (18 messages)"):
        expect(dialog).to_contain_text(text)
    assert len(queue.peek(20)) == 2


def test_selection__runs_only_its_delayed_tasks_now(console, new_queue):
    queue = new_queue("mixed", 1)
    for number in (1, 2):
        queue.send(number, delay=7_000)
    page = console.open("queues/mixed?tab=messages")
    page.get_by_label("Select all shown").check()
    console.confirm("Run selected now")
    expect(page.get_by_text("Ended the delay of 2 messages")).to_be_visible()
    assert sorted(one.body for one in queue.receive(9)) == [0, 1, 2]


def test_phone__tells_two_tasks_of_one_name_apart(console, new_queue, tmp_path):
    queue = new_queue("phone")
    ids = [queue.send(call("shop.orders.send_invoice", "x" * 300, order)) for order in (41, 42)]
    console.page.set_viewport_size({"width": 390, "height": 800})
    page = console.open("queues/phone?tab=messages")
    for sent, order in zip(ids, (41, 42), strict=True):
        expect(console.row(sent).get_by_text(f'x", {order}]')).to_be_visible()
        assert console.button(sent).evaluate("one => one.scrollWidth <= one.clientWidth")
    console.button("Cancel task", console.row(ids[1])).click()
    for text in ('x", 42]', ids[1]):
        expect(page.get_by_role("dialog").get_by_text(text)).to_be_in_viewport(ratio=1)
    console.check_widths(tmp_path / "phone")
