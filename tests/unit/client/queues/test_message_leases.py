"""When a consumer extends, trusts and gives up the leases of its messages."""

from asyncio import all_tasks, create_task, sleep
from unittest.mock import AsyncMock

import pytest

from dss.base.errors import Conflict, Forbidden, Invalid, Overloaded, Unavailable
from dss.base.limits import VISIBILITY_MS_MAX
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.queues.leases import Leases, lease_seconds, retry_during_outage
from dss.client.queues.requests import Ending, QueueRequests, StoredResult
from helpers.fakes.scripted_queue import ScriptedQueue, message
from helpers.instant_timers import instant

A, B, C = map(message, "abc")
DOWN, DENIED, STALE = Unavailable("down"), Forbidden("denied"), Conflict("stale_receipt", "stale")
RESULT = StoredResult(b"7", 1_000, "task")
SETTLEMENTS = ("ack", "nack", "reject")


async def holding(*messages):
    """Return leases of 15 s on the messages, and their queue."""
    leases = Leases(ScriptedQueue())
    leases.queue.ready = list(messages)
    await leases.receive(9, 0)
    return leases, leases.queue


def after(seconds):
    return pytest.approx(clock_s() + seconds, abs=0.05)


def test_lease_option__includes_both_limits():
    longest_s = VISIBILITY_MS_MAX / 1_000
    assert list(map(lease_seconds, (None, 1, longest_s))) == [15, 1, longest_s]
    for seconds in (0.99, longest_s + 1):
        with pytest.raises(Invalid):
            lease_seconds(seconds)


@instant
async def test_lease__is_trusted_for_two_thirds_from_the_start_of_a_successful_extension():
    leases, queue = await holding(A, B, C)
    leases.start()
    expected = [after(15), after(10), 0]
    queue.delay_s, queue.errors = 2, {("extend", "b"): [DOWN]}
    await sleep(6)
    leases.drop(C)
    await sleep(3)
    assert list(map(leases.valid_until_s, (A, B, C))) == expected
    assert queue.requests["extend"] == [["a", "b", "c"]]
    assert not leases.is_certainly_leased(A, leases.valid_until_s(A))


@instant
async def test_slow_extension__the_next_follows_at_once_and_the_shutdown_cancels_it():
    leases, queue = await holding(A)
    leases.start()
    queue.delay_s = 7
    for wait_s, count in ((11, 1), (2, 2)):
        await sleep(wait_s)
        assert len(queue.requests["extend"]) == count
    queue.delay_s, now = 0, after(0)
    await leases.end()
    assert (clock_s(), len(all_tasks()), queue.requests["release"]) == (now, 1, [["a"]])


@instant
async def test_process_stalls_during_a_receive__the_lease_is_not_trusted(fake_clock):
    leases, queue = await holding()
    leases.start()
    for stall_s, is_trusted in ((9, True), (11, False), (11, False)):
        queue.ready, queue.delay_s = [A], stall_s
        receiving = create_task(leases.receive(1, 0))
        await sleep(0)
        fake_clock.advance(stall_s)
        await receiving
        assert leases.is_certainly_leased(A, clock_s()) == is_trusted


@pytest.mark.parametrize("earlier", [[], [B]])
@pytest.mark.parametrize("response_s", [1, 8, 8.2])
@instant
async def test_response_waits_during_a_freeze__its_leases_are_extended_before_the_next_start(
    fake_clock, earlier, response_s
):
    leases, queue = await holding(*earlier)
    leases.start()
    queue.ready, queue.delay_s = [A], response_s
    receiving = create_task(leases.receive(1, 0))
    await sleep(0)
    queue.delay_s = 0.3
    fake_clock.advance(8)
    await receiving
    while leases.is_extension_due(clock_s()):
        await leases.catch_up()
    assert any("a" in receipts for receipts in queue.requests["extend"])


@instant
async def test_lease_in_doubt__is_extended_before_the_message_is_processed(caplog):
    leases, queue = await holding(A, B, C)
    await sleep(11)
    queue.errors = {
        ("extend", "a"): [DOWN],
        ("extend", "b"): [STALE],
        ("extend", "c"): [DENIED] * 3,
    }
    retried = after(1)
    assert (await leases.is_leased(A), await leases.is_leased(B), clock_s()) == (
        True,
        False,
        retried,
    )
    assert "message id-b of queue 'jobs' may be redelivered" in caplog.text
    with pytest.raises(Forbidden):
        await leases.is_leased(C)


@instant
async def test_outage__is_waited_out_unless_the_wait_is_limited_or_the_queue_is_full():
    leases, queue = await holding()
    queue.ready, queue.errors["provisional", ""] = [A], [DOWN] * 3
    with pytest.raises(Unavailable):
        await leases.receive(1, 5)
    retried = after(2)
    assert (await leases.receive(1, None), clock_s()) == ([A], retried)
    full = Overloaded("full")
    full.code = "queue_full"
    with pytest.raises(Overloaded):
        await retry_during_outage(queue.name, AsyncMock(side_effect=[full, None]))


@instant
async def test_starts_and_acks__only_those_that_met_an_outage_are_retried():
    leases, queue = await holding(A, B, C)
    for op, request in (("extend", leases.record_start), ("ack", leases.acknowledge)):
        queue.errors, retried = {(op, "b"): [DOWN], (op, "c"): [DENIED]}, after(1)
        await request([A, B, C])
        assert (queue.requests[op], clock_s()) == ([["a", "b", "c"], ["b"]], retried)
    flags = dict.fromkeys(("before_start", "at_most_once", "final_delivery", "draining"), False)
    started = {"visibility_ms": 15_000, "started": True} | flags
    assert (queue.options["extend"], leases.in_progress) == (started, 0)


@pytest.mark.parametrize("has_started", [True, False])
@pytest.mark.parametrize(
    ("op", "ending", "is_late"),
    [
        ("batch", Ending("succeeded"), True),
        ("batch", None, False),
        ("ack", Ending("failed"), True),
        ("ack", None, False),
        ("reject", None, True),
        ("nack", None, False),
    ],
)
@instant
async def test_lease_has_expired__only_the_outcome_of_a_started_message_is_sent(
    op, ending, is_late, has_started
):
    leases, queue = await holding(A)
    if has_started:
        leases.unstarted.clear()
    if ending is not None:
        leases.end_as(A, ending)
    leases.set_result(A, RESULT)
    queue.errors = {("extend", "a"): [STALE]}
    await leases.catch_up()
    assert (A in leases, leases.in_progress) == (False, 0)
    for _ in range(2):
        if op == "batch":
            await leases.acknowledge([A])
        else:
            await leases.settle(leases.ack if op == "ack" else getattr(queue, op), A)
    sent = [options["results"] for name, options in queue.options.items() if name in SETTLEMENTS]
    assert sent == ([[RESULT]] if is_late and has_started else [])
    assert sum(len(queue.requests[name]) for name in SETTLEMENTS) == len(sent)
    assert leases._expired == leases._results == leases._endings == {}


@instant
async def test_acks_with_results__are_split_by_size_and_keep_their_results_in_a_retry():
    sent = []

    async def call(op, args):
        sent.append(args)
        is_down = [receipt == "c" and len(sent) == 2 for receipt in args["receipts"]]
        down = {"ok": False, "status": 503, "code": "unavailable"}
        return {"results": [down if one else {"ok": True} for one in is_down]}

    queue = QueueRequests(None, "jobs")
    queue.call = call
    large = RESULT._replace(value_json=600_000 * b"1")
    results = await queue.ack("a", "b", "c", results=[large, None, RESULT])
    assert [one.item for one in results if one.ok] == ["a", "b", "c"]
    assert [args["receipts"] for args in sent] == [["a"], ["b", "c"], ["c"]]
    values = [[one and one["value_json"] for one in args["results"]] for args in sent]
    assert values == [[large.value_json], [None, b"7"], [b"7"]]


@pytest.mark.parametrize(("error", "logged"), [(None, 0), (STALE, 0), (DENIED, 1)])
@instant
async def test_nack__ends_the_lease_even_if_it_is_refused(error, logged, caplog):
    leases, queue = await holding(A)
    queue.errors["nack", "a"] = [error]
    for _ in range(2):
        await leases.settle(queue.nack, A)
    assert (queue.requests["nack"], leases.in_progress, len(caplog.records)) == ([["a"]], 0, logged)
    assert not leases.is_settling(A)


@instant
async def test_shutdown__retries_acks_requeues_the_rest_and_keeps_running_messages(caplog):
    leases, queue = await holding(A, B, C)
    leases.start()
    queue.errors = {
        ("ack", "a"): [DOWN],
        ("release", "b"): [DOWN],
        ("extend", "c"): [DOWN, Closed()],
    }
    acking = create_task(leases.acknowledge([A]))
    await sleep(0.5)
    acking.cancel()
    assert leases.unsettled("abx") == [B]
    await leases.end(running=["c"])
    assert (queue.requests["ack"], queue.requests["release"]) == ([["a"], ["a"]], [["b"]])
    assert "the release has failed" in caplog.text
    await sleep(60)
    assert queue.requests["extend"] == [["c"], ["c"]], "until the client is closed"
