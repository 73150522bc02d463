"""Tests a queue's history, the cancellation of messages, and the memory of recent endings."""

import pytest
from machine_bench import Bench, deliveries_of, restored, spill

from dss.server.core.queues import commands as c
from dss.server.core.queues import endings, machine
from dss.server.core.queues.endings import CANCELLED, FAILED, SUCCEEDED, Ending
from dss.server.core.queues.history import ENTRY_BYTES, RANGE_SEQUENCES
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.unix_clock import OFFSETS_MAX, UnixClock

EPOCH_MS = 1_800_000_000_000
HOUR_MS = 3_600_000


def with_history(**settings) -> Bench:
    """Return a bench at log time 1,000, whose Unix time is log time plus EPOCH_MS."""
    bench = Bench(history_ms=HOUR_MS, **settings)
    bench.do(c.SetClock(EPOCH_MS + bench.now_ms))
    return bench


def send(bench, *bodies, **fields) -> int:
    return bench.send_with_options(*bodies or [b"body"], **fields).sequences[0]


def lease(bench, count=1, queue="jobs"):
    return deliveries_of(*bench.do(c.Receive(queue, count, 500, provisional=True))[1])


def history(bench, queue="jobs"):
    return list(bench.machine.queue(queue).history.records())


def recent(bench, sequence, queue="jobs"):
    ending = bench.machine.recent_endings.find(queue, 1, sequence)
    return ending and ending.outcome


def wait(bench, duration_ms):
    bench.now_ms += duration_ms
    bench.do(c.Expire())


def test_ack__keeps_the_message_with_its_outcome_and_unix_times_across_an_outage():
    bench = with_history()
    send(bench)
    wait(bench, 10)
    bench.do(c.SetClock(EPOCH_MS + HOUR_MS + bench.now_ms))
    held = lease(bench)
    bench.do(c.Extend("jobs", held, 500, started=True))
    wait(bench, 20)
    bench.do(c.Ack("jobs", held, ending=Ending(SUCCEEDED)))
    [entry] = history(bench)
    times = [at - EPOCH_MS for at in (entry.sent_ms, entry.started_at_ms, entry.due_ms)]
    assert times == [1_000, HOUR_MS + 1_010, HOUR_MS + 1_030]
    assert (entry.outcome, entry.tries) == (SUCCEEDED, 1)
    assert c.decode_payload(bench.machine.payloads.get([entry.sequence])[0]).body == b"body"


def test_success_after_a_failure__keeps_the_error_and_names_the_last_worker():
    bench = with_history()
    send(bench)
    bench.do(c.Fail("jobs", lease(bench), 0, "boom", FailureReport("trace", "first")))
    bench.do(c.Ack("jobs", lease(bench), ending=Ending(SUCCEEDED, "", FailureReport("", "second"))))
    [entry] = history(bench)
    assert (entry.failure.reason, entry.failure.report) == (
        "boom",
        FailureReport("trace", "second"),
    )


@pytest.mark.parametrize("outcome", [endings.ACKNOWLEDGED, endings.INTERRUPTED])
def test_ack_of_a_message_that_was_not_started__records_no_start(outcome):
    bench = with_history()
    send(bench)
    bench.do(c.Ack("jobs", lease(bench), unstarted=True, ending=Ending(outcome)))
    assert history(bench)[0].started_at_ms == 0


@pytest.mark.parametrize("failure", [c.Nack, c.Reject])
def test_quick_failure_after_a_slow_attempt__replaces_the_start_of_that_attempt(failure):
    bench = with_history(max_deliveries=2)
    send(bench)
    bench.do(c.Extend("jobs", lease(bench), 500, started=True))
    wait(bench, 500)
    bench.do(failure("jobs", lease(bench)))
    [letter] = bench.machine.letters("jobs")
    assert letter.started_at_ms == EPOCH_MS + 1_500


def test_redrive__resets_the_start_along_with_the_attempts():
    bench = with_history()
    send(bench)
    held = lease(bench)
    bench.do(c.Extend("jobs", held, 500, started=True))
    bench.do(c.Reject("jobs", held))
    bench.do(c.Redrive("jobs"))
    [message] = bench.machine.messages("jobs")
    assert (message.tries, message.started_at_ms) == (0, 0)


def test_dropped_dead_letter__enters_the_history_with_the_time_of_its_failure():
    bench = with_history()
    send(bench)
    bench.do(c.Reject("jobs", lease(bench), "boom"))
    assert not history(bench)
    wait(bench, 5_000)
    bench.do(c.DropDead("jobs"))
    [entry] = history(bench)
    assert (entry.outcome, entry.failure.reason, entry.due_ms) == (FAILED, "boom", EPOCH_MS + 1_000)


def test_history__counts_towards_no_limit_and_does_not_keep_a_queue_from_being_replaced():
    bench = with_history()
    send(bench)
    bench.do(c.Purge("jobs"))
    state = bench.machine
    assert [entry.outcome for entry in history(bench)] == [endings.DELETED]
    assert (state.length("jobs"), state.size("jobs"), state.disk_of("jobs")) == (0, 0, 0)
    assert (state.messages_held, state.bytes_held, state.memory_of("jobs")) == (0, 0, 0)
    assert bench.do(c.Configure("jobs", 2, 1, c.QueueSettings()))[0] == 200
    assert (state.is_empty, len(state.payloads)) == (True, 0)


def test_trim__deletes_in_the_order_of_the_ends_and_frees_the_payloads(monkeypatch):
    monkeypatch.setattr(machine, "SWEEP_ITEMS_MAX", 2)
    bench = with_history()
    first = send(bench, *[b"1234"] * 6)
    for number in reversed(range(6)):
        bench.now_ms += 1
        bench.do(c.Cancel("jobs", first + number))
    spill(bench.machine)

    def trim(**limits):
        _, result = bench.do(c.TrimHistory("jobs", **limits))
        live = bench.machine.live_payloads(bench.machine.snapshot()).sequences(0, 2**62)
        assert live == [entry.sequence for entry in history(bench)]
        return result, [sequence - first for sequence in live]

    assert trim(until_ms=EPOCH_MS + 1_000) == (c.BulkResult(0, False, 0), [0, 1, 2, 3, 4, 5])
    assert trim(until_ms=EPOCH_MS + 1_001) == (c.BulkResult(1, False, 0), [0, 1, 2, 3, 4])
    assert trim(size=2 * (4 + ENTRY_BYTES) + 1) == (c.BulkResult(2, True, 1), [0, 1, 2])
    assert trim(size=1) == (c.BulkResult(1, False, 0), [0, 1])
    assert trim(until_ms=2 * EPOCH_MS) == (c.BulkResult(2, False, 0), [])
    assert (bench.machine.payload_bytes, bench.machine.is_empty) == (0, True)


def test_trim_of_scattered_entries__stops_after_a_limited_number_of_ranges(monkeypatch):
    monkeypatch.setattr("dss.server.core.queues.history.TRIM_RANGES_MAX", 2)
    bench = with_history()
    first = send(bench, *[b""] * RANGE_SEQUENCES)
    send(bench, *[b""] * (RANGE_SEQUENCES + 1))
    for number in (0, 1, RANGE_SEQUENCES, 2 * RANGE_SEQUENCES):
        bench.do(c.Cancel("jobs", first + number))
    results = [bench.do(c.TrimHistory("jobs", 2 * EPOCH_MS))[1] for _ in range(2)]
    assert results == [c.BulkResult(3, True, 0), c.BulkResult(1, False, 0)]


@pytest.mark.parametrize(
    ("end_lease", "attempts"),
    [
        (lambda bench, held: bench.do(c.Nack("jobs", held, 100)), 1),
        (lambda bench, held: bench.do(c.Release("jobs", held, 100)), 0),
        (lambda bench, held: wait(bench, 500), 0),
        (lambda bench, held: (bench.do(c.Extend("jobs", held, 1, True, True)), wait(bench, 1)), 1),
        (lambda bench, held: bench.machine.reset_for_restore(bench.now_ms, 2**52), 0),
    ],
    ids=["nack", "release", "lost lease", "expiry before a final delivery", "backup"],
)
def test_cancelled_lease__ends_with_the_lease_and_frees_its_key_and_slot(end_lease, attempts):
    bench = with_history(ordered=True, max_in_flight=1, max_deliveries=1)
    first = send(bench, b"cancelled", b"next", key="k")
    held = lease(bench)
    assert bench.do(c.Cancel("jobs", first, leased=True)) == (200, c.Withdrawn(leased=(0,)))
    assert [row.sequence for _, row in restored(bench.machine).cancelling()] == [first]
    assert not bench.bodies()
    end_lease(bench, held)
    assert [(entry.outcome, entry.tries) for entry in history(bench)] == [(CANCELLED, attempts)]
    assert not list(bench.machine.cancelling())
    assert bench.bodies() == [b"next"]


def test_cancel_without_leased__leaves_a_leased_message_alone():
    bench = with_history()
    sequence = send(bench)
    held = lease(bench)
    assert bench.do(c.Cancel("jobs", sequence)) == (200, c.Withdrawn(leased=(0,)))
    bench.do(c.Release("jobs", held))
    assert bench.bodies() == [b"body"]


def test_cancelled_lease_that_is_rejected__can_be_redriven_and_retried():
    bench = with_history()
    sequence = send(bench)
    held = lease(bench)
    bench.do(c.Cancel("jobs", sequence, leased=True))
    bench.do(c.Reject("jobs", held))
    bench.do(c.Redrive("jobs"))
    bench.do(c.Nack("jobs", lease(bench)))
    assert bench.bodies() == [b"body"]


def test_ending_that_a_redrive_has_outdated__is_not_reported_after_its_successor(monkeypatch):
    monkeypatch.setattr(endings, "GENERATION_ENDINGS", 4)
    bench = Bench(dead_letter_queue="dead")
    bench.do(c.Configure("dead", 1, 1, c.QueueSettings()))
    sequence = send(bench)
    bench.do(c.Reject("jobs", lease(bench)))
    assert recent(bench, sequence) == FAILED
    bench.do(c.Redrive("dead"))
    bench.do(c.Cancel("jobs", sequence))
    assert (recent(bench, sequence), recent(bench, sequence, "dead")) == (CANCELLED, endings.MOVED)
    for _ in range(8):
        bench.do(c.Cancel("jobs", send(bench)))
    assert recent(bench, sequence) is None


def test_unix_clock__converts_both_ways_and_remembers_a_bounded_number_of_outages():
    clock = UnixClock()
    clock.record(100, EPOCH_MS + 100, 0)
    clock.record(200, EPOCH_MS + 449, 0)
    clock.record(300, EPOCH_MS + 5_300, 0)
    assert [clock.unix_ms(at) - EPOCH_MS for at in (50, 299, 300)] == [50, 299, 5_300]
    assert [clock.log_ms(EPOCH_MS + at) for at in (50, 299, 2_000, 5_301)] == [50, 299, 300, 301]
    for number in range(1, 100):
        clock.record(1_000 * number, EPOCH_MS + 60_000 * number, 0)
    assert len(clock.offsets) == OFFSETS_MAX


def test_outage_between_two_entries_of_the_same_log_time__dates_each_on_its_own_side():
    """A new leader's log time stands still until it has applied its first entry."""
    bench = with_history()
    wait(bench, 10)
    send(bench, b"failed", b"before")
    bench.do(c.Reject("jobs", lease(bench)))
    bench.do(c.SetClock(EPOCH_MS + HOUR_MS + bench.now_ms))
    send(bench, b"after")
    bench.do(c.Purge("jobs"))
    bench.do(c.DropDead("jobs"))
    before_ms, after_ms = EPOCH_MS + 1_010, EPOCH_MS + HOUR_MS + 1_010
    assert [(entry.sent_ms, entry.due_ms) for entry in history(bench)] == [
        (before_ms, before_ms),
        (before_ms, after_ms),
        (after_ms, after_ms),
    ]
