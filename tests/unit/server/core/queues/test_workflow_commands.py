"""The rules of single workflow commands. tests/sim/test_workflow_model.py has their interplay."""

import pytest
from machine_bench import spill
from msgspec.msgpack import decode, encode
from msgspec.structs import replace
from task_bench import CELERY, DAY_MS, TaskBench, task

from dss.base.errors import Invalid
from dss.base.levels import WORKFLOWS_LEVEL
from dss.base.limits import MIB
from dss.base.task_ids import new_task_id, task_key
from dss.server.common.internal_limits import PAYLOAD_BUFFER_DIVISOR
from dss.server.core.queues import commands as c
from dss.server.core.queues.endings import INTERRUPTED
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receipts import SECRET_MIN
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.task_lookup import look_up_timeline
from dss.server.core.queues.workflows import commands as w
from dss.server.core.queues.workflows import parents, runs, store
from dss.server.core.queues.workflows.restores import check_fragment, fragments_of
from dss.server.observe.resources import Resources, log_budget
from dss.server.services.queues.capacity import record_memory_budget
from helpers.allocations import traced_allocations

RUN = "workflow 0 ingest"
STEP = w.NewEntry(b"a step")
GATHER_ID = bytes(range(runs.GATHER_ID_BYTES))
PARENT = runs.Parent(0, 7, "parents", bytes(16), "pages", ())


def record(bench, delivery, writes, *steps, **fields):
    return bench.do(w.RecordSteps("jobs", delivery, writes, steps, bool(steps), **fields))


def signal(bench, sequence, number=0, size=1):
    return bench.do(w.SignalRun("jobs", sequence, number.to_bytes(8), w.NewEntry(b"x" * size)))


def gather(total=1, *indexes, name="pages", queue="jobs", keys=()):
    parts = (w.NewPart(queue, 1, 0, indexes, b"children", keys),) if indexes else ()
    return w.GatherChange(name, total, parts=parts)


def send_children(bench, *indexes, total=4, kind="worker 0 ocr", **fields):
    ids = [runs.child_key(GATHER_ID, index).hex() for index in indexes]
    messages = tuple(c.MessageWithOptions(task(each, kind)) for each in ids)
    command = w.SendChildren(GATHER_ID, PARENT, total, 0, 0, "jobs", 1, indexes, messages)
    return bench.do(replace(command, **fields))


def started(**settings):
    bench = TaskBench(**settings)
    bench.put("run", kind=RUN)
    return bench, bench.lease()[0]


def code_of(result):
    return result[1]["code"]


def test_retried_write__changes_nothing__but_another_delivery_must_read_first():
    bench, delivery = started()
    first = record(bench, delivery, 0, STEP)
    bench.now_ms += 5
    assert record(bench, delivery, 0, STEP) == first
    assert bench.machine.workflows.runs.get(delivery[0]).entry_count == 1
    bench.wait(2_000)
    assert code_of(record(bench, delivery, 1, STEP)) == "stale_receipt"
    assert code_of(record(bench, bench.lease()[0], 0, STEP)) == "journal_changed"


def test_suspended_run__uses_no_attempt_or_slot__and_outlives_its_ttl():
    bench = TaskBench(max_deliveries=1, max_in_flight=1)
    bench.put("run", kind=RUN, ttl_ms=500)
    for writes in range(3):
        until_ms = bench.now_ms + DAY_MS
        record(bench, bench.lease()[0], writes, suspend=w.Suspension(0, until_ms))
        bench.put(f"other {writes}")
        assert bench.ack(bench.lease()) == ()
        bench.wait(DAY_MS - 1)
        assert not bench.lease()
        bench.wait(1)
    assert bench.stats()["ready"] == 1


def test_signal__wakes_only_a_run_that_waits_for_one__and_cuts_no_backoff_short():
    bench, delivery = started()
    record(bench, delivery, 0, suspend=w.Suspension(0, bench.now_ms + 100))
    signal(bench, delivery[0], 1)
    assert not bench.lease()
    bench.wait(100)
    record(bench, bench.lease()[0], 1, suspend=w.Suspension(1, bench.now_ms + 100, signals=True))
    bench.wait(100)
    bench.do(c.Fail("jobs", bench.lease(), 100))
    signal(bench, delivery[0], 2)
    assert not bench.lease()


@pytest.mark.parametrize("moves", [False, True])
def test_failed_run__keeps_its_journal_and_new_signals_for_the_redrive(moves):
    bench, delivery = started(dead_letter_queue="letters" if moves else None)
    bench.do(c.Configure("letters", 2, 2, c.QueueSettings()))
    record(bench, delivery, 0, STEP)
    bench.do(c.Reject("jobs", (delivery,)))
    assert signal(bench, delivery[0]) == (200, w.Signalled(duplicate=False))
    if moves:  # That queue's consumers may lack the rights to the run's own.
        leased = bench.lease(queue="letters")
        assert code_of(bench.do(w.RecordSteps("letters", leased[0], 1))) == "not_a_run"
        bench.do(c.Release("letters", leased))
    bench.do(c.Redrive("letters" if moves else "jobs"))
    _, state = record(bench, bench.lease()[0], 1)
    assert (state.writes, state.events, state.redrives) == (2, 1, 1)


def test_task_of_a_worker__becomes_a_run_with_its_first_write__but_no_other_task_does():
    bench = TaskBench()
    bench.put("by name")
    bench.put("celery", kind=CELERY)
    own, other = bench.lease(2)
    assert code_of(signal(bench, own[0])) == "not_a_run"
    assert code_of(record(bench, other, 0, STEP)) == "not_a_run"
    record(bench, own, 0, STEP)
    assert signal(bench, own[0])[0] == 200
    bench.ack((own,))
    assert bench.find("by name").is_run


@pytest.mark.parametrize("end", ["crash", "failure"])
def test_run__cancelled_during_its_first_step__is_delivered_for_its_cleanup(end):
    bench, delivery = started()
    bench.do(c.CancelTasks("jobs", (delivery[0],)))
    if end == "failure":
        bench.do(c.Fail("jobs", (delivery,), 0))
    bench.wait(2_000)
    assert record(bench, bench.lease()[0], 0)[1].is_cancelled


def test_ended_child__keeps_its_journal_outside_max_bytes__until_its_link_is_closed():
    bench = TaskBench()
    send_children(bench, 0, kind=RUN)
    [delivery] = bench.lease()
    record(bench, delivery, 0, STEP)
    bench.ack((delivery,), outcome=INTERRUPTED)
    bench.do(w.ArchiveRun(delivery[0], b""))
    workflows = bench.machine.workflows
    assert (delivery[0] in workflows.runs.items, workflows.usages.total.journals) == (True, 0)
    bench.do(w.CloseLink(GATHER_ID, PARENT))
    bench.do(w.ArchiveRun(delivery[0], b""))
    assert (workflows.memory, len(bench.machine.payloads)) == (0, 0)


def test_limits__refuse_the_whole_write(monkeypatch):
    monkeypatch.setattr(parents, "RUN_BYTES_MAX", 100)
    monkeypatch.setattr(parents, "RUN_SIGNALS_MAX", 1)
    monkeypatch.setattr(parents, "STEP_ENTRIES_MAX", 2)
    monkeypatch.setattr(parents, "RUN_CHILDREN_MAX", 5)
    monkeypatch.setattr(parents, "GATHER_QUEUES_MAX", 1)
    bench, delivery = started()
    record(bench, delivery, 0, STEP, gather=gather(3, 0))
    assert code_of(signal(bench, delivery[0], size=100)) == "run_too_large"
    signal(bench, delivery[0])
    before = bench.machine.snapshot()
    refusals = [
        signal(bench, delivery[0], 1),
        record(bench, delivery, 1, STEP, STEP),
        record(bench, delivery, 1, w.NewEntry(b"a", b"x" * 100)),
        record(bench, delivery, 1, STEP, gather=gather(3, name="more")),
        record(bench, delivery, 1, STEP, gather=gather(3, 1, queue="other")),
    ]
    assert set(map(code_of, refusals)) == {"run_too_large"}
    assert code_of(record(bench, delivery, 1, gather=gather(3, 3))) == "invalid"
    assert bench.machine.snapshot() == before


def test_child__behind_any_ancestor_in_an_ordered_queue__is_refused():
    bench = TaskBench(ordered=True)
    grandparent = runs.blocked_key("first", key_hash("a"))
    message = task(runs.child_key(GATHER_ID, 0).hex(), RUN, key="b")
    parent = replace(PARENT, blocked=(grandparent,))
    send_children(bench, 0, parent=parent, messages=(c.MessageWithOptions(message),))
    [delivery] = bench.lease()
    for queue, key, status in [("first", "a", 409), ("jobs", "b", 409), ("jobs", "a", 200)]:
        keys = (runs.blocked_key(queue, key_hash(key)),)
        assert record(bench, delivery, 0, gather=gather(1, 0, queue=queue, keys=keys))[0] == status


def test_result_of_a_child__reaches_the_record_only_with_a_result_ttl(monkeypatch):
    bench = TaskBench()
    send_children(bench, 0)
    send_children(bench, 1, 2, kind=f"worker {DAY_MS} ocr")
    bench.ack(bench.lease(2), b"1", b"2")
    results = [bench.find(runs.child_key(GATHER_ID, at).hex()).record.result for at in range(2)]
    assert results == [None, b"2"]
    monkeypatch.setattr(store, "RUN_BYTES_MAX", 100)
    bench.ack(bench.lease(), b"3")
    states = bench.machine.workflows.links.get(GATHER_ID).states
    assert list(states) == [runs.SUCCEEDED, runs.SUCCEEDED, runs.FAILED, runs.UNSENT]


def test_task_with_the_id_of_a_child__in_another_queue__reports_nothing():
    bench = TaskBench()
    bench.do(c.Configure("other", 2, 2, c.QueueSettings()))
    send_children(bench, 0)
    bench.do(c.Send("other", 2, (task(runs.child_key(GATHER_ID, 0).hex()),)))
    bench.do(c.Reject("other", bench.lease(queue="other")))
    assert bench.machine.workflows.links.get(GATHER_ID).unfinished == 1


def test_full_queue__accepts_a_signal_only_for_a_run_that_waits_for_one():
    bench, delivery = started(max_bytes=200)
    assert signal(bench, delivery[0], 0, size=100)[0] == 200
    assert code_of(signal(bench, delivery[0], 1, size=100)) == "queue_full"
    record(bench, delivery, 0, w.NewEntry(b"x" * 300), suspend=w.Suspension(1, signals=True))
    assert code_of(signal(bench, delivery[0], 1, size=201)) == "queue_full"
    assert signal(bench, delivery[0], 1, size=100)[0] == 200


def test_results_in_a_link__do_not_count_towards_the_size_of_the_childrens_queue():
    bench = TaskBench()
    send_children(bench, 0)
    bench.ack(bench.lease(), b"1" * 1_000)
    assert bench.machine.size("jobs") == 0 < bench.machine.disk_of("jobs")


def test_restored_copy_of_a_run__gets_its_children_only_after_the_link_of_the_original():
    bench = TaskBench()
    send_children(bench, 0)
    copy = {"parent": replace(PARENT, sequence=8), "may_exist": True}
    assert code_of(send_children(bench, 0, **copy)) == "link_in_use"
    bench.do(w.CloseLink(GATHER_ID, PARENT))
    assert send_children(bench, 0, 1, fence=1, **copy)[0] == 200
    assert bench.stats()["ready"] == bench.machine.workflows.links.get(GATHER_ID).unfinished == 2


@pytest.mark.parametrize("change", [{"places": bytearray()}, {"unsent": 7}, {"unfinished": 1}])
def test_inconsistent_fragment__is_refused_before_it_reaches_the_log(change):
    bench, delivery = started()
    record(bench, delivery, 0, STEP, gather=gather(2, 0))
    fragments = list(fragments_of(bench.machine.workflows.runs.get(delivery[0]), bytes))
    for fragment in fragments:
        check_fragment(fragment)
    name, saved = decode(fragments[1].data, type=tuple[str, runs.Gather])
    with pytest.raises(Invalid, match="journal"):
        check_fragment(replace(fragments[1], data=encode((name, replace(saved, **change)))))


@pytest.mark.parametrize("wall_ms", [None, 1_800_000_000_000])
def test_restored_child__is_released_by_its_parent__but_keeps_its_own_delay(wall_ms):
    bench = TaskBench()
    bench.do(c.SetClock(wall_ms))
    held, delayed = (runs.child_key(GATHER_ID, index).hex() for index in range(2))
    sequence = bench.put(held, delay_ms=DAY_MS)
    bench.put(delayed, delay_ms=30_000)
    send_children(bench, 0, 1, may_exist=True)
    assert [delivery[0] for delivery in bench.lease(9)] == [sequence]
    assert bench.stats()["delayed"] == 1


def test_timeline__replaces_the_journal__and_is_no_task():
    bench, delivery = started()
    record(bench, delivery, 0, STEP)
    bench.do(w.ArchiveRun(delivery[0], b"too early"))
    bench.ack((delivery,))
    bench.do(w.ArchiveRun(delivery[0], b"timeline"))
    machine, key = bench.machine, task_key("run")
    assert (len(machine.payloads), machine.workflows.memory) == (0, 0)
    assert look_up_timeline(machine, "jobs", key, bench.now_ms, {}) == b"timeline"
    assert look_up_timeline(machine, "jobs", key, bench.now_ms + DAY_MS, {}) is None
    assert bench.find(runs.timeline_key(key).hex()) is None
    assert bench.find(machine.counter_max) is None


@pytest.mark.slow
def test_waiting_runs__take_no_more_than_their_estimate__and_250_000_fit_into_a_node():
    machine = QueueMachine(0)
    machine.set_level(0, 0, WORKFLOWS_LEVEL)
    machine.apply(
        1, 1, [c.SetClock(1_800_000_000_000), c.Configure("jobs", 1, 1, c.QueueSettings())]
    )
    count = 0
    with traced_allocations() as allocated:
        while count < 22_000:  # The table has just grown.
            items = tuple(c.MessageWithOptions(task(new_task_id(), RUN)) for _ in range(500))
            commands = [
                c.SendWithOptions("jobs", 1, items),
                c.Receive("jobs", 500, secret=SECRET_MIN),
            ]
            leased = [(one.sequence, SECRET_MIN) for one in machine.apply(1, 1, commands)[1][1]]
            wait = w.Suspension(0, 1_900_000_000_000, signals=True)
            writes = [w.RecordSteps("jobs", each, 0, (STEP, STEP), suspend=wait) for each in leased]
            machine.apply(1, 1, writes)
            spill(machine)
            count += len(leased)
        del items, commands, leased, writes
        assert allocated() <= machine.memory_bytes
    node = Resources(512 * MIB)
    buffers = log_budget(512 * MIB) // PAYLOAD_BUFFER_DIVISOR
    capacity = node.state_budget - buffers - record_memory_budget(node)
    assert 250_000 * (machine.memory_bytes + machine.copy_bytes) / count < 0.9 * capacity
