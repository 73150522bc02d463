"""The web console shows limits, busiest keys and why messages wait."""

import pytest
from console_page import HTML, SCOPED_TOKEN, expect

pytestmark = pytest.mark.ui

HOURLY = {"count": 1, "per_ms": 3_600_000}


def test_fair_queue__shows_its_limits_and_its_keys_as_text(console, new_queue):
    rate = {"count": 600, "per_ms": 60_000, "burst": 50}
    queue = new_queue("fair/exports", fair=True, key_max_in_flight=1, rate=rate)
    for number in range(4):
        queue.send(number, key=HTML)
    queue.receive()
    queue.send("keyless")
    queue.send("long", key="\u202e" + "k" * 200)
    page = console.open("queues/fair%2Fexports", "viewer")
    for text in ("600 per min, in bursts of up to 50", "1 in flight", "hold back 3 messages"):
        expect(console.card("Limits")).to_contain_text(text)
    expect(page.locator(".stats")).to_contain_text("3 throttled")
    keys = console.card("Busiest keys")
    first = keys.get_by_role("row").nth(1).get_by_role("cell")
    expect(first).to_have_text([HTML, "Concurrency limit per key", "3", "1"])
    for text in ("No key", "\\u202ekkk"):
        expect(keys).to_contain_text(text)
    queue.create(rate=None, key_max_in_flight=None)
    expect(console.card("Limits")).to_have_count(0)


def test_token_that_may_not_peek__sees_the_limits_but_no_keys(console, new_queue):
    new_queue("team/fair", fair=True, key_rate=HOURLY)
    console.open("queues/team%2Ffair", None)
    console.sign_in(SCOPED_TOKEN)
    expect(console.card("Limits")).to_contain_text("1 per h")
    expect(console.card("Busiest keys")).to_have_count(0)


def test_waiting_messages__say_why(console, new_queue):
    queue = new_queue("reasons", fair=True, ordered=True, key_rate=HOURLY)
    for key in "aaa":
        queue.send(key, key=key)
    queue.send("later", delay=7_000)
    console.open("queues/reasons?tab=messages")
    reasons = console.card("Messages").locator(".state small")
    expect(reasons.first).to_have_text("no worker is connected")
    queue.ack(queue.receive()[0])
    queue.send("b", key="b")
    others = ["an earlier message", "due in 1 h"]
    expect(reasons).to_contain_text(["key's rate limit", *others, "no worker has received it"])
    queue.pause()
    expect(reasons).to_contain_text(["the queue is paused", *others, "the queue is paused"])


def test_old_limited_backlogs__are_problems_only_if_the_consumers_cause_them(console, new_queue):
    def aged_list(route):
        found = route.fetch(url=f"{route.request.url}&prefix=old-").json()
        for item in found["items"]:
            item["oldest_ready_age_ms"] += 600_000
        route.fulfill(json=found)

    rated = new_queue("old-rate", 9, rate=HOURLY)
    rated.ack(rated.receive()[0])
    busy = new_queue("old-busy", 9, max_in_flight=1)
    busy.ack(busy.receive()[0])
    busy.receive()
    between = new_queue("old-between-messages", 9, max_in_flight=1)
    between.ack(*between.receive())
    slow = new_queue("old-slow", 9, max_in_flight=3)
    slow.ack(slow.receive(max=2)[0])
    new_queue("old-hung", 9, max_in_flight=1).receive()
    new_queue("old-dead", 9, rate=HOURLY)
    # Each queue has had its first message in flight for ten minutes.
    history = {"samples": [{"ago_ms": ms, "leased": 1, "acked": 0} for ms in (600_000, 5_000)]}
    console.page.route("**/history", lambda route: route.fulfill(json=history))
    console.page.route(lambda url: "sort=age" in url, aged_list)
    console.open()
    problems = console.card("Problems").get_by_role("listitem").filter(has_text="old-")
    for name, advice in {"slow": "Add more", "hung": "they hang", "dead": "no consumer"}.items():
        expect(problems.filter(has_text=f"old-{name}")).to_contain_text(advice)
    expect(problems).to_have_count(3)
    console.page.unroute_all(behavior="wait")
