"""What a partition remembers of a task, from its send to the end of its retention."""

from random import Random

import pytest
from machine_bench import Bench, restored
from task_bench import CELERY, DAY_MS, DJANGO, WORKER, TaskBench, find, task

from dss.base.task_ids import task_key
from dss.server.core.queues import commands as c
from dss.server.core.queues import endings, index, page_groups, record_store, task_rows
from dss.server.core.queues.cut import ExportedPartition
from dss.server.core.queues.endings import CANCELLED, FAILED, RETRIED, SUCCEEDED, Ending
from dss.server.core.queues.records import DEAD, WORKER_LOST_REASON
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.task_records import RETENTION_MS_MIN
from dss.server.core.queues.task_selection import Selection, select_step
from dss.server.core.queues.task_tables import LINGER_MS, TOMBSTONE_MS

SETTINGS = [{}, {"fair": True}, {"ordered": True}, {"history_ms": 2 * DAY_MS}]
every_queue = pytest.mark.parametrize("settings", SETTINGS, ids=str)


@pytest.fixture(autouse=True)
def small_structures(monkeypatch):
    """Fill blocks, pages and groups with a few tasks, and make their hashes collide."""
    monkeypatch.setattr(index, "BLOCK_ROWS", 4)
    monkeypatch.setattr(task_rows, "SCANNED_BLOCKS", 1)
    monkeypatch.setattr(task_rows, "BUCKETS", 2)
    monkeypatch.setattr(task_rows, "TAG_BITS", 2)
    monkeypatch.setattr(record_store, "PAGE_RECORDS", 3)
    monkeypatch.setattr(page_groups, "GROUP_PAGES", 3)
    monkeypatch.setattr(page_groups, "SCANNED_FINGERPRINTS_MAX", 4)
    monkeypatch.setattr(page_groups, "BUCKET_BITS", 2)
    monkeypatch.setattr(page_groups, "TAG_BITS", 3)


def with_dead_letter_queue(**settings):
    bench = TaskBench(dead_letter_queue="failed", **settings)
    bench.do(c.Configure("failed", 2, 2, c.QueueSettings()))
    return bench


# --- records ------------------------------------------------------------------------------


@every_queue
def test_ack__stores_the_outcome_and_the_result_under_the_id_and_the_sequence_number(settings):
    bench = TaskBench(**settings)
    sequence = bench.put("a", "b")
    assert (bench.find("a").outcome, bench.find("a").name) == (None, "resize")
    bench.now_ms = 1_500
    bench.ack(bench.lease(2)[::-1], b"2", b"1")
    record = bench.find("a").record
    assert (record.outcome, record.result, record.attempts) == (SUCCEEDED, b"1", 1)
    assert (record.sent_at_ms, record.started_at_ms, record.ended_at_ms) == (1_000, 1_500, 1_500)
    assert bench.find(sequence).record == record
    assert bench.find("b").record.result == b"2"
    assert bench.find("c") is None


def test_ack_of_ranges__gives_each_result_to_its_own_message_despite_a_stale_one():
    bench = TaskBench()
    first = bench.put("a", "b", "c")
    deliveries = bench.lease(3)
    bench.do(c.Release("jobs", deliveries[1:2]))
    results = tuple(c.TaskResult(value, DAY_MS) for value in (b"1", b"2", b"3"))
    ranges = ((first, 3, deliveries[0][1]),)
    assert bench.do(c.AckRangesWithResults("jobs", ranges, results=results))[1].stale == (1,)
    assert [bench.find(name).record.result for name in "ac"] == [b"1", b"3"]
    assert bench.find("b").outcome is None


@pytest.mark.parametrize(
    ("end", "outcome"),
    [
        (lambda bench, sequence: bench.do(c.Withdraw("jobs", (sequence,))), endings.DELETED),
        (lambda bench, sequence: bench.do(c.Purge("jobs")), endings.DELETED),
        (lambda bench, sequence: bench.do(c.Cancel("jobs", sequence)), CANCELLED),
        (lambda bench, sequence: bench.wait(5_000), endings.TTL_EXPIRED),
        (lambda bench, sequence: bench.do(c.Ack("jobs", bench.lease())), endings.ACKNOWLEDGED),
        (lambda bench, sequence: bench.do(c.Reject("jobs", bench.lease())), FAILED),
        (lambda bench, sequence: bench.do(c.Nack("jobs", bench.lease())), FAILED),
    ],
)
@pytest.mark.parametrize("settings", [{}, {"fair": True}, {"dead_letter_queue": None}], ids=str)
def test_any_end__writes_a_record_and_wakes_its_waiters(end, outcome, settings):
    bench = (
        TaskBench(max_deliveries=1, **settings)
        if settings
        else with_dead_letter_queue(max_deliveries=1)
    )
    sequence = bench.put("a", ttl_ms=5_000)
    bench.machine.awaited.update(dict.fromkeys([task_key("a"), sequence, task_key("b")]))
    end(bench, sequence)
    assert bench.find("a").record.outcome == bench.find(sequence).outcome == outcome
    assert set(bench.machine.take_ended()) == {task_key("a"), sequence}
    assert bench.machine.take_ended() == []


def test_plain_message__gets_a_record_only_for_a_result_or_a_cancellation():
    bench = TaskBench()
    first = bench.send(b"1", b"2", b"3")[1].first
    bench.ack(bench.lease(2), None, b"result")
    bench.do(c.Cancel("jobs", first + 2))
    assert (bench.find(first).outcome, bench.find(first).record) == (SUCCEEDED, None)
    assert (bench.find(first + 1).record.result, bench.find(first + 1).key) == (b"result", None)
    assert bench.find(first + 2).record.outcome == CANCELLED
    assert bench.find("0" * 32) is None


@pytest.mark.parametrize("other", ["b" * 32, "B" * 32, "", f"{'b' * 32} {'c' * 32}", "b" * 31, "é"])
def test_batch__indexes_each_form_of_id_like_a_single_send(other):
    bench = TaskBench()
    first = bench.put("0" * 32, other, "a" * 32)
    assert [bench.find(name).sequence - first for name in ("0" * 32, other, "a" * 32)] == [0, 1, 2]
    bench.put("d" * 32, kind="malformed")
    assert (bench.find("d" * 32), bench.machine.unindexed("jobs")) == (None, 1)


def test_below_level_8__a_task_is_an_unindexed_message_and_new_commands_are_refused():
    bench = Bench()
    bench.do(c.Send("jobs", 1, (task("a"),)))
    assert bench.machine.unindexed("jobs") == 1
    assert find(bench.machine, "a", 0, {}) is None
    level_of = bench.machine.codec.level_of
    assert level_of(c.AckWithResults("jobs", ((1, 1),))) == 8
    assert level_of(c.Start("jobs", ((1, 1),), 1)) == 8


def test_success_after_a_failure__keeps_the_last_error_with_the_last_worker():
    bench = TaskBench()
    bench.put("a")
    report = FailureReport("line 1", "first", exception="builtins.ValueError")
    bench.do(c.Fail("jobs", bench.lease(), reason="damaged", report=report))
    bench.do(
        c.Ack(
            "jobs", bench.lease(), ending=Ending(SUCCEEDED, report=FailureReport(worker="second"))
        )
    )
    record = bench.find("a").record
    assert (record.attempts, record.reason) == (2, "damaged")
    assert record.report == FailureReport("line 1", "second", exception="builtins.ValueError")


@pytest.mark.parametrize("command", [c.Reject, c.Ack])
@every_queue
def test_delivery_that_starts_nothing__is_not_an_attempt(command, settings):
    bench = TaskBench(**settings)
    bench.put("a")
    bench.start(bench.lease())
    bench.wait(1_000)
    bench.do(command("jobs", bench.lease(), unstarted=True))
    found = bench.find("a")
    assert (found.record.attempts, found.record.deliveries) == (1, 2)
    assert found.row is None or found.row.tries == 1


@pytest.mark.parametrize("is_moved", [False, True])
def test_redrive__outdates_the_failure_and_its_result(is_moved):
    bench = with_dead_letter_queue() if is_moved else TaskBench()
    bench.put("a")
    bench.do(c.RejectWithResults("jobs", bench.lease(), results=(c.TaskResult(b"error", DAY_MS),)))
    found = bench.find("a")
    assert (found.outcome, found.record.result) == (FAILED, b"error")
    assert found.holder == ("failed" if is_moved else "jobs")
    bench.do(c.Redrive(found.holder))
    assert (bench.find("a").outcome, bench.find("a").record) == (None, None)
    bench.do(c.Purge("jobs"))
    bench.wait(DAY_MS - 1)
    assert (bench.find("a").outcome, bench.find("a").record.result) == (endings.DELETED, None)


def test_success_after_a_redrive__outdates_the_failure_although_the_clock_went_back():
    bench = TaskBench()
    bench.do(c.SetClock(1_800_000_000_000))
    sequence = bench.put("a")
    bench.do(c.Reject("jobs", bench.lease()))
    bench.do(c.SetClock(1_800_000_000_000 - 60_000))
    bench.do(c.Redrive("jobs"))
    # The longer TTL puts the second record into another series.
    results = (c.TaskResult(b"1", 9 * DAY_MS),)
    bench.do(c.AckWithResults("jobs", bench.lease(), ending=Ending(SUCCEEDED), results=results))
    assert bench.find("a").outcome == bench.find(sequence).outcome == SUCCEEDED


def test_redrive_to_another_queue__is_an_end_in_the_first_one():
    bench = TaskBench()
    bench.do(c.Configure("other", 2, 2, c.QueueSettings()))
    bench.put("a")
    bench.do(c.Reject("jobs", bench.lease()))
    bench.do(c.Redrive("jobs", to="other"))
    assert (bench.find("a").outcome, bench.find("a").moved_to) == (endings.MOVED, "other")
    assert bench.find("a", "other").outcome is None


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (2, 0, 1)])
def test_retries__lead_to_the_last_one_in_whichever_order_they_end(order):
    bench = TaskBench()
    deliveries = []
    for _ in order:
        bench.now_ms += 1
        bench.put("a", kind=CELERY, retry=True)
        deliveries.append(bench.lease())
    for number in order:
        bench.now_ms += 1
        assert bench.find("a").outcome is None
        bench.ack(deliveries[number], outcome=FAILED if number == 2 else RETRIED)
    assert bench.find("a").outcome == FAILED


def test_merged_send__leads_to_the_survivor_before_and_after_its_end():
    bench = TaskBench()
    sequence = bench.put("a", "early", dedup_id="once")
    assert (bench.find("early").sequence, bench.find("early").is_alias) == (sequence, True)
    bench.do(c.Reject("jobs", bench.lease()))
    bench.wait(RETENTION_MS_MIN // 100)
    bench.do(c.Redrive("jobs"))
    bench.ack(bench.lease(), b"1")
    bench.put("late", dedup_id="once")
    for duration_ms in (0, 1, DAY_MS - 2):
        for name in ("early", "late"):
            assert (bench.find(name).key, bench.find(name).record.result) == (task_key("a"), b"1")
        bench.wait(duration_ms)
    assert not bench.machine.queue("jobs").tasks.memory


@pytest.mark.parametrize("spills", [False, True])
@pytest.mark.parametrize("end", ["dead letter", "purge", "history"])
def test_django_task_without_a_result__keeps_its_payload_as_long_as_its_record(end, spills):
    bench = TaskBench(history_ms=1_000 if end == "history" else None)
    sequence = bench.put("a", kind=DJANGO)
    bench.do(c.Reject("jobs", bench.lease()) if end == "dead letter" else c.Purge("jobs"))
    bench.do(c.DropDead("jobs"))
    bench.do(c.TrimHistory("jobs", until_ms=10**9))
    bench.wait(DAY_MS - 1)
    if spills:
        bench.spill()
    assert bench.find("a").record.payload_bytes > 0
    assert c.decode_payload((bench.files | bench.machine.payloads.copy())[sequence]).body == b"a"
    bench.wait(1)
    assert (bench.machine.is_empty, bench.machine.payload_bytes) == (True, 0)
    assert not len(bench.machine.payloads)


def test_expired_record__leaves_the_payload_of_its_dead_letter():
    bench = TaskBench()
    bench.put("a", kind=DJANGO)
    bench.do(c.Reject("jobs", bench.lease()))
    bench.wait(DAY_MS)
    assert (bench.find("a").outcome, bench.find("a").record) == (FAILED, None)
    bench.do(c.Redrive("jobs"))
    assert bench.bodies() == [b"a"]


def test_trim__drops_the_oldest_optional_records_and_no_result():
    bench = TaskBench()
    bench.put("result")
    bench.put(*"abcdefg", kind=CELERY)
    bench.ack(bench.lease(8), b"1")
    assert bench.do(c.TrimRecords(optional=4))[1].count == 6
    assert [name for name in "abcdefg" if bench.find(name)] == ["g"]
    bench.do(c.TrimRecords(optional=1_000))
    assert bench.machine.optional_record_totals == record_store.RecordTotals()
    assert (bench.find("result").record.result, bench.machine.has_results("jobs")) == (b"1", True)


@pytest.mark.parametrize("closing", [c.TrimRecords(optional=9), c.MarkBackup("b", "seal", 1_000)])
def test_command_that_closes_pages__may_follow_an_ack_that_fills_them_in_the_same_entry(closing):
    bench = TaskBench()
    bench.put(*"abc")
    bench.put(*"def", kind=CELERY)
    bench.do(c.MarkBackup("b", "begin", 1_000))
    bench.machine.apply(1, bench.now_ms, [c.Ack("jobs", bench.lease(6)), closing])
    bench.machine.check_invariants()
    assert bench.find("a").outcome == endings.ACKNOWLEDGED


def test_alias_of_a_message_without_a_task_id__lasts_as_long_as_its_result():
    bench = TaskBench()
    bench.send_with_options(b"from an older sender", dedup_id="once")
    bench.put("merged", dedup_id="once")
    bench.ack(bench.lease(), b"1")
    bench.wait(0)
    bench.do(c.TrimRecords(optional=9))
    bench.wait(DAY_MS - 1)
    assert bench.find("merged").record.result == b"1"


def test_full_budget__stores_the_outcome_and_says_that_the_result_is_missing():
    bench = TaskBench()
    bench.put("a", "b")
    bench.do(c.RefuseResults(True))
    bench.ack(bench.lease(), b"1")
    bench.do(c.RefuseResults(False))
    bench.ack(bench.lease(), b"2")
    record = bench.find("a").record
    assert (record.outcome, record.result, record.is_result_refused) == (SUCCEEDED, None, True)
    assert not bench.find("b").record.is_result_refused


@pytest.mark.parametrize("kind", [WORKER, "worker 0 ping"])
def test_merged_sends_with_a_full_budget__add_only_records_that_can_be_trimmed(kind):
    bench = TaskBench()
    bench.put("a", dedup_id="once")
    bench.ack(bench.lease(), b"1")
    bench.do(c.RefuseResults(True))
    bench.put("a", "a", "b", kind=kind, dedup_id="once")
    assert bench.find("b").record.result == b"1"
    bench.do(c.TrimRecords(optional=9))
    assert (bench.machine.record_totals.records, bench.find("a").record.result) == (1, b"1")


@pytest.mark.parametrize("kind", ["worker 0 resize", "worker 1000 resize"])
@pytest.mark.parametrize("again", ["repeated id", "redrive"])
def test_result_that_outlasts_its_kind__does_not_return_after_a_later_run(kind, again):
    bench = TaskBench()
    bench.put("a", kind=kind)
    if again == "redrive":
        bench.do(c.RejectWithResults("jobs", bench.lease(), results=(c.TaskResult(b"1", DAY_MS),)))
        bench.do(c.Redrive("jobs"))
    else:
        bench.ack(bench.lease(), b"1")
        bench.put("a", kind=kind)
    bench.machine = restored(bench.machine)
    bench.wait(1)
    bench.do(c.Purge("jobs"))
    bench.do(c.TrimRecords(optional=9))
    bench.wait(DAY_MS - 2)
    assert bench.find("a").outcome == endings.DELETED
    bench.wait(1)
    assert (bench.find("a"), bench.machine.record_totals) == (None, record_store.RecordTotals())


def test_record_that_an_earlier_result_prolongs__keeps_its_aliases_as_long():
    bench = TaskBench()
    bench.put("a", kind="worker 1000 resize")
    bench.ack(bench.lease(), b"1")
    bench.put("a", "merged", kind="worker 1000 resize", dedup_id="once")
    bench.do(c.Purge("jobs"))
    bench.wait(0)
    bench.wait(DAY_MS - 1)
    assert bench.find("merged").outcome == bench.find("a").outcome == endings.DELETED


def test_deleted_queue__loses_its_records():
    bench = TaskBench()
    bench.put(*"abcd", kind=DJANGO)
    bench.ack(bench.lease(4), b"1")
    bench.do(c.Drop("jobs", 1))
    bench.do(c.Configure("jobs", 2, 2, c.QueueSettings()))
    assert (bench.find("a"), bench.machine.is_empty, len(bench.machine.payloads)) == (None, True, 0)


def test_selection__finds_rows_by_name_and_state_or_those_without_a_task_id():
    bench = TaskBench()
    first = bench.put("a", "b")
    bench.put("c", kind=CELERY)
    bench.send(b"plain")
    bench.lease()

    def selected(**conditions):
        messages = bench.machine.queue("jobs").messages
        return [
            row.sequence - first for row in select_step(messages, Selection(**conditions), 0, 9)[0]
        ]

    assert selected(name="resize") == [0, 1]
    assert selected(name="resize", leased=False) == [1]
    assert selected(unindexed=True) == [3]
    assert bench.machine.unindexed("jobs") == 1


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(SETTINGS)))
def test_tasks_that_end_in_any_order__are_all_found_until_they_expire(seed):
    rng = Random(seed)
    bench = TaskBench(**SETTINGS[seed])
    bench.do(c.SetClock(bench.now_ms))
    sequences, leased, results = {}, [], {}
    for step in range(60):
        names = [f"{step}-{at}" for at in range(rng.randrange(1, 6))]
        first = bench.put(
            *names, kind=rng.choice((WORKER, DJANGO)), priority=0 if seed == 2 else rng.randrange(3)
        )
        sequences |= dict(enumerate(names, first))
        leased += bench.lease(rng.randrange(1, 5))
        rng.shuffle(leased)
        if ending := [leased.pop() for _ in leased[: rng.randrange(5)]]:
            bench.ack(tuple(ending), *[sequences[number].encode() for number, _ in ending])
            results |= {number: sequences[number].encode() for number, _ in ending}
        if not step % 7:
            bench.spill()
        bench.now_ms += 1
    for sequence, name in sequences.items():
        found = bench.find(name)
        assert found == bench.find(sequence)
        assert (found.sequence, found.record and found.record.result) == (
            sequence,
            results.get(sequence),
        )
    bench.wait(DAY_MS)
    assert not any(bench.find(name).record for name in sequences.values() if bench.find(name))
    assert bench.machine.record_totals == record_store.RecordTotals()


def test_block_layout__does_not_change_the_pages(monkeypatch):
    pages = []
    for rows in (2, 512):
        monkeypatch.setattr(index, "BLOCK_ROWS", rows)
        bench = TaskBench()
        for at in range(8):
            bench.put(str(at), kind=(WORKER, CELERY, CELERY, WORKER)[at % 4])
        bench.do(c.Purge("jobs"))
        pages.append(bench.machine.payloads.copy())
    assert len(pages[0]) == 2
    assert pages[0] == pages[1]


# --- late acks, and tasks that must not run twice -----------------------------------------


@pytest.mark.parametrize("is_started", [False, True])
@pytest.mark.parametrize("fate", ["waiting", "dead", "moved"])
def test_late_ack__counts_while_the_message_has_not_been_delivered_again(fate, is_started):
    limit = 5 if fate == "waiting" else 1
    bench = (with_dead_letter_queue if fate == "moved" else TaskBench)(max_deliveries=limit)
    bench.put("a")
    deliveries = bench.lease()
    if is_started:
        bench.start(deliveries)
    bench.wait(1_000)
    assert bench.do(c.Ack("jobs", deliveries))[1].stale == (0,)
    assert bench.ack(((deliveries[0][0], deliveries[0][1] + 1),), b"forged") == (0,)
    assert bench.ack(deliveries, b"1") == ()
    record = bench.find("a").record
    assert (record.outcome, record.result, record.attempts) == (SUCCEEDED, b"1", 1)
    assert not bench.machine.messages_held


@pytest.mark.parametrize("history_ms", [None, 9 * DAY_MS])
@pytest.mark.parametrize("is_late_ack", [False, True])
def test_moved_message_in_a_history__keeps_its_outcome_after_its_record(is_late_ack, history_ms):
    bench = TaskBench(dead_letter_queue="failed", max_deliveries=1, history_ms=history_ms)
    bench.do(c.Configure("failed", 2, 2, c.QueueSettings(history_ms=9 * DAY_MS)))
    sequence = bench.put("a")
    deliveries = bench.lease()
    bench.start(deliveries)
    bench.wait(1_000)
    if is_late_ack:
        bench.ack(deliveries, b"1")
    else:
        bench.do(c.Ack("failed", bench.lease(queue="failed"), ending=Ending(SUCCEEDED)))
    outcome = SUCCEEDED if is_late_ack else FAILED
    assert bench.find("a").outcome == outcome
    bench.wait(DAY_MS)
    is_forgotten = is_late_ack and history_ms is None
    for found in (bench.find("a"), bench.find(sequence)):
        assert (found and found.outcome) == (None if is_forgotten else outcome)


@pytest.mark.parametrize("since", ["leased", "released", "redriven"])
def test_late_ack__is_stale_after_another_delivery_or_a_redrive(since):
    bench = TaskBench(max_deliveries=1 if since == "redriven" else 5)
    bench.put("a")
    old = bench.lease()
    bench.start(old)
    bench.wait(1_000)
    if since == "redriven":
        bench.do(c.Redrive("jobs"))
    else:
        new = bench.lease()
        if since == "released":
            bench.do(c.Release("jobs", new))
    assert bench.ack(old, b"1") == (0,)
    assert bench.find("a").outcome is None


def restore_cluster(bench, deliveries):
    bench.machine.reset_for_restore(bench.now_ms, 10**9)


@pytest.mark.parametrize(
    "end_lease",
    [
        lambda bench, deliveries: bench.wait(1_000),
        lambda bench, deliveries: bench.do(c.Nack("jobs", deliveries)),
        lambda bench, deliveries: bench.do(c.Release("jobs", deliveries)),
        lambda bench, deliveries: bench.do(c.Release("jobs", deliveries, interrupted=True)),
        restore_cluster,
    ],
)
def test_lease_with_at_most_once__ends_as_a_dead_letter_in_its_own_queue(end_lease):
    bench = with_dead_letter_queue()
    bench.put("a", kind=CELERY)
    deliveries = bench.lease()
    bench.start(deliveries, at_most_once=True)
    end_lease(bench, deliveries)
    found = bench.find("a")
    assert (found.row.state, found.holder, found.record.attempts) == (DEAD, "jobs", 1)
    assert found.record.reason == WORKER_LOST_REASON
    assert bench.lease() == bench.lease(queue="failed") == ()


def test_lease_with_at_most_once__is_requeued_if_its_consumer_has_not_started_after_all():
    bench = TaskBench()
    bench.put("a", kind=CELERY)
    deliveries = bench.lease()
    bench.start(deliveries, at_most_once=True)
    bench.do(c.Release("jobs", deliveries, unstarted=True))
    assert bench.bodies() == [b"a"]


@pytest.mark.parametrize("succeeds", [False, True])
def test_stalled_worker__replaces_the_lost_error_with_the_real_outcome(succeeds):
    bench = TaskBench()
    bench.put("a", kind=CELERY)
    deliveries = bench.lease()
    bench.start(deliveries, at_most_once=True)
    bench.wait(1_000)
    late = (
        c.Ack("jobs", deliveries, ending=Ending(SUCCEEDED))
        if succeeds
        else c.Reject("jobs", deliveries, "own")
    )
    assert [bench.do(late)[1].stale for _ in range(2)] == [(), (0,)]
    record = bench.find("a").record
    assert (record.outcome, record.reason) == ((SUCCEEDED, "") if succeeds else (FAILED, "own"))
    assert bench.machine.dead("jobs") == (not succeeds)


@pytest.mark.parametrize("outcome", [SUCCEEDED, endings.INTERRUPTED])
def test_marked_lease_with_at_most_once__expires_as_lost_and_its_late_outcome_counts(outcome):
    bench = TaskBench()
    sequence = bench.put("a", kind=CELERY)
    deliveries = bench.lease()
    bench.start(deliveries, at_most_once=True)
    bench.do(c.CancelTasks("jobs", (sequence,)))
    bench.wait(1_000)
    assert (bench.find("a").record.reason, bench.lease()) == (WORKER_LOST_REASON, ())
    assert bench.machine.take_cancelled() == []
    assert (bench.ack(deliveries, outcome=outcome), bench.find("a").outcome) == ((), outcome)


def test_late_ack_of_a_retry__outdates_the_lost_error():
    bench = TaskBench()
    bench.put("a", kind=CELERY)
    stalled = bench.lease()
    bench.start(stalled, at_most_once=True)
    bench.now_ms += 1
    bench.put("a", kind=CELERY, retry=True)
    bench.ack(bench.lease())
    bench.wait(1_000)
    bench.ack(stalled, outcome=RETRIED)
    assert bench.find("a").outcome == SUCCEEDED


# --- cancellation -------------------------------------------------------------------------


@every_queue
def test_cancellation__ends_waiting_messages_and_keeps_marked_ones_from_starting(settings):
    bench = TaskBench(**settings)
    first = bench.put("a", "b", "b", "c")
    deliveries = bench.lease()
    result = bench.do(c.CancelTasks("jobs", (first, first + 99), (task_key("b"),)))[1]
    assert result == c.Cancelled((first + 1, first + 2), ((first, 1),))
    assert (bench.find("a").outcome, bench.machine.take_cancelled()) == (None, [])
    assert bench.start(deliveries, before_start=True) == c.Started((0,), (0,))
    assert (bench.find("a").outcome, bench.find("a").record.attempts) == (CANCELLED, 0)
    assert bench.machine.take_cancelled() == [("jobs", first)]
    assert bench.bodies() == [b"c"]


def test_tombstone__cancels_retries_until_a_minute_after_the_last_lease():
    bench = TaskBench()
    bench.put("a", kind=CELERY)
    deliveries = bench.lease()
    bench.do(c.Extend("jobs", deliveries, 10 * TOMBSTONE_MS, started=True))
    bench.do(c.CancelTasks("jobs", keys=(task_key("a"),)))
    bench.wait(5 * TOMBSTONE_MS + 1)
    bench.put("a", kind=CELERY, retry=True, unique_id="u")
    bench.ack(deliveries, outcome=RETRIED)
    assert (bench.find("a").outcome, bench.find("a").record.payload_bytes > 0) == (CANCELLED, True)
    for duration_ms, outcome in ((TOMBSTONE_MS - 1, CANCELLED), (1, None)):
        bench.wait(duration_ms)
        bench.put("a", kind=CELERY, retry=True)
        assert bench.find("a").outcome == outcome
    bench.wait(LINGER_MS)
    assert not bench.machine.queue("jobs").tasks.memory


@pytest.mark.parametrize("how", ["rerun", "redrive", "command"])
def test_tombstone__does_not_cancel_the_retries_of_a_new_run(how):
    bench = TaskBench()
    bench.put("a", kind=CELERY)
    bench.do(c.Reject("jobs", bench.lease()))
    bench.do(c.CancelTasks("jobs", keys=(task_key("a"),)))
    if how == "rerun":
        bench.put("a", kind=CELERY)
    else:
        bench.do(
            c.Redrive("jobs")
            if how == "redrive"
            else c.SetTombstones("jobs", (task_key("a"),), True)
        )
    assert bench.find(bench.put("a", kind=CELERY, retry=True)).outcome is None


def test_new_run__is_reported_even_if_only_another_partitions_tombstone_may_remain():
    bench = TaskBench()
    bench.do(c.SetTombstones("jobs", (task_key("a"),)))
    bench.wait(TOMBSTONE_MS + 20_000)
    bench.put("a", "b", kind=CELERY)
    assert bench.machine.take_lifted() == [("jobs", task_key("a"))]


@pytest.mark.parametrize("settings", [{}, {"fair": True}], ids=str)
def test_tombstone__works_in_a_partition_that_has_never_had_a_message(settings):
    bench = TaskBench(**settings)
    bench.do(c.CancelTasks("jobs", keys=(task_key("a"),)))
    bench.do(c.HoldDeliveries("jobs", 1, 1_000))
    bench.put("a", kind=CELERY, retry=True)
    assert bench.find("a").outcome == CANCELLED


def test_holds__stop_deliveries_until_each_has_ended_or_expired():
    bench = TaskBench()
    bench.put("a")
    for holder in (1, 2):
        bench.do(c.HoldDeliveries("jobs", holder, 5_000))
    bench.do(c.HoldDeliveries("jobs", 1, 0))
    bench.do(c.Resume("jobs"))
    assert (bench.lease(), bench.machine.ready("jobs")) == ((), 0)
    assert restored(bench.machine).next_due_ms() == bench.now_ms + 5_000
    bench.machine.take_ready()
    bench.wait(5_000)
    assert (bench.machine.take_ready(), bench.bodies()) == (["jobs"], [b"a"])


# --- backups ------------------------------------------------------------------------------


def test_backup_during_the_late_ack_of_a_moved_message__has_that_message_once():
    bench = with_dead_letter_queue(max_deliveries=1, history_ms=DAY_MS)
    bench.put("a")
    deliveries = bench.lease()
    bench.start(deliveries)
    bench.wait(1_000)
    began_ms = bench.do(c.MarkBackup("b", "begin", 60_000))[1].began_ms
    bench.ack(deliveries, b"1")
    bench.do(c.MarkBackup("b", "seal", 60_000))
    copy = ExportedPartition(3)
    copy.restore(bench.machine.snapshot())
    copy.cut("b", began_ms, bench.now_ms, {"jobs": 1, "failed": 2}, 2)
    bench.machine = restored(copy)
    bench.machine.check_invariants()
    assert (bench.find("a").holder, len(bench.machine.queue("jobs").history)) == ("failed", 0)


@pytest.mark.parametrize("spills", [False, True])
@every_queue
def test_backup__has_the_outcomes_from_before_it_and_no_later_one(settings, spills):
    bench = TaskBench(**settings)
    bench.put("before", "lost", "cancelled early", "cancelled late", *"wxyz", kind=DJANGO)
    bench.put("survivor", "merged", dedup_id="once")
    before, lost, early, late, *others = bench.lease(9)
    bench.ack((before,), b"1")
    bench.start((lost,), at_most_once=True)
    began_ms = bench.do(c.MarkBackup("b", "begin", 60_000))[1].began_ms
    bench.do(c.CancelTasks("jobs", (early[0], late[0])))
    bench.ack((early,), b"finished anyway")
    bench.do(c.MarkBackup("b", "seal", 60_000))
    bench.do(c.Release("jobs", (late,)))
    bench.put("newer")
    bench.ack((lost, *others, *bench.lease()), b"2", b"3")
    bench.wait(1)
    if spills:
        bench.spill()
    copy = ExportedPartition(3)
    copy.restore(bench.machine.snapshot())
    copy.cut("b", began_ms, bench.now_ms, {"jobs": 1}, 1)
    bench.machine = restored(copy)
    bench.machine.check_invariants()
    assert bench.find("before").record.result == b"1"
    assert bench.find("cancelled early").record.result == b"finished anyway"
    assert bench.find("cancelled late").record.outcome == CANCELLED
    assert (bench.find("lost").row.state, bench.find("lost").record.reason) == (
        DEAD,
        WORKER_LOST_REASON,
    )
    assert bench.find("newer") is None
    bench.wait(1)
    assert {bench.find(name).outcome for name in (*"wxyz", "survivor", "merged")} == {None}
