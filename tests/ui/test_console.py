"""The web console in Chromium, on a real cluster."""

import json
import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from urllib.parse import quote

import pytest
from console_page import HTML, SCOPED_TOKEN, TOKENS, expect

from dss.base.client_identity import this_process
from dss.client import sync
from helpers.processes.dss_up import Cluster, dss, request
from helpers.waiting import wait_until

pytestmark = pytest.mark.ui


def queue_with_dead_letters(client, name, reasons):
    queue = client.queue(name)
    queue.create()
    for number, reason in enumerate(reasons):
        queue.send({"order": number, "note": HTML}, headers={"tenant": HTML})
        queue.reject(*queue.receive(wait=10), reason=reason)
    return queue


@contextmanager
def frozen(cluster, name):
    pid = cluster.pid(name)
    assert pid
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


@pytest.mark.smoke
def test_sign_in__rejects_a_wrong_token_and_then_shows_every_node(console, cluster):
    page = console.page
    page.goto(console.url)
    console.sign_in("wrong")
    expect(page.get_by_role("alert")).to_contain_text("rejected")
    console.sign_in(TOKENS["viewer"])
    expect(console.card("Nodes").get_by_text("Ready", exact=True)).to_have_count(8)
    expect(console.card("Nodes").get_by_text("Leader", exact=True)).to_have_count(1)
    page.reload()
    console.button("Sign out").click()
    expect(page.get_by_label("Token")).to_be_visible()
    assert page.evaluate("sessionStorage.length") == 0


def test_overview__charts_the_traffic_and_links_a_problem_to_its_page(console, client):
    queue = queue_with_dead_letters(client, "overview", ["boom"] * 9)
    page = console.open()
    expect(console.card("Requests").locator("canvas")).to_be_visible()
    page.get_by_role("link", name="overview: 9 dead letters").click()
    expect(console.card("By reason")).to_contain_text("boom")
    queue.delete()


@pytest.mark.smoke
def test_lock__shows_who_blocks_it_and_is_force_released_with_a_reason(console, new_client):
    name = f"orders/{HTML}"
    new_client("importer").lock(name).acquire()
    with ThreadPoolExecutor(1) as pool:
        granted = pool.submit(new_client(HTML).lock(name, wait=90).acquire)
        page = console.open("locks")
        page.get_by_role("searchbox").fill("orders/<")
        console.button("With waiters").click()
        expect(console.card("Who blocks whom").locator(".blocker")).to_contain_text("importer")
        expect(page.locator(".blocker text").last).to_contain_text(this_process()[-10:])
        console.card("Held locks").get_by_role("link", name=name).click()
        expect(page.get_by_role("heading", level=1)).to_have_text(name)
        expect(console.card("Waiters")).to_contain_text(HTML)
        expect(console.card("Waiters")).to_contain_text("importer")
        console.confirm("Force-release", text=f"stuck {HTML}")
        granted.result()
    expect(console.card("History")).to_contain_text(f"admin-1: stuck {HTML}")


def test_force_release__names_the_holder_and_spares_the_next_one(console, new_client):
    stuck = new_client("stuck").lock("race")
    token = stuck.acquire().token
    page = console.open("locks/race")
    expect(console.card("Holders")).to_contain_text(this_process())
    console.button("Force-release").click()
    dialog = page.get_by_role("dialog")
    expect(dialog).to_contain_text(f"on {this_process()} (fencing token {token})")
    dialog.get_by_role("textbox").fill("it hangs")
    stuck.release()
    with new_client("healthy").lock("race"):  # raises on exit if the lock was lost
        expect(console.card("Holders")).to_contain_text("healthy")
        console.button("Force-release", dialog).click()
        expect(dialog.get_by_role("alert")).to_contain_text("nothing was released")


def test_force_release__takes_a_semaphore_from_one_holder(console, new_client):
    permits = [new_client(name).semaphore("pool", limit=2) for name in ("stuck", "healthy")]
    permits[0].acquire()
    with permits[1]:
        console.open("locks/pool")
        holders = console.card("Holders")
        console.confirm("Force-release", holders.get_by_role("row", name="stuck"), "it hangs")
        expect(holders).not_to_contain_text("stuck")


def test_overview__lists_several_stuck_locks_and_no_standby(console):
    edge = {"waiter": "a", "holder": "b", "holder_process": "web:7", "waiting_ms": 40_000}
    edges = [edge | {"lock": f"stock-{number // 2}"} for number in range(14)]
    edges.append(edge | {"lock": "scheduler", "campaign": True, "waiting_ms": 90_000})
    console.page.route("**/locks:waits", lambda route: route.fulfill(json={"edges": edges}))
    console.open()
    problems = console.card("Problems")
    expect(problems.get_by_text("blocked by b on web:7")).to_have_count(5)
    expect(problems).to_contain_text("2 more locks")
    expect(problems).not_to_contain_text("scheduler")


def test_overview__says_that_it_omits_queues(console):
    queue = {"dead": 1, "ready": 1, "oldest_ready_age_ms": 90_000}
    items = [queue | {"name": f"jobs-{number}"} for number in range(6)]
    console.page.route("**/queues?sort=*", lambda route: route.fulfill(json={"items": items}))
    console.open()
    problems = console.card("Problems")
    expect(problems.get_by_role("link", name="jobs-")).to_have_count(10)
    expect(problems.get_by_role("link", name="More queues have")).to_have_count(2)


def test_locks__are_paged_by_the_server(console, client):
    with ExitStack() as stack:
        for number in range(60):
            stack.enter_context(client.lock(f"paged/{number:02}"))
        console.open("locks?prefix=paged/")
        links = console.card("Held locks").get_by_role("link")
        expect(links).to_have_count(50)
        console.button("Next").click()
        expect(links).to_have_count(10)
        console.button("Previous").click()
        expect(links.first).to_have_text("paged/00")


@pytest.mark.smoke
def test_dead_letters__are_explained_and_redriven_singly_by_selection_and_by_match(console, client):
    reasons = [f"order {n} not found" for n in range(3)] + [HTML, "timeout", "timeout", "refused"]
    queue = queue_with_dead_letters(client, f"mails/{HTML}", reasons)
    page = console.open("queues?prefix=mails/", "client")
    page.get_by_role("link", name=queue.name).click()
    page.get_by_role("link", name="Dead letters").click()
    letters, groups = console.card("Dead letters"), console.card("By reason")
    row = letters.locator("tbody", has_text=HTML[:8]).filter(has_text='"order":3')
    row.get_by_role("button", expanded=False).first.click()
    expect(letters.locator("pre")).to_contain_text(json.dumps(HTML))
    console.button("Redrive", row).click()
    assert [message.body["order"] for message in queue.receive(9, wait=30)] == [3]

    console.confirm("Redrive group", groups.get_by_role("row", name="order * not found"))
    assert [message.body["order"] for message in queue.receive(9)] == [0, 1, 2]

    letters.get_by_role("row", name="refused").get_by_role("checkbox").check()
    console.confirm("Redrive selected")
    assert [message.body["order"] for message in queue.receive(9)] == [6]

    groups.get_by_role("link", name="timeout").click()
    console.confirm("Redrive matching")
    assert [message.body["order"] for message in queue.receive(9)] == [4, 5]
    expect(letters).to_contain_text("No dead letter matches")


def test_dead_letters__are_deleted_only_after_confirmation(console, client):
    queue = queue_with_dead_letters(client, "deleted", ["a", "b"])
    page = console.open("queues/deleted?tab=dead")
    console.button("Delete all").click()
    expect(page.get_by_role("dialog")).to_be_visible()
    page.keyboard.press("Escape")
    expect(page.get_by_role("dialog")).to_have_count(0)
    assert len(list(queue.dead_letters())) == 2
    console.confirm("Delete all")
    assert list(queue.dead_letters()) == []


def test_dead_letter_queue__is_shown_and_redriven_from_the_original_queue(console, client):
    client.queue("graveyard").create()
    queue = client.queue("moved")
    queue.create(dead_letter_queue="graveyard")
    queue.send(1)
    queue.reject(*queue.receive(), reason="no such user")
    wait_until("the letter has moved", lambda: client.queue("graveyard").peek() or None, 30)
    page = console.open()
    expect(console.card("Problems")).to_contain_text("graveyard: 1 dead letter from other queues")
    console.open("queues/moved?tab=dead", None)
    expect(console.card("Dead letters")).to_contain_text("no such user")
    expect(page.locator(".stat", has_text="Dead letters")).to_contain_text("1in graveyard")
    console.button("Redrive").click()
    (message,) = queue.receive(wait=30)
    assert message.body == 1
    expect(console.card("Dead letters")).to_contain_text("No dead letters")
    queue.reject(message)
    page.get_by_label("Select all shown").check()
    console.confirm("Delete selected")
    assert client.queue("graveyard").peek() == []


def test_queue__is_sent_to_browsed_paused_and_purged(console, client):
    queue = client.queue("actions")
    queue.create()
    page = console.open("queues/actions?tab=messages", "client")
    console.confirm("Send", text='{"id": 9007199254740993}')
    expect(console.card("Messages")).to_contain_text('{"id":9007199254740993}')
    assert [(one.body, one.tries) for one in queue.peek()] == [({"id": 2**53 + 1}, 0)]
    page.get_by_label("State").select_option("delayed")
    expect(console.card("Messages")).to_contain_text("No messages")
    console.confirm("Pause")
    assert queue.settings()["paused"]
    console.button("Resume").click()
    wait_until("the queue is resumed", lambda: not queue.settings()["paused"], 30)
    console.confirm("Purge")
    assert queue.peek() == []
    queue.send(1)
    queue.receive()
    page.get_by_role("link", name="Summary").click()
    for text in ("shop", this_process(), "Working"):
        expect(console.card("Consumers")).to_contain_text(text)


def test_queue__is_created_opens_with_its_history_and_is_deleted(console, client, cluster):
    name = f"new/{HTML}"
    page = console.open("queues", "client")
    console.confirm("Create queue", text=name)
    expect(page.get_by_role("heading", level=1)).to_have_text(name)
    client.queue(name).send(1)
    url = f"{cluster.url('queue-1')}/v1/queues/{quote(name, safe='')}/history"
    headers = {"Authorization": f"Bearer {TOKENS['viewer']}"}

    def has_history():
        return sum(one["ready"] for one in request("GET", url, headers=headers).body["samples"]) > 1

    wait_until("two samples", has_history, 30)
    with page.expect_response("**/history"):
        page.reload()
    expect(console.card("Rates").locator(".u-value").nth(1)).to_have_text("0/s", timeout=2_500)
    console.confirm("Delete queue")
    expect(console.card("All queues")).not_to_contain_text(name)


def test_queue_without_a_quorum__says_so(new_console, tmp_path, request):
    cluster = Cluster(tmp_path / "data", (1, 3, 1))
    request.addfinalizer(cluster.stop)
    cluster.start()
    with sync.connect(cluster.endpoints()) as client:
        client.queue("mails").create()
    console = new_console(cluster.url("queue-1"))
    with frozen(cluster, "queue-2"), frozen(cluster, "queue-3"):
        page = console.open("queues/mails", None)
        expect(page.get_by_role("alert")).to_contain_text("The queue has no quorum")


def test_ring__shows_every_partition_and_links_to_its_elections(console):
    page = console.open("queues?tab=ring", "viewer")
    expect(page.locator(".ring .partition")).to_have_count(32)
    expect(page.locator(".ring .tokens")).to_have_count(3)
    console.card("Partitions").get_by_role("link", name="5", exact=True).click()
    expect(console.card("Elections")).to_contain_text("elected")
    expect(console.card("Timeline")).to_contain_text("queue-3")


@pytest.mark.smoke
def test_cache__shows_a_keys_states_and_deletes_by_key_and_by_prefix(console, client):
    key = f"page/{HTML}"
    client.cache.set(key, HTML, ttl=7_200)
    for other in ("page/a", "page/b", "kept"):
        client.cache.set(other, 1)
    page = console.open("cache?prefix=page/", "client")
    page.get_by_role("link", name=key).click()
    expect(console.card("Value")).to_contain_text("<img src=x")
    expect(console.card("Value")).to_contain_text("in 1 h 59 min")
    expect(console.card("MESI state on each node")).to_contain_text("Invalid")
    console.confirm("Delete")
    assert client.cache.get(key) is None
    page.go_back()
    console.confirm("Delete by prefix")
    expect(page.get_by_text("Deleted 2 keys")).to_be_visible()
    assert [client.cache.get(one) for one in ("page/a", "kept")] == [None, 1]


@pytest.mark.parametrize("role", TOKENS)
def test_roles__enable_only_the_actions_that_the_nodes_allow(console, client, role):
    client.queue("roles").create()
    with client.lock("roles"):
        console.open("locks/roles", role)
        expect(console.card("Holders")).to_contain_text("shop")
        assert console.button("Force-release").is_enabled() == (role == "admin")
    console.open("queues/roles", None)
    assert console.button("Purge").is_enabled() == (role != "viewer")
    url = f"{console.url}/ui/api/roles/queue/v1/queues/roles/purge"
    reply = request("POST", url, headers={"Authorization": f"Bearer {TOKENS[role]}"})
    assert reply.status == (403 if role == "viewer" else 200)


def test_scoped_token__sees_only_its_names_and_actions(console, client, cluster):
    for name in ("team/a", "rival/a"):
        client.queue(name).create()
        client.cache.set(name, 1)
    page = console.open("", None)
    console.sign_in(SCOPED_TOKEN)
    expect(page.get_by_text("Limited to team/…")).to_be_visible()
    expect(console.card("Nodes").get_by_text("Ready", exact=True)).to_have_count(8)
    for section in ("cache", "queues"):
        console.open(section, None)
        expect(page.get_by_role("link", name="team/a")).to_be_visible()
        assert "rival" not in page.content()
    console.open("queues/team%2Fa", None)
    expect(console.button("Send")).to_be_enabled()
    expect(console.button("Purge")).to_be_disabled()
    console.open("cache/rival%2Fa", None)
    expect(console.card("Value")).to_contain_text("does not allow cache.read")
    expect(console.button("Delete")).to_be_disabled()
    assert "by=team" not in (cluster.data_dir / "logs/lock-1.log").read_text()


@pytest.mark.smoke
def test_node_that_stops__is_named_and_the_other_pages_keep_working(console, cluster):
    page = console.open()
    expect(console.card("Nodes").get_by_text("Ready", exact=True)).to_have_count(8)
    with frozen(cluster, "lock-1"):
        expect(console.card("Problems")).to_contain_text("lock-1 is unreachable")
        page.get_by_role("link", name="Locks", exact=True).click()
        expect(console.card("Held locks").locator(".empty, table")).to_be_visible()
    expect(page.get_by_text("All nodes healthy")).to_be_visible()


def test_serving_node_that_is_killed__is_reported_until_it_is_back(console, cluster):
    page = console.open()
    expect(page.get_by_text("All nodes healthy")).to_be_visible()
    with ExitStack() as stack:
        pid = cluster.pid("cache-1")
        assert pid
        cluster.process.send_signal(signal.SIGSTOP)  # or `dss up` would restart the node at once
        stack.callback(cluster.process.send_signal, signal.SIGCONT)
        os.kill(pid, signal.SIGKILL)
        alert = page.get_by_role("alert")
        expect(alert).to_contain_text("The connection to cache-1 is lost")
        expect(alert.get_by_role("link")).to_have_count(7)
    expect(page.get_by_text("All nodes healthy")).to_be_visible()


def test_split_vote_and_its_remediation__are_visible_on_the_timeline(new_console, tmp_path):
    env = {"ALLOW_TEST_MODE": "1", "TEST_MODE": "split-vote-no-backoff"}
    split = Cluster(tmp_path, (3, 1, 1), env)
    try:
        split.start(wait=False)
        console = new_console(split.url("lock-1"))
        wait_until("the node is up", lambda: request("GET", f"{console.url}/healthz")[0], 90)
        page = console.open("raft", None)
        expect(page.get_by_role("alert")).to_contain_text("The vote is split")
        expect(page.locator(".timeline .split").first).to_be_visible()
        console.open("overview", None)
        expect(console.card("Problems")).to_contain_text("no leader")

        endpoints = ",".join(split.urls("lock"))
        fixed = dss("doctor", "--endpoints", endpoints, "--window", "10", "--fix", timeout=150)
        assert fixed.returncode == 0, fixed.stdout
        split.wait_ready()
        console.open("raft", None)
        expect(console.card("Remediation restarts")).to_contain_text("dss doctor --fix")
        expect(page.locator(".timeline .restart")).to_have_count(1)
    finally:
        split.stop()


def test_keyboard__reaches_the_search_and_the_theme_persists(console):
    page = console.open("locks")
    expect(page.get_by_role("searchbox")).to_be_visible()
    page.keyboard.press("/")
    page.keyboard.type("a b")
    page.wait_for_url(f"**/#/locks?prefix={quote('a b')}")
    background = "getComputedStyle(document.body).backgroundColor"
    light = page.evaluate(background)
    console.button("Theme: system").press("Enter")
    console.button("Theme: light").press("Enter")
    page.reload()
    expect(console.button("Theme: dark")).to_be_visible()
    assert page.evaluate(background) != light


def test_phone__needs_no_sideways_scrolling(console, client):
    queue_with_dead_letters(client, "phone-" + "x" * 80, ["y" * 200])
    console.page.set_viewport_size({"width": 375, "height": 700})
    page = console.open()
    for route in (
        "overview",
        "locks",
        "queues",
        f"queues/phone-{'x' * 80}?tab=dead",
        "cache",
        "raft",
    ):
        console.open(route, None)
        expect(page).to_have_title(
            f"{route.capitalize() if '/' not in route else 'phone-' + 'x' * 80} · DSS"
        )
        expect(page.get_by_text("Loading…")).to_have_count(0)
        assert page.evaluate("document.documentElement.scrollWidth") == 375, route
