"""Only a start spends a token, keys share a rate equally, and pauses and limits always hold."""

import random
from collections import Counter, defaultdict

import pytest
from machine_bench import Bench, deliveries_of

from dss.server.core.queues import controls
from dss.server.core.queues.commands import (
    Ack,
    ChangeKey,
    Extend,
    KeySettings,
    Message,
    Pause,
    Rate,
    Receive,
    Release,
    Send,
)
from helpers.marks import slow_after


def starts_of(rate, tenants, end_ms, slots=1_000, batch=1):
    """Return the (time, key) of each start. A tenant is (task duration, share of expired tasks)."""
    machine, rng = Bench(fair=True, rate=rate, visibility_ms=10**7).machine, random.Random(0)
    starts, acks, now_ms = [], defaultdict(list), 1_000

    def do(command):
        return machine.apply(1, now_ms, [command])[0][1]

    do(Send("jobs", 1, tuple(Message(b"", key=key) for key in tenants for _ in range(20))))
    for now_ms in range(1_000, 1_000 + end_ms, 5):
        slots += len([do(ack) for ack in acks.pop(now_ms, ())])
        for one in do(Receive("jobs", min(batch, slots))) if slots else ():
            duration_ms, expired = tenants[one.key]
            skips = rng.random() < expired
            acks[now_ms + (5 if skips else duration_ms)] += [Ack("jobs", deliveries_of(one), skips)]
            starts += [] if skips else [(now_ms, one.key)]
            slots -= 1
            do(Send("jobs", 1, (Message(b"", key=one.key),)))
    return starts


@pytest.mark.parametrize("seed", slow_after(2, range(30)))
def test_tenants_with_any_durations_and_expired_tasks__use_the_rate_in_equal_shares(seed):
    rng = random.Random(seed)
    rate = Rate(rng.choice([10, 20]), burst=rng.choice([1, 2, 10, 50]))
    tenants = {
        key: (rng.choice([5, 150, 2_000, 60_000]), rng.choice([0, 0, 0.5]))
        for key in "abcde"[: rng.randint(2, 5)]
    }
    starts = starts_of(rate, tenants, 20_000, batch=rng.choice([1, 4, 16]))
    shares = Counter(key for _, key in starts)
    assert min(shares[key] for key in tenants) >= 0.9 * max(shares.values())
    assert len(starts) >= 0.88 * 20 * rate.count
    for first, (from_ms, _) in enumerate(starts):
        for count, (to_ms, _) in enumerate(starts[first:], 1):
            assert 1_000 * (count - rate.capacity) <= rate.count * (to_ms - from_ms)


def test_rate_that_is_never_reached__still_shares_the_workers():
    starts = starts_of(Rate(1_000), {"slow": (60_000, 0), "fast": (20, 0)}, 2_000, slots=8)
    assert Counter(key for _, key in starts)["slow"] == 4


def test_tenant_with_only_expired_tasks__does_not_hold_up_another():
    assert len(starts_of(Rate(2), {"expired": (5, 1), "live": (5, 0)}, 5_000)) >= 5


@pytest.mark.parametrize("limit", ["rate", "key_rate"])
def test_late_or_repeated_refund_or_expired_lease__allows_no_extra_start(limit):
    bench = Bench(fair=True, visibility_ms=1_500, **{limit: Rate(1)})
    bench.send(b"1", b"2", b"3", key="a")
    refund = Release("jobs", deliveries_of(*bench.receive()), unstarted=True)
    bench.do(refund)
    [late] = bench.receive()
    bench.do(refund)
    assert not bench.receive()
    bench.now_ms += 1_000
    assert bench.do(Receive("jobs", visibility_ms=10, provisional=True))[1]
    bench.do(Release("jobs", deliveries_of(late), unstarted=True))
    bench.now_ms += 999
    assert not bench.receive()


def test_expired_lease_of_a_draining_worker__is_an_attempt_but_no_crash():
    bench, receive = Bench(), Receive("jobs", provisional=True)
    bench.send(b"")
    lease = deliveries_of(*bench.do(receive)[1])
    bench.do(Extend("jobs", lease, 10, started=True, draining=True))
    bench.do(Extend("jobs", lease, 10))
    bench.now_ms += 10
    [one] = bench.do(receive)[1]
    assert (one.tries, one.lost_leases, one.interruptions) == (2, 0, 0)


@pytest.mark.parametrize("key", [None, "a"])
def test_timed_pause__shortens_no_other_pause(key):
    bench = Bench(fair=key is not None)
    bench.send(b"1", b"2", key="a")
    for duration_ms in (500, 10):
        bench.do(Pause("jobs", duration_ms, key))
    bench.now_ms += 499
    assert not bench.receive()
    bench.now_ms = bench.machine.next_due_ms()
    assert bench.receive()
    bench.change(fair=True, paused=key is None)
    bench.do(ChangeKey("jobs", "a", KeySettings(paused=key is not None), ("paused",)))
    bench.do(Pause("jobs", 10, key))
    bench.now_ms += 10
    assert not bench.receive()


def test_timed_pauses_and_settings_of_keys__have_separate_bounds(monkeypatch):
    monkeypatch.setattr(controls, "KEY_OVERRIDES_MAX", 1)
    monkeypatch.setattr(controls, "KEY_PAUSES_MAX", 1)
    bench = Bench(fair=True)

    def set_paused(key, paused=True):
        return bench.do(ChangeKey("jobs", key, KeySettings(paused), ("paused",)))[0]

    assert [bench.do(Pause("jobs", 10, key))[0] for key in "aab"] == [200, 200, 409]
    assert list(map(set_paused, "cca")) == [200, 200, 409]
    assert (set_paused("c", False), set_paused("d")) == (200, 200)
