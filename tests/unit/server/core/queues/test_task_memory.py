"""The memory of waiting tasks and of ended records, and how many of them fit into a node."""

import tracemalloc

import pytest
from machine_bench import spill
from msgspec.structs import astuple
from task_bench import DAY_MS, DJANGO, task

from dss.base.levels import TASK_RECORDS_LEVEL
from dss.base.limits import MIB
from dss.base.task_ids import new_task_id, task_key
from dss.server.common.internal_limits import PAYLOAD_BUFFER_DIVISOR
from dss.server.core.queues import commands as c
from dss.server.core.queues.endings import SUCCEEDED, Ending
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.page_groups import GROUP_FINGERPRINTS
from dss.server.core.queues.receipts import SECRET_MIN
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.task_lookup import Unread, look_up
from dss.server.observe.resources import Resources, log_budget
from dss.server.services.queues.capacity import record_memory_budget
from helpers.allocations import traced_allocations

pytestmark = pytest.mark.slow

BATCH = 512
NODE = Resources(512 * MIB)
RECORDS_BYTES = record_memory_budget(NODE)
MESSAGES_BYTES = NODE.state_budget - log_budget(512 * MIB) // PAYLOAD_BUFFER_DIVISOR - RECORDS_BYTES
ENDING = Ending(SUCCEEDED, report=FailureReport(worker="reports", host="worker-7f9c4", pid=4_321))
RESULT = c.TaskResult(b"x" * 400, DAY_MS)


@pytest.fixture
def machine():
    machine = QueueMachine(0)
    machine.set_level(0, 0, TASK_RECORDS_LEVEL)
    apply(machine, c.SetClock(1_800_000_000_000))
    apply(machine, c.Configure("q", 1, 1, c.QueueSettings()))
    return machine


def apply(machine, command):
    [(status, body)] = machine.apply(1, 10**9, [command])
    assert status == 200, body
    return body


def send(machine, **options):
    items = (c.MessageWithOptions(task(new_task_id(), DJANGO), **options) for _ in range(BATCH))
    apply(machine, c.SendWithOptions("q", 1, tuple(items)))


def lease(machine):
    taken = apply(machine, c.Receive("q", BATCH, secret=SECRET_MIN))
    return tuple((one.sequence, SECRET_MIN) for one in taken)


def finish(machine, count):
    for _ in range(count // BATCH):
        send(machine)
        apply(
            machine, c.AckWithResults("q", lease(machine), ending=ENDING, results=(RESULT,) * BATCH)
        )
        spill(machine)


def finish_a_group(machine):
    """Run tasks until the newest group of pages is full, and has its compact form."""
    [series] = machine.records.queues["q"].values()
    full = sum(group.is_full for group in series.groups)
    while sum(group.is_full for group in series.groups) == full:
        finish(machine, BATCH)
    return series.groups[full]


def test_20_million_results__fit_below_nine_tenths_of_the_budget_also_during_a_snapshot(machine):
    finish(machine, BATCH)
    with traced_allocations() as allocated:
        before = allocated()
        finish_a_group(machine)
        finish_a_group(machine)
        taken, totals = allocated() - before, machine.record_totals
        pieces, live = list(machine.snapshot_pieces()), machine.live_payloads()
        copied = allocated() - before - taken
        [series] = machine.records.queues["q"].values()
        open_bytes = series.open_bytes
    assert taken <= totals.memory + 10_000  # The machine's other tables have been allocated too.
    assert copied < 2 * open_bytes + 10_000 < sum(map(len, pieces)) + 2 * open_bytes
    assert live.usage([live.through])[0][1] == totals.disk
    closed = QueueMachine(0).records.series("q", 1)
    for group in series.groups[:2]:
        closed.load_group(group)
    assert 20_000_000 * closed.totals.memory / closed.totals.records < 0.9 * RECORDS_BYTES


def test_installed_snapshot__shares_the_fingerprints_that_the_replica_has(machine):
    finish(machine, BATCH)
    group = finish_a_group(machine)
    machine.restore(machine.snapshot())
    [series] = machine.records.queues["q"].values()
    assert series.groups[0].fingerprints is group.fingerprints
    lookups = [look_up(machine, "q", task_key(new_task_id()), 0) for _ in range(1_000)]
    assert sum(isinstance(found, Unread) for found in lookups) < 10


def test_snapshot_replaces_all_records__the_replica_never_holds_both_indexes(machine):
    leader = QueueMachine(0)
    leader.restore(machine.snapshot())
    finish(leader, 8 * GROUP_FINGERPRINTS)
    snapshot = leader.snapshot()
    finish(machine, 8 * GROUP_FINGERPRINTS)
    replica, outdated = QueueMachine(0), machine.snapshot()
    with traced_allocations() as allocated:
        replica.restore(outdated)
        before = allocated()
        tracemalloc.reset_peak()
        replica.restore(snapshot)
        _, peak = tracemalloc.get_traced_memory()
    assert peak - before < leader.record_totals.memory / 2
    [series] = replica.records.queues["q"].values()
    assert {type(part) for group in series.groups for part in astuple(group)} == {int, bytes}
    assert replica.snapshot() == snapshot


@pytest.mark.parametrize("fate", ["waiting", "leased", "retried", "dead"])
def test_2_million_tasks__fit_beside_the_records_in_any_later_state(machine, fate):
    count = 16 * BATCH
    with traced_allocations() as allocated:
        before = allocated()
        for _ in range(count // BATCH):
            send(machine)
            spill(machine)
        reserved = machine.memory_bytes + machine.copy_bytes
        while fate != "waiting" and (deliveries := lease(machine)):
            if fate != "leased":
                apply(
                    machine,
                    c.Fail("q", deliveries, 60_000)
                    if fate == "retried"
                    else c.Reject("q", deliveries),
                )
                spill(machine)
        pieces = list(machine.snapshot_pieces())
        machine.shrink()
        taken = allocated() - before - machine.record_totals.memory
    assert sum(map(len, pieces)) < taken <= reserved
    for _ in range(20):
        send(machine)
    spill(machine)
    if fate == "waiting":
        per_task = (machine.memory_bytes + machine.copy_bytes - reserved) / (20 * BATCH)
        assert reserved + per_task * (2_000_000 - count) < MESSAGES_BYTES


def test_aliases_and_tombstones__take_no_more_than_their_estimate(machine):
    send(machine, dedup_id="once")
    with traced_allocations() as allocated:
        before, estimate = allocated(), machine.memory_of("q")
        for _ in range(6):
            send(machine, dedup_id="once")
            keys = tuple(task_key(new_task_id()) for _ in range(BATCH))
            apply(machine, c.SetTombstones("q", keys))
        taken = allocated() - before
    assert taken <= machine.memory_of("q") - estimate < 3 * taken
