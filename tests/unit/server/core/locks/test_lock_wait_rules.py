"""Reservations expire, duplicates share a wait, and waits have global limits."""

import pytest
from keyed_commands import NAMES, keyed

from dss.base import limits
from dss.server.core.locks.commands import Acquire, AcquireMany, Cancel, Withdraw
from dss.server.core.machine import PENDING
from dss.server.services.locks.events import render_event
from helpers.in_process.lock_machine import World, sid


def event_types(world):
    """Return the types of the events in the journal."""
    journal = world.machine.journal
    events = journal.since(journal.oldest - 1, journal.newest)
    return [render_event(at, each, world.now_ms)["event"] for at, each in enumerate(events)]


# --- reservations -------------------------------------------------------------------------


def withdrawn(world):
    """Return a world where session 1 holds `a` and session 2 has the head of its queue reserved."""
    token = world.token(1)
    mine = world.wait(2, wait_ms=30_000)
    assert world.do(Withdraw([(mine, 0)])) == (200, {})
    assert world.wakes()[mine].status == 503
    return token


def test_reservation_of_a_withdrawn_wait__expires_with_an_event():
    world = World(sessions=3, ttl_ms=limits.SESSION_TTL_MS_MAX)
    token = withdrawn(world)
    world.later(1)
    other = world.wait(3, wait_ms=30_000)
    world.reload()
    [kept] = world.machine.describe_session(sid(2), world.now_ms)["kept"]
    assert (kept["names"], kept["lapses_in_ms"]) == (["a"], limits.SAVED_POSITION_TTL_MS - 1)
    world.later(limits.SAVED_POSITION_TTL_MS - 2)
    assert (world.machine.expired_reservations, "lapsed" in event_types(world)) == (0, False)
    world.later(1)
    assert (world.machine.expired_reservations, event_types(world)[-1]) == (1, "lapsed")
    assert world.machine.describe_session(sid(2), world.now_ms)["kept"] == []
    mine = world.wait(2)
    world.release(1, token)
    assert set(world.wakes()) == {other}, "the retry joins the back of the queue"
    assert mine


def test_retry_before_the_reservation_expires__regains_its_position():
    world = World(sessions=3, ttl_ms=limits.SESSION_TTL_MS_MAX)
    token = withdrawn(world)
    world.later(1)
    world.wait(3, wait_ms=30_000)
    world.later(limits.SAVED_POSITION_TTL_MS - 2)
    mine = world.wait(2, wait_ms=30_000)
    world.later(1)
    world.release(1, token)
    assert set(world.wakes()) == {mine}
    assert world.machine.expired_reservations == 0


def test_reservation_of_a_deadlock_victim__expires_too():
    world = World(sessions=2, ttl_ms=limits.SESSION_TTL_MS_MAX)
    world.token(1, "a")
    world.token(2, "b")
    world.wait(1, "b", wait_ms=30_000)
    assert world.acquire(2, "a", wait_ms=30_000) == PENDING
    assert world.wakes()[world.index].body["code"] == "deadlock"
    assert len(world.machine.find_session(sid(2)).reservations) == 1
    world.reload()
    world.later(limits.SAVED_POSITION_TTL_MS)
    assert not world.machine.find_session(sid(2)).reservations
    assert world.machine.expired_reservations == 1


def test_session_ends_first__no_reservation_is_left_to_expire():
    world = World(sessions=2, ttl_ms=limits.SESSION_TTL_MS_MAX)
    withdrawn(world)
    world.end(1)
    world.end(2)
    assert world.machine.next_due_ms() is None
    assert world.machine.waits_bytes == 0


def test_too_many_reservations__the_oldest_is_dropped():
    world = World(sessions=1)
    for at in range(limits.SAVED_POSITIONS_MAX + 2):
        world.token(1, f"{at}", owner="holder")
        waiting = world.wait(1, f"{at}")
        world.do(Withdraw([(waiting, 0)]))
    reservations = world.machine.find_session(sid(1)).reservations
    assert len(reservations) == limits.SAVED_POSITIONS_MAX
    assert next(iter(reservations))[1] == ("2",)


# --- duplicates of a waiting request ------------------------------------------------------

COMMANDS = [
    pytest.param(lambda: keyed("k", Acquire(sid(2), "a", "exclusive", 5_000)), id="key"),
    pytest.param(lambda: Acquire(sid(2), "a", "exclusive", 5_000, seq=1), id="seq"),
]


@pytest.mark.parametrize("command", COMMANDS)
def test_duplicate_of_a_waiting_request__both_get_the_same_result(command):
    world = World(sessions=2)
    token = world.token(1)
    assert [world.do(command()), world.do(command())] == [PENDING] * 2
    first, second = world.index - 1, world.index
    assert world.wakes() == {}
    world.reload()
    assert world.machine.waiting == 1
    world.release(1, token)
    wakes = world.wakes()
    assert set(wakes) == {first, second}
    assert wakes[first].status == 200
    assert wakes[first].body == wakes[second].body
    assert world.do(command()) == (200, wakes[first].body)
    assert world.machine.describe("a", 0)["holders"][0]["count"] == 1


@pytest.mark.parametrize("command", COMMANDS)
def test_new_request_of_the_same_owner__supersedes_both_duplicates(command):
    world = World(sessions=2)
    world.token(1)
    world.do(command())
    world.do(command())
    older = {world.index - 1, world.index}
    newer = world.wait(2)
    assert {at: wake.body["code"] for at, wake in world.wakes().items()} == dict.fromkeys(
        older, "superseded"
    )
    world.later(5_000)
    assert set(world.wakes()) == {newer}


@pytest.mark.parametrize("command", COMMANDS)
def test_too_many_duplicates__the_oldest_is_superseded(command):
    world = World(sessions=2)
    world.token(1)
    for _ in range(limits.WAITER_REQUESTS_MAX):
        assert world.do(command()) == PENDING
    oldest = world.index - limits.WAITER_REQUESTS_MAX + 1
    assert world.wakes() == {}
    world.do(command())
    [wake] = world.wakes().values()
    assert (wake.index, wake.body["code"]) == (oldest, "superseded")


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("which", [0, 1])
def test_node_of_one_duplicate_stops__the_other_keeps_waiting(command, which):
    world = World(sessions=3)
    token = world.token(1)
    world.do(command())
    world.do(command())
    requests = [world.index - 1, world.index]
    world.wait(3)
    world.do(Withdraw([(requests[which], 0)]))
    [stopped] = world.wakes().values()
    assert (stopped.index, stopped.status) == (requests[which], 503)
    world.reload()
    world.release(1, token)
    assert set(world.wakes()) == {requests[1 - which]}


@pytest.mark.parametrize("command", COMMANDS)
def test_nodes_of_both_duplicates_stop__position_is_reserved_and_a_retry_is_executed(command):
    world = World(sessions=2)
    token = world.token(1)
    world.do(command())
    world.do(command())
    both = [world.index - 1, world.index]
    world.do(Withdraw([(at, 0) for at in both]))
    assert [wake.status for wake in world.wakes().values()] == [503, 503]
    assert world.machine.waiting == 0
    assert world.do(command()) == PENDING
    again = world.index
    world.release(1, token)
    assert world.wakes()[again].status == 200


@pytest.mark.parametrize("command", COMMANDS)
def test_client_disconnects_from_one_node__its_retry_at_another_keeps_waiting(command):
    world = World(sessions=2)
    token = world.token(1)
    world.do(command())
    world.do(command())
    second = world.index
    assert world.do(Cancel(sid(2), "a", before_ms=1_000)) == (200, {"cancelled": False})
    world.release(1, token)
    assert world.wakes()[second].status == 200


@pytest.mark.parametrize("command", COMMANDS)
def test_client_disconnects__its_wait_ends_and_a_later_retry_is_executed(command):
    world = World(sessions=2)
    token = world.token(1)
    world.do(command())
    assert world.do(Cancel(sid(2), "a", before_ms=1_000)) == (200, {"cancelled": True})
    [wake] = world.wakes().values()
    assert (wake.status, wake.body["code"]) == (503, "client_gone")
    assert world.do(command()) == PENDING
    again = world.index
    world.release(1, token)
    assert world.wakes()[again].status == 200


# --- bounds -------------------------------------------------------------------------------


def test_total_size_of_waits__is_bounded_and_freed_when_one_ends(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.wait_queues.WAITS_BYTES_MAX", 60_000)
    world = World(sessions=4)
    world.token(1, NAMES[0])
    assert world.do(AcquireMany(sid(2), NAMES, 1_000)) == PENDING
    assert 35_000 < world.machine.waits_bytes < 50_000
    assert world.do(AcquireMany(sid(3), NAMES, 1_000)) == PENDING
    full = world.acquire(4, NAMES[0], wait_ms=1_000)
    assert (full[0], full[1]["code"]) == (429, "overloaded")
    world.reload()
    assert world.acquire(4, NAMES[0], wait_ms=1_000) == full, "a restored one as well"
    assert world.acquire(4, "free")[0] == 200, "an acquire that need not wait succeeds"
    world.later(1_000)
    assert world.machine.waits_bytes == 0
    assert world.acquire(4, NAMES[0], wait_ms=1_000) == PENDING


def test_total_number_of_holds__is_bounded(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.wait_queues.HOLDS_MAX", 2)
    world = World(sessions=3)
    world.token(1, mode="shared")
    world.token(2, mode="shared")
    assert world.acquire(3, mode="shared")[0] == 429
    assert world.acquire(1, mode="shared")[0] == 200, "once more for the same holder"
