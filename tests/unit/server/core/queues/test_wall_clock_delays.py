"""Delays count downtime, and the other timers of a partition do not."""

import pytest
from machine_bench import Bench, deliveries_of

from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.queues.commands import Ack, Expire, Nack, Redrive, Reject, SetClock

HOUR_MS = 3_600_000


class Clocked(Bench):
    def __init__(self, **settings):
        super().__init__(**settings)
        self.offset_ms = 1_800_000_000_000
        self.outage(0)

    def outage(self, duration_ms):
        """Advance the wall clock without the log time."""
        self.offset_ms += duration_ms
        self.do(SetClock(self.now_ms + self.offset_ms))


@pytest.mark.parametrize("start", ["send", "options", "nack"])
def test_delay__ends_after_uptime_plus_downtime(start):
    bench = Clocked()
    if start == "nack":
        bench.send(b"1")
        bench.do(Nack("jobs", deliveries_of(*bench.receive()), HOUR_MS))
    else:
        (bench.send if start == "send" else bench.send_with_options)(b"1", delay_ms=HOUR_MS)
    bench.outage(HOUR_MS - 10)
    [record] = bench.machine.messages("jobs")
    assert bench.machine.next_due_ms() == bench.machine.hidden_until_ms(record) == bench.now_ms + 10
    bench.now_ms += 9
    assert (bench.bodies(), bench.stats()["delayed"]) == ([], 1)
    bench.now_ms += 1
    assert bench.bodies() == [b"1"]


@pytest.mark.parametrize("cause", ["new leader", "withdrawn"])
def test_leader_without_a_wall_clock__earlier_downtime_does_not_shorten_a_new_delay(cause):
    bench = Clocked()
    bench.send(b"older", delay_ms=1_000)
    if cause == "new leader":
        bench.machine.leader_changed(2, bench.now_ms)
    else:
        bench.do(bench.machine.clock_update(bench.now_ms, None))
    assert bench.machine.clock_update(bench.now_ms, None) is None
    bench.send(b"newer", delay_ms=2_000)
    bench.now_ms += 1_000
    assert bench.bodies() == [b"older"]
    bench.outage(HOUR_MS)
    assert bench.bodies() == []
    bench.now_ms += 1_000
    assert bench.bodies() == [b"newer"]


def test_outage__ends_no_lease_ttl_or_dedup_window():
    bench = Clocked()
    bench.send_with_options(b"leased", dedup_id="a")
    leased = deliveries_of(*bench.receive())
    bench.send_with_options(b"due", delay_ms=500, ttl_ms=1_000)
    bench.outage(HOUR_MS)
    assert bench.bodies() == [b"due"]
    assert bench.do(Ack("jobs", leased))[1].stale == ()
    assert bench.send_with_options(b"again", dedup_id="a").duplicates == (0,)


def test_ttl_ends_during_a_backoff__the_redriven_dead_letter_is_not_delayed():
    bench = Clocked()
    bench.send_with_options(b"1", ttl_ms=1_000)
    bench.do(Nack("jobs", deliveries_of(*bench.receive()), HOUR_MS))
    bench.now_ms += 1_000
    assert bench.do(Redrive("jobs"))[1].count == 1
    assert (bench.machine.next_due_ms(), bench.bodies()) == (None, [b"1"])


@pytest.mark.parametrize("is_due", [False, True])
def test_delay_behind_a_redriven_message__keeps_its_time_and_its_order(is_due):
    bench = Clocked(ordered=True)
    bench.send(b"1", key="k")
    bench.send(b"2", key="k", delay_ms=HOUR_MS)
    bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    bench.do(Redrive("jobs"))
    bench.outage(HOUR_MS if is_due else HOUR_MS - 1)
    [first] = bench.receive(2)
    bench.do(Ack("jobs", deliveries_of(first)))
    assert bench.stats()["ready"] == is_due
    bench.now_ms += 1
    assert bench.bodies() == [b"2"]


def test_many_delays_end_in_an_outage__each_entry_handles_a_bounded_number():
    bench = Clocked()
    for _ in range(2):
        bench.send(*[b"1"] * DUE_ITEMS_MAX, delay_ms=1_000)
    bench.outage(HOUR_MS)
    for entries in (1, 2):
        assert bench.machine.due(bench.now_ms) == [Expire()]
        bench.do(Expire())
        assert bench.stats()["ready"] == entries * DUE_ITEMS_MAX
