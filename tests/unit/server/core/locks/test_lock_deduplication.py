"""Exactly-once execution: deduplication by session sequence number and by idempotency key."""

import msgspec
import pytest
from keyed_commands import NAMES, keyed

from dss.base import limits
from dss.server.common import internal_limits
from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Keyed,
    Release,
    Upgrade,
)
from dss.server.core.locks.sizes import size_of
from dss.server.core.machine import PENDING
from helpers.in_process.lock_machine import World, sid

# --- sequences ----------------------------------------------------------------------------


def test_retried_acquire__same_token_and_one_release_is_enough():
    world = World(sessions=1)
    request = Acquire(sid(1), "a", seq=1)
    first = world.do(request)
    assert world.do(request) == first
    world.reload()
    assert world.do(request) == first
    assert world.do(Release(sid(1), "a", first[1]["token"], seq=2)) == (200, {})
    assert world.machine.held == 0


def test_retried_release__gets_the_stored_result_and_releases_nothing_else():
    world = World(sessions=2)
    token = world.token(1)
    world.token(1)
    give = Release(sid(1), "a", token, seq=1)
    assert [world.do(give), world.do(give)] == [(200, {})] * 2
    assert world.machine.describe("a", 0)["holders"][0]["count"] == 1


def test_retried_acquire_that_waits__joins_its_own_wait_and_keeps_its_deadline():
    world = World(sessions=2)
    token = world.token(1)
    request = Acquire(sid(2), "a", "exclusive", 1_000, seq=1)
    assert world.do(request) == PENDING
    first = world.index
    world.now_ms = 900
    assert world.do(request) == PENDING
    again = world.index
    assert world.machine.waiting == 1
    world.release(1, token)
    wakes = world.wakes()
    assert world.do(request) == (200, wakes[first].body) == (200, wakes[again].body)


def test_result_of_a_failed_wait__is_stored_too():
    world = World(sessions=2)
    world.token(1)
    request = Acquire(sid(2), "a", "exclusive", 1_000, seq=1)
    world.do(request)
    world.later(1_000)
    world.reload()
    assert world.do(request)[1]["code"] == "lock_timeout"
    assert world.machine.waiting == 0


def test_acknowledged_results__are_dropped_and_their_retries_refused():
    world = World(sessions=1)
    for seq in range(1, 6):
        world.do(Acquire(sid(1), "a", seq=seq))
    world.do(Acquire(sid(1), "a", seq=6, ack=5))
    session = world.machine.find_session(sid(1))
    assert list(session.results) == [6]
    assert world.do(Acquire(sid(1), "a", seq=3))[1]["code"] == "sequence_too_old"


def test_acknowledgement_of_any_size__drops_exactly_the_older_results():
    for ack in range(1, 12):
        world = World(sessions=1)
        for seq in (5, 1, 9, 2):
            world.do(Acquire(sid(1), "a", seq=seq))
        world.do(Acquire(sid(1), "a", seq=12, ack=ack))
        session = world.machine.find_session(sid(1))
        assert list(session.results) == [seq for seq in (5, 1, 9, 2, 12) if seq > ack]
        assert session.results_bytes == sum(map(size_of, session.results.values()))


def test_window__is_bounded_until_results_are_acknowledged():
    world = World(sessions=1)
    too_far = limits.SEQUENCE_WINDOW + 1
    assert world.do(Acquire(sid(1), "a", seq=too_far))[1]["code"] == "overloaded"
    assert world.machine.held == 0
    assert world.do(Acquire(sid(1), "a", seq=too_far, ack=1))[0] == 200


def test_retryable_rejection__is_not_stored(monkeypatch):
    world = World(sessions=1)
    monkeypatch.setattr("dss.server.core.locks.acquires.SESSION_HOLDS_MAX", 0)
    request = Acquire(sid(1), "a", seq=1)
    assert world.do(request)[0] == 429
    monkeypatch.undo()
    assert world.do(request)[0] == 200


def test_sequence_number_reused__is_detected_while_the_first_request_waits():
    world = World(sessions=2)
    world.token(1)
    world.do(Acquire(sid(2), "a", "exclusive", 1_000, seq=1))
    assert world.do(Acquire(sid(2), "b", seq=1))[1]["code"] == "sequence_reused"


def test_several_locks_and_upgrade__are_sequenced_as_well():
    world = World(sessions=2)
    request = AcquireMany(sid(1), ["a", "b"], seq=1)
    assert world.do(request) == world.do(request)
    assert world.machine.held == 2
    token = world.token(2, "r", mode="shared")
    up = Upgrade(sid(2), "r", token, seq=1)
    assert world.do(up) == world.do(up)


def test_large_results__a_session_stores_no_more_than_its_budget_until_it_acknowledges():
    world = World(sessions=2, ttl_ms=limits.SESSION_TTL_MS_MAX)
    empty = len(world.machine.snapshot())
    first = world.do(AcquireMany(sid(1), NAMES, seq=1))
    seq = 1
    while (got := world.do(AcquireMany(sid(1), NAMES, seq=seq + 1)))[0] == 200:
        seq += 1
    assert (got[0], got[1]["code"]) == (429, "overloaded")
    assert "1024 KiB" in got[1]["message"]
    assert "ack" in got[1]["message"]
    assert 30 <= seq < limits.SEQUENCE_WINDOW
    holds = 100 * 600
    assert len(world.machine.snapshot()) - empty < limits.SESSION_RESULTS_BYTES_MAX + holds
    count = world.machine.describe(NAMES[0], 0)["holders"][0]["count"]
    assert count == seq, "the refused one did nothing"
    world.reload()
    assert world.do(AcquireMany(sid(1), NAMES, seq=seq + 1)) == got, "a restored one as well"
    assert world.do(AcquireMany(sid(1), NAMES, seq=1)) == first, "none is dropped early"
    assert world.acquire(2, "a", seq=1)[0] == 200, "another session has its own"
    assert world.do(AcquireMany(sid(1), NAMES, seq=seq + 1, ack=1))[0] == 200


def test_results_of_all_sessions__are_bounded_and_freed_when_a_session_ends(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.deduplication.RESULTS_BYTES_MAX", 50_000)
    world = World(sessions=3)
    assert world.do(AcquireMany(sid(1), NAMES, seq=1))[0] == 200
    assert world.do(AcquireMany(sid(2), ["b" + name[1:] for name in NAMES], seq=1))[0] == 200
    full = world.acquire(3, "c", seq=1)
    assert (full[0], full[1]["code"]) == (429, "overloaded")
    world.reload()
    assert world.acquire(3, "c", seq=1) == full
    world.end(1)
    assert world.acquire(3, "c", seq=1)[0] == 200
    world.end(2)
    world.end(3)
    assert world.machine.results_bytes == 0


def test_result_of_a_wait__its_space_is_reserved_and_freed_however_the_wait_ends():
    world = World(sessions=3)
    token = world.token(1, NAMES[0])
    request = AcquireMany(sid(2), NAMES, 1_000, seq=1)
    assert world.do(request) == PENDING
    aside = world.machine.results_bytes
    assert aside > 25_000
    world.reload()
    world.release(1, token, NAMES[0])
    assert world.machine.results_bytes == aside, "the grant takes what was set aside"
    world.reload()
    assert world.do(AcquireMany(sid(3), NAMES, 1_000, seq=1)) == PENDING
    world.later(1_000)
    assert aside < world.machine.results_bytes < aside + 2_000, "a refusal is short"
    world.reload()
    assert world.do(AcquireMany(sid(3), NAMES, 1_000, seq=2, ack=1)) == PENDING
    world.acquire(3, "z", seq=3, ack=2)  # acknowledges a result that does not exist
    assert world.machine.results_bytes == aside + internal_limits.RESULT_BYTES
    world.reload()
    world.later(2_000)
    assert world.machine.results_bytes == aside + internal_limits.RESULT_BYTES


def test_size_estimate_of_a_result__is_never_below_its_size_in_a_snapshot():
    world = World(sessions=3)
    names = ["é" * 128, "a", NAMES[0]]
    found = [
        world.do(AcquireMany(sid(1), names, seq=1)),
        world.acquire(1, "r", seq=2),
        world.acquire(2, names[0], seq=1),
        world.acquire(3, "s", "semaphore", permits=1, limit=9_999, confirm_ms=30_000, seq=1),
        world.do(Release(sid(3), "nothing", 1, seq=2)),
    ]
    assert [status for status, _ in found] == [200, 200, 409, 200, 409]
    for result in found:
        assert len(msgspec.msgpack.encode((2**53, *result))) <= size_of(result)


# --- keys ---------------------------------------------------------------------------------


def test_key__same_result_for_ten_minutes_of_log_time_then_expires():
    world = World(sessions=1, ttl_ms=limits.SESSION_TTL_MS_MAX)
    request = keyed("k", Acquire(sid(1), "a"))
    first = world.do(request)
    world.reload()
    world.now_ms = limits.IDEMPOTENCY_KEEP_MS - 1
    assert world.do(request) == first
    assert world.machine.describe("a", 0)["holders"][0]["count"] == 1
    world.now_ms += 1
    assert world.do(request)[0] == 200
    assert world.machine.describe("a", 0)["holders"][0]["count"] == 2


def test_key_with_another_body__422():
    world = World(sessions=1)
    world.do(keyed("k", Acquire(sid(1), "a"), b"one"))
    status, body = world.do(keyed("k", Acquire(sid(1), "b"), b"two"))
    assert (status, body["code"]) == (422, "idempotency_key_reused")
    assert world.machine.held == 1


def test_keys_full__429_and_none_is_dropped_early(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.idempotency_keys.IDEMPOTENCY_KEYS_MAX", 2)
    world = World(sessions=1, ttl_ms=limits.SESSION_TTL_MS_MAX)
    first = world.do(keyed("k1", Acquire(sid(1), "a")))
    world.do(keyed("k2", Acquire(sid(1), "b")))
    status, body = world.do(keyed("k3", Acquire(sid(1), "c")))
    assert (status, body["code"]) == (429, "overloaded")
    assert world.machine.held == 2
    assert world.do(keyed("k1", Acquire(sid(1), "a"))) == first
    world.now_ms = limits.IDEMPOTENCY_KEEP_MS
    assert world.do(keyed("k3", Acquire(sid(1), "c")))[0] == 200


def test_large_results_of_keys__are_bounded_and_freed_on_expiry(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.idempotency_keys.IDEMPOTENCY_KEYS_BYTES_MAX", 50_000)
    world = World(sessions=1, ttl_ms=limits.SESSION_TTL_MS_MAX)
    requests = [keyed(f"k{at}", AcquireMany(sid(1), NAMES), b"same") for at in range(3)]
    first = world.do(requests[0])
    assert world.do(requests[1])[0] == 200
    full = world.do(requests[2])
    assert (full[0], full[1]["code"]) == (429, "overloaded")
    world.reload()
    assert world.do(requests[2]) == full
    assert world.do(requests[0]) == first
    world.now_ms = limits.IDEMPOTENCY_KEEP_MS
    assert world.do(requests[2])[0] == 200
    assert world.machine.keys.bytes < 50_000


def test_key_of_a_wait__the_retry_joins_it_and_either_outcome_is_stored():
    world = World(sessions=2)
    token = world.token(1)
    request = keyed("k", Acquire(sid(2), "a", "exclusive", 1_000))
    assert world.do(request) == PENDING
    first = world.index
    world.reload()
    assert world.do(request) == PENDING
    again = world.index
    world.release(1, token)
    wakes = world.wakes()
    assert world.do(request) == (200, wakes[first].body) == (200, wakes[again].body)
    assert world.machine.held == 1


def test_wait_that_outlives_its_key__ends_normally(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.idempotency_keys.IDEMPOTENCY_KEEP_MS", 100)
    world = World(sessions=2)
    token = world.token(1)
    world.do(keyed("k", Acquire(sid(2), "a", "exclusive", 1_000)))
    waiting = world.index
    world.now_ms = 500
    world.do(keyed("other", Acquire(sid(1), "b")))
    world.release(1, token)
    assert world.wakes()[waiting].status == 200


def test_key_with_undecodable_args__422_and_the_key_is_not_stored():
    world = World(sessions=1)
    bad = Keyed("k", b"", "acquire", msgspec.Raw(msgspec.msgpack.encode({"session": 1})))
    status, body = world.do(bad)
    assert (status, body["code"]) == (422, "invalid")
    assert len(world.machine.keys) == 0


@pytest.mark.parametrize("op", ["expire_waits", "keyed", "nonsense"])
def test_key__wraps_only_client_commands(op):
    world = World()
    bad = Keyed("k", b"", op, msgspec.Raw(b"\x80"))
    assert world.do(bad)[0] == 422
