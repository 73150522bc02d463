"""How a worker's parent process extends and settles the messages of its children."""

import time
from asyncio import sleep
from unittest.mock import Mock

import pytest

from dss.base.errors import Unavailable
from dss.client.worker.shared_leases import (
    SPARE_RECEIPTS,
    ChildTables,
    LeaseKeeper,
    Receipt,
    SharedLeases,
    SharedTable,
    TimeLimit,
)
from dss.client.worker.tasks import RetryPolicy
from helpers.fakes.scripted_queue import ScriptedQueue, message
from helpers.instant_timers import instant

A, B, UNSTARTED = Receipt(1, "a"), Receipt(1, "b"), Receipt(1, "c", started=False)


def new_keeper(receipts=()):
    """Return a keeper and its second queue, which fails each first request."""
    queues = {name: ScriptedQueue(name) for name in "xy"}
    ops = ("extend", "nack", "reject", "release", "interrupt")
    queues["y"].errors = {(op, text): [Unavailable("down")] for op in ops for text in "abc"}
    client = Mock(queue=queues.get)
    client._locks.pool._name = "worker"
    return LeaseKeeper(client, "xy", 6, lambda: receipts), queues["y"]


def test_table__reuses_freed_slots():
    table = SharedTable(int, 3, 4)
    for value in (111, 222, 333):
        table.add(value)
    for value in (111, 333, 999):
        table.discard(value)
    assert table.read() == [222]
    for value in (4, 5):
        table.add(value)
    assert sorted(table.read()) == [4, 5, 222]


def test_receipts__fit_for_all_slots_and_the_waiting_messages_of_each_queue():
    table, count = ChildTables(3, 2).receipts, 3 + 2 * SPARE_RECEIPTS
    for number in range(count):
        table.add(Receipt(0, str(number)))
    assert len(table.read()) == count


@instant
async def test_child__publishes_each_message_from_its_receive_until_it_is_dropped():
    tables, queue = ChildTables(2, 2), ScriptedQueue()
    leases, queue.ready = SharedLeases(queue, 6, tables, 1), [message("a"), message("c")]
    messages = await leases.receive(2, 0)
    leases.publish_start(messages[0])
    assert sorted(tables.receipts.read()) == [A, UNSTARTED]
    leases.drop(*messages)
    assert (tables.receipts.read(), leases.in_progress) == ([], 0)


@pytest.mark.parametrize(("tries", "backoff_s"), [(1, 4), (2, 8), (3, None)])
@instant
async def test_time_limit__has_a_backoff_unless_it_is_the_last_attempt(
    tries, backoff_s, monkeypatch
):
    monkeypatch.setattr("random.uniform", min)
    tables, policy = ChildTables(1, 1), RetryPolicy.of("task", retries=2, pause=8, timeout=30)
    with SharedLeases(ScriptedQueue(), 6, tables, 1).time_limit(
        message("a", tries=tries), 300 * "😀", policy, 5
    ):
        [limit] = tables.time_limits.read()
    assert (round(limit.deadline_s - time.monotonic()), limit.backoff_s) == (35, backoff_s)
    assert tables.time_limits.read() == []


@instant
async def test_parent__extends_the_receipts_that_it_sees_twice_and_requeues_them_at_the_end():
    receipts = [A]
    keeper, queue = new_keeper(receipts)
    await sleep(1.5)
    receipts.append(B)
    await sleep(2)
    await keeper.end([A, UNSTARTED], "stopped")
    await sleep(10)
    assert queue.requests == {"extend": [["a"], ["a", "b"]], "nack": [["a"]], "release": [["c"]]}


@pytest.mark.parametrize(("backoff_s", "op"), [(2, "nack"), (None, "reject")])
@instant
async def test_child_is_killed__only_its_overdue_task_fails(backoff_s, op):
    keeper, queue = new_keeper()
    queue.delay_s = 1
    await keeper.settle_killed([TimeLimit(A, "id", 0, 30, backoff_s)], [A, B, UNSTARTED])
    await keeper.end([], "")
    assert queue.requests == {op: [["a"]], "interrupt": [["b"]], "release": [["c"]]}
    assert queue.options["interrupt"] == {"interrupted": True}
    assert queue.options[op].get("delay") == backoff_s
    assert queue.options[op]["report"].get("exhausted", False) == (op == "reject")
    assert queue.heartbeats[0]["counts"][0]["outcome"] == ("retried" if backoff_s else "failed")
