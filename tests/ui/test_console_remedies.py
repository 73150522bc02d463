"""Where the web console explains why a task waits, it offers the remedy."""

import re
from pathlib import Path

import pytest
from console_page import HTML, TOKENS, expect, running

from dss import server
from dss.client.sync import Worker
from dss.server.api.queues import waiting

pytestmark = pytest.mark.ui

HOURLY = {"count": 1, "per_ms": 3_600_000}


def remedy(console, label):
    console.button(label, console.card("Messages")).first.click()
    return console.page.get_by_role("dialog")


@pytest.mark.parametrize(
    ("limit", "label", "field"),
    [
        ({"rate": HOURLY}, "Change limits", "Messages per period"),
        ({"max_in_flight": 1}, "Change limits", "Messages in flight"),
        ({"fair": True, "key_rate": HOURLY}, "Change limits", "Messages per period, per key"),
        ({"fair": True, "key_max_in_flight": 1}, "Limit key", "Messages in flight"),
    ],
)
def test_limit__is_changed_from_the_row_that_it_holds_back(
    console, new_queue, limit, label, field, tmp_path
):
    queue = new_queue("limited", **limit)
    for number in range(2):
        queue.send(number, key=HTML)
    queue.receive()
    console.open("queues/limited?tab=messages")
    expect(console.card("Messages")).to_contain_text("limit is reached")
    console.check_widths(tmp_path / "row")
    dialog = remedy(console, label)
    dialog.get_by_label(field, exact=True).fill("100000")
    console.check_widths(tmp_path / "dialog")
    console.button(label, dialog).click()
    assert [one.body for one in queue.receive(wait=30)] == [1]


def test_limits__that_the_user_has_not_edited__keep_a_colleagues_change(console, new_queue):
    queue = new_queue("shared", rate=HOURLY, max_in_flight=1)
    console.open("queues/shared")
    console.button("Change limits", console.card("Limits")).click()
    dialog = console.page.get_by_role("dialog")
    dialog.get_by_label("Messages in flight", exact=True).fill("7")
    queue.create(rate=HOURLY | {"count": 5})
    console.button("Change limits", dialog).click()
    expect(dialog).to_be_hidden()
    settings = queue.settings()
    assert (settings["max_in_flight"], settings["rate"]["count"]) == (7, 5)


@pytest.mark.parametrize("key", [None, HTML])
@pytest.mark.parametrize("duration", [None, 7_000])
def test_pause__is_ended_from_the_row(console, new_queue, key, duration):
    queue = new_queue("held", fair=True)
    queue.send(1, key=HTML)
    queue.pause(duration, key=key)
    console.open("queues/held?tab=messages")
    remedy(console, "Resume key" if key else "Resume queue")
    assert queue.receive(wait=30)


def test_setting_of_a_dssqueue__names_its_owner_instead_of_a_field(
    console, new_queue, cluster, tmp_path
):
    queue = new_queue("declared", 2)
    url = f"{cluster.url('queue-1')}/v1/queues/declared"
    headers = {"Authorization": f"Bearer {TOKENS['admin']}"}

    def declare(**settings):
        managed = {"by": "DSSQueue shop/mail", "settings": list(settings)}
        request = console.page.request
        assert request.patch(url, data={**settings, "managed": managed}, headers=headers).ok

    declare(rate=HOURLY)
    queue.receive()
    console.open("queues/declared?tab=messages")
    dialog = remedy(console, "Change limits")
    expect(dialog).to_contain_text("DSSQueue shop/mail owns rate")
    expect(dialog).to_contain_text("kubectl edit dssqueue mail -n shop")
    expect(dialog.get_by_label("Messages per period")).to_be_disabled()
    console.check_widths(tmp_path / "partly")
    dialog.get_by_label("Messages in flight").fill("5")
    console.button("Change limits", dialog).click()
    expect(console.page.get_by_text("Set the limits of declared")).to_be_visible()
    assert (queue.settings()["max_in_flight"], queue.settings()["rate"]["count"]) == (5, 1)

    declare(rate=HOURLY, max_in_flight=5, paused=True)
    expect(remedy(console, "Resume queue")).to_have_count(0)
    expect(console.page.locator(".toast")).to_contain_text("kubectl edit dssqueue mail -n shop")
    console.open("queues/declared", None)
    console.button("Change limits").click()
    expect(dialog).to_contain_text("owns maxInFlight and rate")
    expect(dialog.get_by_role("button")).to_have_text(["Close"])
    console.check_widths(tmp_path / "owned")


def test_waits_without_a_button__name_the_command_or_the_page(console, client, tmp_path):
    worker = Worker(client, queue="it's late")

    @worker.workflow("order")
    def order(run):
        run.signal("approval")

    run_id = order.send()
    console.open("queues/it's late?tab=messages")
    expect(console.row("order")).to_contain_text("dss worker MODULE")
    client.queue("it's late").send({"task": "refund", "args": []})
    with running(worker):
        expect(console.row("refund")).to_contain_text("Deploy a worker that has this task")
        console.button(run_id).click()
        expect(console.row("order")).to_contain_text(f"dss task signal 'it'\\''s late' {run_id}")
        console.check_widths(tmp_path / "commands")
    client.queue("it's late").delete()


def test_letter_in_a_dead_letter_queue__leads_to_its_redrive_instead_of_a_worker(
    console, new_queue
):
    new_queue("morgue")
    queue = new_queue("fails", 1, dead_letter_queue="morgue")
    queue.reject(*queue.receive())
    console.open("queues/morgue?tab=messages").get_by_role("link", name="Redrive it").click()
    console.button("Redrive").click()
    assert queue.receive(wait=30)


def test_every_reason_of_the_nodes__has_a_remedy():
    source = (Path(server.__file__).parent / "console/js/tasks/remedies.js").read_text()
    offered = re.findall(r"^  (\w+): ", source.partition("const REMEDIES")[2], re.MULTILINE)
    has_run_now = {"delay", "retry", "snoozed"}
    reasons = {*waiting._DETAILS, *waiting.RELEASES, "no_free_slot", "prefetched"}
    assert set(offered) == reasons - has_run_now
