"""A node that shuts down withdraws its clients' waits, and their queue positions are reserved."""

import pytest
from keyed_commands import keyed

from dss.server.core.locks.commands import Acquire, AcquireMany, Cancel, Upgrade, Withdraw
from dss.server.core.machine import PENDING
from helpers.in_process.lock_machine import World, sid


def withdraw(world, *indexes):
    assert world.do(Withdraw([(index, 0) for index in indexes])) == (200, {})
    return world.wakes()


def test_withdrawn__gets_503_and_its_retry_is_ahead_of_later_waiters():
    world = World(sessions=4)
    token = world.token(1)
    mine = world.wait(2)
    world.now_ms = 10
    later = world.wait(3)
    wake = withdraw(world, mine)[mine]
    assert (wake.status, wake.body["code"], wake.body["waiting"]) == (503, "stopping", True)
    assert wake.body["retry_after_ms"] == 100
    assert world.machine.waiting == 1
    world.reload()
    world.now_ms = 300
    again = world.wait(2)
    world.release(1, token)
    assert set(world.wakes()) == {again}
    assert world.machine.waiting == 1
    [hold] = world.machine.describe("a", world.now_ms)["holders"]
    assert hold["session"] == sid(2)
    world.release(2, hold["token"])
    assert set(world.wakes()) == {later}


def test_wait_that_another_node_took_over__is_left_alone():
    world = World(sessions=2)
    world.token(1)
    first = world.wait(2)
    second = world.wait(2)
    assert world.wakes()[first].body["code"] == "superseded"
    assert withdraw(world, first) == {}
    assert world.machine.waiting == 1
    assert set(withdraw(world, second)) == {second}
    assert world.machine.waiting == 0


def test_withdrawing_the_head_unblocks_the_second__the_second_is_granted_not_withdrawn():
    world = World(sessions=3)
    world.token(1, mode="shared")
    writer = world.wait(2)
    reader = world.wait(3, mode="shared")
    wakes = withdraw(world, reader, writer)
    assert {index: wake.status for index, wake in wakes.items()} == {writer: 503, reader: 200}


@pytest.mark.parametrize(
    "command",
    [
        lambda **more: Acquire(sid(2), "a", "exclusive", 5_000, **more),
        lambda **more: AcquireMany(sid(2), ["a", "b"], 5_000, **more),
    ],
)
@pytest.mark.parametrize("dedup", ["seq", "key"])
def test_retry_with_the_same_seq_or_key__is_executed_again(command, dedup):
    world = World(sessions=2)
    token = world.token(1)
    again = command(seq=1) if dedup == "seq" else keyed("k", command())
    assert world.do(again) == PENDING
    mine = world.index
    assert withdraw(world, mine)[mine].status == 503
    assert world.do(again) == PENDING, "the 503 result was not stored"
    second = world.index
    world.release(1, token)
    assert world.wakes()[second].status == 200
    assert world.do(again)[0] == 200
    assert world.machine.describe("a", 0)["holders"][0]["count"] == 1


def test_client_cancels_instead_of_retrying__its_reservation_is_dropped():
    world = World(sessions=3)
    token = world.token(1)
    mine = world.wait(2)
    withdraw(world, mine)
    world.now_ms = 10
    other = world.wait(3)
    assert world.do(Cancel(sid(2), "a")) == (200, {"cancelled": False})
    world.wait(2)
    world.release(1, token)
    assert set(world.wakes()) == {other}


def test_upgrade_is_withdrawn__the_shared_hold_stays():
    world = World(sessions=2)
    token = world.token(1, mode="shared")
    other = world.token(2, mode="shared")
    assert world.do(Upgrade(sid(1), "a", token, 5_000)) == PENDING
    mine = world.index
    assert withdraw(world, mine)[mine].status == 503
    assert world.machine.held == 2
    assert world.do(Upgrade(sid(1), "a", token, 5_000)) == PENDING
    again = world.index
    world.release(2, other)
    assert world.wakes()[again].status == 200


def test_unknown_requests__nothing_happens():
    world = World(sessions=1)
    assert withdraw(world, 77) == {}
