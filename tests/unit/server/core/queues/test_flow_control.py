"""Limits, fairness and unique ids. `Bench` repeats each command on a restored snapshot."""

import pytest
from machine_bench import Bench, deliveries_of, restored

from dss.base.limits import FLOW_LIMIT_MAX
from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.queues import commands as c
from dss.server.core.queues.commands import Rate

HOUR_MS = 3_600_000


def bench_with(keys="", **settings):
    """Return a queue with one message for each character of `keys`. "-" means no key."""
    bench = Bench(visibility_ms=HOUR_MS, **settings)
    if keys:
        send(bench, keys)
    return bench


def send(bench, keys, **options):
    messages = (c.Message(b"x", key=None if key == "-" else key) for key in keys)
    items = tuple(c.MessageWithOptions(message, **options) for message in messages)
    return bench.do(c.SendUnique("jobs", 1, items))[1]


def served(bench, count=100):
    return "".join(one.key or "-" for one in bench.receive(count))


@pytest.mark.parametrize("limit", [{"max_in_flight": 2}, {"fair": True, "key_max_in_flight": 2}])
@pytest.mark.parametrize("ending", ["ack", "reject", "release", "delayed retry", "expiry"])
def test_end_of_a_lease__frees_its_slot_and_wakes_consumers(limit, ending):
    bench = bench_with("aaaaa", **limit)
    first = deliveries_of(*bench.do(c.Receive("jobs", 1, 50))[1])
    assert (served(bench), bench.machine.throttled("jobs")) == ("a", 3)
    bench.machine.take_ready()
    bench.now_ms += 50 if ending == "expiry" else 0
    commands = {
        "ack": c.Ack("jobs", first),
        "reject": c.Reject("jobs", first),
        "release": c.Release("jobs", first),
        "delayed retry": c.Nack("jobs", first, 60_000),
        "expiry": c.Expire(),
    }
    bench.do(commands[ending])
    assert (bench.machine.take_ready(), bench.machine.ready("jobs")) == (["jobs"], 1)
    assert bench.do(c.Ack("jobs", first))[1].stale == (0,)
    assert served(bench) == "a"


@pytest.mark.parametrize("name", ["max_in_flight", "key_max_in_flight"])
def test_changed_concurrency_limit__counts_existing_leases_and_revokes_none(name):
    bench = bench_with("a" * 9, fair=True)
    bench.receive(3)
    for limit, allowed in ((1, 0), (5, 2), (None, 4)):
        bench.change(fair=True, **{name: limit})
        assert bench.machine.ready("jobs") == allowed == len(served(bench))


@pytest.mark.parametrize("name", ["rate", "key_rate"])
def test_rate__delivers_at_each_timer_and_not_before(name):
    bench = bench_with("a" * 6, fair=True, **{name: Rate(3, 1_000, 2)})
    assert served(bench) == "aa"
    for due_ms in (1_334, 1_667, 2_000):
        assert bench.machine.next_due_ms() == restored(bench.machine).next_due_ms() == due_ms
        bench.now_ms = due_ms - 1
        assert served(bench) == ""
        bench.now_ms = due_ms
        assert served(bench) == "a"


@pytest.mark.parametrize("name", ["rate", "key_rate"])
def test_changed_rate__adds_no_tokens_and_leaves_no_debt(name):
    bench = bench_with("a" * 60, fair=True, **{name: Rate(1_000, burst=50)})
    assert len(served(bench)) == 50
    bench.change(fair=True, **{name: Rate(1, 10_000, 500)})
    assert served(bench) == ""
    bench.now_ms += 10_000
    assert served(bench) == "a"
    bench.change(fair=True)
    assert len(served(bench)) == 9


def test_highest_rate__still_works_after_a_century():
    bench = bench_with("ab", fair=True, rate=Rate(FLOW_LIMIT_MAX, 1), key_rate=Rate(10**6, 1))
    bench.now_ms += 100 * 365 * 24 * HOUR_MS
    assert (served(bench, 1), served(bench)) == ("a", "b")


def test_key_without_messages__keeps_its_bucket_until_that_is_full():
    bench = bench_with("a", fair=True, key_rate=Rate(1, 5_000))
    bench.do(c.Ack("jobs", deliveries_of(*bench.receive())))
    send(bench, "a")
    assert served(bench) == ""
    bench.do(c.Purge("jobs"))
    assert bench.machine.memory_of("jobs") > 0
    bench.now_ms = bench.machine.next_due_ms()
    bench.do(c.Expire())
    assert (bench.machine.memory_of("jobs"), bench.machine.next_due_ms()) == (0, None)


@pytest.mark.slow
@pytest.mark.smoke
def test_more_refills_than_one_entry_handles__continue_in_the_next():
    bench = bench_with(fair=True, key_rate=Rate(1))
    for first in (0, 600):
        for _ in range(2):
            send(bench, map(str, range(first, first + 600)))
        assert len(bench.receive(1_000)) == 600
    bench.now_ms += 1_000
    bench.do(c.Expire())
    assert bench.machine.ready("jobs") == DUE_ITEMS_MAX
    bench.do(*bench.machine.due(bench.now_ms))
    assert bench.machine.ready("jobs") == 1_200


def test_refills_of_several_queues__share_one_limit_and_the_longest_wait_ends_first(monkeypatch):
    monkeypatch.setattr("dss.server.core.queues.partition.DUE_ITEMS_MAX", 4)
    bench = Bench()
    for name in "zxy":
        bench.do(c.Configure(name, 1, 1, c.QueueSettings(fair=True, key_rate=Rate(1))))
        bench.do(c.Send(name, 1, tuple(c.Message(b"x", key=key) for key in "aabbcc")))
        assert len(bench.receive(9, name)) == 3
        bench.now_ms += 1
    bench.now_ms += 1_000
    for ready in ([3, 1, 0], [3, 3, 2], [3, 3, 3]):
        bench.do(*bench.machine.due(bench.now_ms))
        assert list(map(bench.machine.ready, "zxy")) == ready


@pytest.mark.slow
@pytest.mark.smoke
def test_new_limit_for_many_keys__holds_at_once_and_is_counted_over_several_entries():
    bench = bench_with(fair=True)
    for first in [0, 900, 1_800] * 2:
        send(bench, map(str, range(first, first + 900)))
    bench.change(fair=True, key_max_in_flight=1)
    for throttled in (DUE_ITEMS_MAX, 2 * DUE_ITEMS_MAX):
        assert bench.machine.throttled("jobs") == throttled
        bench.do(*bench.machine.due(bench.now_ms))
    assert (bench.machine.throttled("jobs"), bench.machine.next_due_ms()) == (2_700, None)
    bench.change(fair=True)
    assert [len(bench.receive(900)) for _ in range(3)] == [900] * 3
    bench.change(fair=True, key_max_in_flight=1)
    assert (bench.machine.ready("jobs"), served(bench)) == (0, "")


@pytest.mark.parametrize("stale", [(2, 1), (3, 7), (4, 0), (4, 1), (1, 1), (0, 1), (99, 1)])
def test_fair_ack_with_a_stale_delivery__acknowledges_only_the_others(stale):
    bench = bench_with("abcd", fair=True)
    bench.receive(3)
    bench.do(c.Ack("jobs", ((1, 1),)))
    [(_, settled)] = bench.machine.apply(1, bench.now_ms, [c.Ack("jobs", ((2, 1), stale))])
    assert settled.stale == (1,)
    assert [one.sequence for one in bench.machine.messages("jobs")] == [3, 4]


def test_bound_of_the_next_timer__is_corrected_when_due_without_a_log_entry():
    bench = bench_with("ab", fair=True)
    bench.do(c.Ack("jobs", deliveries_of(*bench.receive())))
    assert bench.machine.due_bound_ms() == bench.now_ms + HOUR_MS
    assert (bench.machine.due(bench.now_ms + HOUR_MS), bench.machine.due_bound_ms()) == ([], None)


def test_fair_queue__serves_by_priority_and_then_by_fewest_leases():
    bench = bench_with("aaaaa", fair=True)
    assert served(bench, 3) == "aaa"
    send(bench, "bbbbc")
    send(bench, "a", priority=1)
    assert served(bench) == "abcbbbaa"


def test_one_consumer__rotates_through_the_keys():
    bench, order = bench_with("aaabb--", fair=True), ""
    while taken := bench.receive():
        order += taken[0].key or "-"
        bench.do(c.Ack("jobs", deliveries_of(*taken)))
    assert order == "ab-ab-a"


def test_throttled_key__blocks_neither_lower_priorities_nor_messages_without_a_key():
    bench = bench_with("b---", fair=True, key_max_in_flight=1, key_rate=Rate(1))
    send(bench, "aaa", priority=9)
    assert bench.machine.ready("jobs") == 5
    assert served(bench) == "ab---"


def test_full_response__takes_no_token_for_the_message_that_does_not_fit():
    bench = bench_with("ab", fair=True, rate=Rate(1, burst=2), key_rate=Rate(1))
    assert len(bench.do(c.Receive("jobs", 2, bytes_max=1))[1]) == 1
    assert served(bench) == "b"


def test_lagging_ttl_timers__neither_deliver_nor_absorb_a_send():
    bench = bench_with("a", fair=True)
    for _ in range(2):
        send(bench, "x" * DUE_ITEMS_MAX, ttl_ms=5)
    send(bench, "b", ttl_ms=5, unique_id="u")
    bench.now_ms += 5
    assert send(bench, "c", unique_id="u").duplicates == ()
    assert served(bench) == "ac"


def test_unique_id__merges_only_until_the_first_delivery():
    bench = bench_with()
    assert send(bench, "ab", unique_id="u") == c.SentWithOptions((1, 1), (1,))
    assert send(bench, "c", unique_id="u", dedup_id="d").sequences == (1,)
    running = deliveries_of(*bench.receive())
    assert send(bench, "c", unique_id="u", dedup_id="d").sequences == (1,)
    assert send(bench, "d", unique_id="u").sequences == (2,)
    bench.do(c.Nack("jobs", running))
    assert served(bench, 1) == "a"
    assert send(bench, "e", unique_id="u").sequences == (2,)
    bench.do(c.Withdraw("jobs", (2,)))
    assert send(bench, "f", unique_id="u").sequences == (3,)


def test_other_partition__delivers_nothing_of_a_limited_queue():
    bench = bench_with("a")
    bench.do(c.Configure("jobs", 1, 2, c.QueueSettings(max_in_flight=5), home=0))
    assert (served(bench), bench.machine.throttled_by("jobs", 0)) == ("", "partition")
    bench.do(c.Configure("jobs", 1, 3, c.QueueSettings()))
    assert served(bench) == "a"


def test_deleted_queue__leaves_no_memory_and_no_timer():
    bench = bench_with("aab", fair=True, rate=Rate(1), key_rate=Rate(1))
    send(bench, "c", unique_id="u")
    bench.receive()
    bench.do(c.Drop("jobs", 1))
    assert (bench.machine.is_empty, bench.machine.next_due_ms()) == (True, None)
