"""Force-release by fencing token, and the locks that keepalives report as revoked."""

from dss.server.common.internal_limits import RESULT_BYTES
from dss.server.core.locks.commands import Break, SessionCreate
from dss.server.core.locks.machine import LockMachine
from dss.server.core.locks.revocations import SESSION_REVOKED_MAX
from dss.server.core.locks.sizes import size_of
from helpers.in_process.lock_machine import World, sid


def revoked(world, number):
    return [(one["name"], one["token"]) for one in world.keepalive(number)[1]["revoked"]]


def holders(world, name="a"):
    return [one["token"] for one in world.machine.describe(name, 0)["holders"]]


def test_token_of_a_former_holder__releases_nothing():
    world = World(2)
    stale = Break("a", tokens=(world.acquire(1)[1]["token"],))
    world.acquire(2, wait_ms=1_000)
    world.end(1)
    status, body = world.do(stale)
    assert (status, body["code"], holders(world)) == (409, "holder_changed", [2])
    assert "with token 2" in body["message"]
    assert revoked(world, 2) == []
    world.end(2)
    assert "it is free" in world.do(stale)[1]["message"]


def test_tokens_of_some_permit_holders__only_those_lose_and_a_waiter_follows():
    world = World(4)
    for number in range(1, 5):
        world.share(number, wait_ms=1_000)
    other = world.acquire(1, "other")[1]["token"]
    _, body = world.do(Break("s", tokens=(2, other, 99)))
    assert [one["token"] for one in body["broken"]] == [2]
    assert (holders(world, "s"), holders(world, "other")) == ([1, 3, 5], [other])
    assert [revoked(world, number) for number in (1, 2)] == [[], [("s", 2)]]


def test_keepalive__repeats_the_most_recent_force_releases_and_counts_their_size():
    world = World(1)
    for _ in range(SESSION_REVOKED_MAX + 2):
        world.acquire(1)
        world.do(Break("a"))
    expected = [("a", token) for token in range(3, SESSION_REVOKED_MAX + 3)]
    assert revoked(world, 1) == revoked(world, 1) == expected
    assert size_of(world.keepalive(1)) > RESULT_BYTES


def test_snapshot__keeps_revoked_locks_processes_and_campaigns():
    world = World()
    world.entry(*(SessionCreate(10_000, "shop", sid(n), f"web:{n}") for n in (1, 2)))
    world.acquire(1)
    world.do(Break("a"))
    world.acquire(1)
    world.acquire(2, wait_ms=1_000, campaign=True)
    saved, world.machine = world.machine.snapshot(), LockMachine()
    world.machine.restore(saved)
    lock = world.machine.explain("a", 0)
    assert [(one["process"], one["campaign"]) for one in lock["waiters"]] == [("web:2", True)]
    assert "by shop on web:1 for" in lock["summary"][0]
    assert revoked(world, 1) == [("a", 1)]
