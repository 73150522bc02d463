"""The web console never shows a failed or outdated read as a fact.

A page is either loaded during a fault, or is open when the fault begins. The browser's clock is
advanced to the next poll, so that no test waits for an interval or a timeout.
"""

import itertools
import json
import re
import signal
import time
from contextlib import contextmanager
from hashlib import sha256
from urllib.parse import urlsplit

import pytest
from console_page import SCOPED_TOKEN, TOKENS, expect

from dss.client import sync
from helpers.processes.dss_serve import Serve
from helpers.waiting import wait_until
from tools.cluster.http import http

pytestmark = pytest.mark.ui

PAGES = {
    "overview": "mails: 1 dead letter",
    "locks": "importer",
    "locks/orders": "Still held",
    "queues": "mails",
    "queues?tab=ring": "No partition is moving",
    "queues/mails": "Busiest keys",
    "queues/mails?tab=messages&key=tenant": "waiting-mail",
    "queues/mails?tab=workers": "No worker is connected",
    "queues/mails?tab=dead": "failed-mail",
    "queues/mails?tab=history": "failed-mail",
    "tasks?search=mail": "waiting-mail",
    "workers": "No worker is connected",
    "schedules": "yearly-report",
    "cache": "price",
    "cache/price": "1234",
    "raft": "elected",
}
"""Each page's route, and a text that it shows once it has loaded."""
REFUSAL = "the test refuses this read"
DASH = "\N{EN DASH}"
API = "**/ui/api/**"
LONGEST_POLL_MS = 30_000
SNAPSHOT = """app => ({
    banner: app.querySelector("main > .read-problem")?.textContent ?? "",
    text: app.innerText,
    current: [...app.querySelectorAll("main :is(.empty, .stat, .badge, table, .facts, svg)")]
        .filter((one) => !one.closest(".outdated")).map((one) => one.textContent),
})"""


class Server(Serve):
    """`dss serve` with tokens that a test can change."""

    def __init__(self, folder):
        super().__init__(folder)
        self._tokens_file = folder / "tokens.json"
        self.accept(TOKENS)

    def accept(self, tokens):
        entries = [
            {"name": role, "role": role, "sha256": sha256(token.encode()).hexdigest()}
            for role, token in tokens.items()
        ]
        new = self._tokens_file.with_suffix(".new")
        new.write_text(json.dumps(entries))
        new.replace(self._tokens_file)

    def start(self):
        super().start(AUTH_TOKENS_FILE=str(self._tokens_file))

    @contextmanager
    def stopped(self):
        self.kill()
        try:
            yield
        finally:
            self.start()

    @contextmanager
    def frozen(self):
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)


@pytest.fixture(scope="module")
def server(tmp_path_factory):
    """A server on which every page has something to show."""
    started = Server(tmp_path_factory.mktemp("outages"))
    try:
        started.start()
        with sync.connect(started.url, token=TOKENS["client"], name="importer") as client:
            queue = client.queue("mails")
            queue.create(fair=True, history=3_600)
            queue.send("failed-mail")
            queue.reject(*queue.receive(wait=30), reason="no such user")
            queue.send("waiting-mail", key="tenant", delay=7_000)
            schedule = {"name": "yearly-report", "cron": "@yearly", "body_text": "1"}
            url = f"{started.url}/v1/queues/mails/schedule"
            assert http("PUT", url, schedule, token=TOKENS["client"]).status < 300
            marker = {"run_s": time.time(), "cron": "@daily", "next_s": time.time() + 86_400}
            client.cache.set("dss/schedules/mails/daily-report", marker)
            client.cache.set("price", 1234)
        yield started
    finally:
        started.kill()


@pytest.fixture
def owner(server):
    with sync.connect(server.url, token=TOKENS["client"], name="importer") as client:
        yield client


@pytest.fixture
def tab(new_console, server):
    """A signed-in console whose clock the test can advance."""
    console = new_console(server.url)
    console.page.clock.install()
    console.open("raft")
    wait_for_page(console, "raft")
    return console


@pytest.fixture
def held_lock(owner):
    owner.lock("orders", wait=90).acquire()


def wait_for_page(console, route):
    main = console.page.locator("main")
    expect(main).to_contain_text(PAGES[route])
    expect(main.get_by_text(re.compile("Loading…|Checking|Searching…"))).to_have_count(0)
    expect(main.locator(".read-problem, .outdated")).to_have_count(0)


def visit(console, route):
    """Open a page without a reload, and without the data of its previous visit."""
    console.open("nowhere", None)
    expect(console.page.get_by_text("There is no such page")).to_be_visible()
    console.open(route, None)


def advance_until(console, condition):
    """Let the browser's time pass until `condition()` is true, and return its result."""
    # A slow machine needs longer to respond, before the next leap makes the reads time out.
    pauses_ms = itertools.count(100, 200)

    def attempt():
        console.page.clock.fast_forward(LONGEST_POLL_MS)
        console.page.wait_for_timeout(next(pauses_ms))
        return condition()

    return wait_until("the page reports the fault", attempt, 60)


def check_outage(console, banner=""):
    """Wait for a banner with that text, check that nothing looks current, and return the text."""

    def with_banner():
        snapshot = console.page.locator("#app").evaluate(SNAPSHOT)
        return snapshot["banner"] and banner in snapshot["banner"] and snapshot

    snapshot = advance_until(console, with_banner)
    assert snapshot["current"] == []
    assert not re.search(r"[Hh]ealthy|\bReady\b", snapshot["text"])
    return snapshot["text"]


def refuse(status):
    return lambda route: route.fulfill(status=status, json={"detail": REFUSAL})


@contextmanager
def intercepted(page, handler):
    page.route(API, handler)
    try:
        yield
    finally:
        page.unroute(API)


def recover(console, route):
    # The page may already have recovered by itself.
    console.page.locator("main > .read-problem button").evaluate_all("all => all[0]?.click()")
    wait_for_page(console, route)


@pytest.mark.parametrize("fault", ["frozen", "disconnected", 503, 403])
def test_fault_that_begins_later__leaves_no_page_current_until_it_ends(
    tab, server, held_lock, fault
):
    page = tab.page
    faults = {
        "frozen": server.frozen,
        # The browser's view of a stopped server, without a restart for each page.
        "disconnected": lambda: intercepted(page, lambda route: route.abort("connectionrefused")),
    }
    for route, text in PAGES.items():
        visit(tab, route)
        wait_for_page(tab, route)
        with faults[fault]() if fault in faults else intercepted(page, refuse(fault)):
            shown = check_outage(tab, "" if fault in faults else REFUSAL)
        # The last data stays, unless it is forbidden now. The overview has no last verdict.
        assert (text in shown) == (fault != 403 and route != "overview"), route
        recover(tab, route)


def test_server_that_stops__turns_the_overviews_warnings_into_unknown(tab, server, tmp_path):
    page = tab.open("overview", None)
    wait_for_page(tab, "overview")
    with server.stopped():
        check_outage(tab, f"The connection to 127.0.0.1:{server.port} is lost")
        expect(tab.card("Problems").get_by_role("listitem")).to_have_text(
            ["UnknownThe state of the cluster is unknown"]
        )
        # The nodes of `dss serve` have only internal ports, and have stopped with it.
        expect(page.get_by_role("alert").get_by_role("link")).to_have_count(0)
        tab.check_widths(tmp_path / "stopped")
    wait_for_page(tab, "overview")


@pytest.mark.parametrize("fault", ["frozen", "stopped"])
def test_page_that_is_opened_during_an_outage__shows_no_data(tab, server, fault):
    with getattr(server, fault)():
        for route in PAGES:
            visit(tab, route)
            check_outage(tab)
            assert not tab.page.locator(".empty", has_not_text="No requests yet").count(), route


def reads_of(console, route):
    """Return the paths that a page reads, apart from those of the frame."""
    paths = set()

    def record(request):
        paths.add(urlsplit(request.url).path)

    console.open("nowhere", None)
    expect(console.page.get_by_text("There is no such page")).to_be_visible()
    console.page.on("request", record)
    console.open(route, None)
    wait_for_page(console, route)
    console.page.remove_listener("request", record)
    return [path for path in paths if re.search("/v1/(?!cluster$|node$)", path)]


@pytest.mark.parametrize("status", [503, 403])
def test_any_one_read_that_is_refused__is_reported_on_its_page(tab, held_lock, status):
    page = tab.page
    for route in PAGES:
        paths = reads_of(tab, route)
        assert paths, route
        # The tabs of a queue share the reads of its heading.
        shared = ("/mails", "/stats", "/consumers", "/mails/history") if "mails?" in route else ()
        for path in sorted(path for path in paths if not path.endswith(shared)):
            pattern = re.compile(re.escape(path) + r"(\?|$)")
            page.route(pattern, refuse(status))
            visit(tab, route)
            expect(page.locator("main"), f"{route}: {path}").to_contain_text(REFUSAL)
            expect(page.get_by_text("Healthy", exact=True)).to_have_count(0)
            page.unroute(pattern)


def test_read_that_fails_later__greys_only_its_own_data_and_withdraws_its_badge(
    tab, held_lock, tmp_path
):
    page = tab.open("locks/orders", None)
    expect(page.locator(".page-header .badge")).to_have_text("exclusive")
    page.route("**/explain", refuse(503))
    advance_until(tab, page.get_by_text(REFUSAL).count)
    expect(page.locator(".outdated").last).to_contain_text("importer")
    expect(page.locator(".page-header .badge")).to_have_count(0)
    expect(page.get_by_text("All nodes healthy")).to_be_visible()
    tab.check_widths(tmp_path / "lock")

    page.route("**/locks?*", refuse(503))
    tab.open("locks", None)
    expect(tab.card("Held locks")).to_contain_text(REFUSAL)
    expect(page.locator(".outdated")).to_have_count(0)
    tab.check_widths(tmp_path / "locks")


def test_running_task_that_cannot_be_read__has_a_notice_and_a_stopped_timer(tab, tmp_path):
    attempt = {"queue": "mails", "id": "1-99", "name": "send", "task_id": "t", "running_ms": 61_000}
    running = {"items": [attempt], "total": 1, "missing_nodes": []}
    page = tab.page
    page.route("**/queues:running", lambda route: route.fulfill(json=running))
    page.route("**/tasks/status?*", refuse(503))
    tab.open("workers", None)
    card = tab.card("Running tasks")
    card.get_by_role("button", expanded=False).click()
    expect(card).to_contain_text("The task's current status could not be read")
    expect(card).to_contain_text("ArgumentsUnknown")
    page.route("**/queues:running", refuse(503))
    advance_until(tab, card.locator(".outdated").count)
    page.clock.fast_forward("30:00")
    card.get_by_role("checkbox").last.check()  # This renders the row again.
    expect(card.locator(".state")).to_contain_text(["State", "for 1 min"])
    tab.check_widths(tmp_path / "running")


def test_read_that_hangs__is_reported_as_late_before_it_times_out(tab, tmp_path):
    page = tab.open("queues", None)
    wait_for_page(tab, "queues")
    page.route("**/queues?*", lambda route: None)
    page.clock.pause_at(time.time() + 600)

    def is_late():
        page.clock.run_for(1_000)
        return tab.card("All queues").get_by_text("The response is late").count()

    wait_until("the read is late", is_late, 60)
    expect(tab.card("All queues").locator(".outdated")).to_contain_text("mails")
    tab.check_widths(tmp_path / "late")
    expect(tab.card("All queues")).not_to_contain_text("1 queue")


@pytest.mark.parametrize("role", ["lock", "cache"])
def test_node_whose_status_is_refused__is_unknown_and_counts_as_no_zero(tab, role, tmp_path):
    page = tab.page
    page.route(f"**/nodes/{role}-1/v1/node?*", refuse(429))
    page.reload()
    tab.open("overview", None)
    expect(tab.card("Problems")).to_contain_text(f"The state of {role}-1 is unknown")
    expect(tab.row(f"{role}-1")).to_contain_text("Unknown")
    tab.check_widths(tmp_path / "overview")
    tab.open({"lock": "locks", "cache": "cache"}[role], None)
    expect(page.locator(".stat dt + dd").first).to_have_text(DASH)
    assert set(page.locator(".stat dt + dd").all_inner_texts()) == {DASH}
    tab.check_widths(tmp_path / role)


def test_workers_of_a_missing_node__are_not_reported_as_absent(tab):
    partial = {"items": [], "total": 0, "missing_nodes": ["queue-2"]}
    tab.page.route("**/queues:workers", lambda route: route.fulfill(json=partial))
    tab.open("workers", None)
    expect(tab.card("Workers")).to_contain_text("incomplete: queue-2 could not be read")
    expect(tab.card("Workers")).not_to_contain_text("No worker is connected")


def test_backlog_whose_workers_cannot_be_read__gets_no_guessed_advice(tab):
    backlog = {"name": "old", "ready": 1, "consumers": 1, "oldest_ready_age_ms": 90_000}
    tab.page.route("**/queues?sort=*", lambda route: route.fulfill(json={"items": [backlog]}))
    tab.page.route("**/queues:workers", refuse(503))
    tab.open("overview", None)
    problem = tab.card("Problems").get_by_role("listitem").filter(has_text="old:")
    expect(problem).to_contain_text("The cause is unknown")


def test_overview__is_healthy_only_after_every_check(tab):
    page, held = tab.page, []
    page.route("**/queues?sort=*", lambda route: route.fulfill(json={"items": []}))
    page.route("**/locks:waits", lambda route: held.append(route), times=1)
    tab.open("overview", None)
    expect(tab.card("Problems")).to_contain_text("Reading the locks…")
    expect(page.get_by_text("Healthy", exact=True)).to_have_count(0)
    held[0].continue_()
    expect(page.get_by_text("Healthy", exact=True)).to_be_visible()


def test_overview__lists_overdue_schedules_of_both_kinds(tab, owner, tmp_path):
    def overdue(route):
        """Pretend that the schedules which are due within centuries have missed their runs."""
        found = route.fetch(url=route.request.url.replace("due_by_ms=", "due_by_ms=1")).json()
        for item in found["items"]:
            item["next_run_ms"] = 1_000 * (time.time() - 7_230)
        route.fulfill(json=found)

    key = "dss/schedules/mails/abandoned"
    owner.cache.set(key, {"run_s": 1, "cron": "@hourly", "next_s": time.time() - 3_630})
    try:
        tab.page.route("**/queues:schedules?due_by_ms=*", overdue)
        page, problems = tab.open("overview", None), tab.card("Problems")
        expect(problems).to_contain_text("mails: the schedule abandoned is overdue by 1 h")
        expect(problems).to_contain_text("mails: the schedule yearly-report is overdue by 2 h")
        expect(problems).not_to_contain_text("daily-report")
        tab.check_widths(tmp_path / "overview")
        problems.get_by_role("link", name="abandoned").click()
        expect(tab.row("abandoned")).to_contain_text("Overdue by 1 h")
        page.unroute_all(behavior="wait")
    finally:
        owner.cache.delete(key)


def test_overview__says_that_it_checks_only_some_of_very_many_schedules(tab, owner):
    marker = {"run_s": 1, "cron": "@daily"}
    markers = {f"dss/schedules/many/{number}": marker for number in range(201)}
    owner.cache.set_many(markers)
    try:
        tab.open("overview", None)
        expect(tab.card("Problems")).to_contain_text("Only 200 schedules of workers were checked")
    finally:
        owner.cache.delete_many(markers)


def test_revoked_token__leaves_no_dialog_or_data_over_the_sign_in_page(new_console, server):
    console = new_console(server.url)
    page = console.open("queues/mails?tab=messages", "client")
    console.button("Cancel message").click()
    expect(page.get_by_role("dialog")).to_be_visible()
    server.accept({"admin": TOKENS["admin"]})
    try:
        expect(page.get_by_text("The cluster rejected the token")).to_be_visible()
        expect(page).to_have_title("Sign in · DSS")
        assert "mail" not in page.content()
        console.sign_in(TOKENS["admin"])
        expect(console.card("Messages")).to_contain_text("waiting-mail")
        expect(page.locator("dialog")).to_have_count(0)
    finally:
        server.accept(TOKENS)
        wait_until("the token is accepted again", lambda: accepts(server, TOKENS["client"]), 60)


def accepts(server, token):
    return http("GET", f"{server.url}/v1/node", token=token).status == 200


def test_cache_key_that_the_token_may_not_read__is_refused_once(console):
    page, reads = console.page, []
    page.clock.install()
    page.on("request", lambda request: "cache:line" in request.url and reads.append(request.url))
    console.open("cache/rival%2Fa", None)
    console.sign_in(SCOPED_TOKEN)
    states = console.card("MESI state on each node")
    expect(states).to_contain_text("does not allow cache.read")
    expect(states.locator(".badge")).to_have_count(0)
    with page.expect_response("**/v1/cluster"):
        page.clock.fast_forward(LONGEST_POLL_MS)
    assert len(reads) == len(set(reads))
