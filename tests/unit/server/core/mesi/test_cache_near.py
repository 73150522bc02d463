"""Near caches: the node's side (core/mesi/near.py), the client's, and both in a faulty world."""

from typing import Any

import pytest
from cache_near import simulate_near_caches
from cache_simulation import judge

from dss.base.errors import Invalid
from dss.client import connect
from dss.client.cache.near_cache import size_of
from dss.client.cache.near_copies import MUTABLE, NearCopies
from dss.server.common import internal_limits
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.agent import CACHE_LINE_OVERHEAD_BYTES
from dss.server.core.mesi.lines import Lease, Line
from dss.server.core.mesi.near import CACHE_NEAR_COOLDOWN_MS, NearTracker
from dss.server.core.mesi.node import CacheNode
from helpers.marks import slow_after

LEASE_MS = 3_000
ONE, TWO = 1, 2
FOUR = 4 * (CACHE_LINE_OVERHEAD_BYTES + 10)
"""A capacity that holds four small copies."""
SEEDS = 10
BATCH = 10

# --- the node's side ----------------------------------------------------------------------------


def node(capacity_bytes: int = 10_000, home: str = "a") -> CacheNode:
    """Return node `a`, linked to node `b`. `home` is the home of every key."""
    made = CacheNode(
        "a",
        "a1",
        home_of=lambda key: home,
        slot_of=lambda key: 0,
        lease_ms=LEASE_MS,
        capacity_bytes=capacity_bytes,
        started_ms=-10_000,
        peers=["b"],
    )
    made.step([fx.SlotsAcquired({0: 0}), fx.LinkUp("b", "b1")], 0)
    return made


def write(made: CacheNode, key: str, now_ms: int) -> list[Any]:
    """Write `key` through a local client, and return the node's effects."""
    return made.step([fx.Write(1, key, ms.PUT, b"v")], now_ms)


def run_store_effects(made: CacheNode, effects: list[Any], now_ms: int) -> list[Any]:
    """Complete the store operations in `effects`, and return the remaining effects."""
    done = []
    for effect in effects:
        if isinstance(effect, fx.ReadStore):
            effects += made.step([fx.StoreRead(effect.key, effect.txn, None)], now_ms)
        elif isinstance(effect, fx.WriteStore):
            effects += made.step([fx.StoreWritten(effect.key, effect.txn)], now_ms)
        else:
            done.append(effect)
    return done


def with_copies(made: CacheNode, *keys: str) -> CacheNode:
    """Write each key and give client ONE a near copy of it."""
    for key in keys:
        run_store_effects(made, write(made, key, 0), 0)
    assert made.near.renew(ONE, 0, fresh=True) == internal_limits.CACHE_NEAR_MS
    for key in keys:
        line = made.agent.lookup(key, 0)
        assert line is not None
        assert made.near.grant(ONE, line, 0)
    return made


def test_write_of_a_near_cached_key__waits_for_the_clients_ack() -> None:
    made = with_copies(node(), "k")
    (invalidation,) = write(made, "k", 10)
    assert invalidation == fx.InvalidateNearCopy(ONE, invalidation.number, "k")
    line = made.agent.lookup("k", 11)
    assert line is not None, "the write has not happened: the copy counts"
    assert not made.near.grant(ONE, line, 11)
    made.near.renew(TWO, 11, fresh=True)
    assert not made.near.grant(TWO, line, 11)
    made.near.dropped(ONE, invalidation.number)
    (result,) = run_store_effects(made, list(made.step([], 12)), 12)
    assert (result.ref, result.status) == (1, 201)


def test_unresponsive_client__the_write_waits_until_its_lease_expires() -> None:
    made = with_copies(node(), "k")
    write(made, "k", 10)
    assert made.near.renew(ONE, 100, fresh=False) == 0
    made.step([fx.Tick()], 100)
    due_ms = made.next_deadline_ms()
    assert internal_limits.CACHE_NEAR_MS < due_ms < internal_limits.CACHE_NEAR_MS + 10
    assert made.step([fx.Tick()], due_ms - 1) == []
    (result,) = run_store_effects(made, list(made.step([fx.Tick()], due_ms)), due_ms)
    assert made.agent.counters.near_silent == 1
    assert result.status == 201


def test_invalidated_key__is_not_granted_during_the_quiet_period() -> None:
    made = with_copies(node(), "k")
    (invalidation,) = write(made, "k", 10)
    made.near.dropped(ONE, invalidation.number)
    run_store_effects(made, list(made.step([], 20)), 20)
    for now_ms, kept in ((30, False), (10 + CACHE_NEAR_COOLDOWN_MS, True)):
        line = made.agent.lookup("k", now_ms)
        assert line is not None
        made.near.renew(ONE, now_ms, fresh=True)
        assert made.near.grant(ONE, line, now_ms) is kept


def test_home_restarts__its_events_are_deferred_until_near_copies_are_dropped() -> None:
    made = node(home="b")
    (outgoing,) = made.step([fx.Read(1, "k")], 0)
    grant = ms.Grant("k", 1, "b1", 1, outgoing.message.request, 1, 7, b"v", boot="a1")
    made.step([fx.Receive("b", "b1", grant)], 1)
    line = made.agent.lookup("k", 1)
    assert line is not None
    assert made.near.renew(ONE, 1, fresh=True)
    assert made.near.grant(ONE, line, 1)
    link = fx.LinkUp("b", "b2")
    serves = fx.Receive("b", "b2", ms.Serving(1, "b2"))
    (invalidation,) = made.step([fx.LinkDown("b"), link, serves], 2)
    assert isinstance(invalidation, fx.InvalidateNearCopy)
    made.near.dropped(ONE, invalidation.number)
    messages = [effect.message for effect in made.step([], 3)]
    assert any(type(message) is ms.Hello for message in messages), messages
    assert made.agent.lookup("k", 3) is None


def test_client_drops_its_last_key_of_a_home__that_lease_no_longer_limits_it() -> None:
    """Otherwise the expiry of that lease would cost the client all its other copies."""
    made = with_copies(node(), "k")
    made.near._home_of = lambda key: "b" if key == "m" else "a"
    line = Line("m")
    line.lease = Lease()
    line.lease.end_ms = internal_limits.CACHE_NEAR_MS
    assert made.near.grant(ONE, line, 0)
    assert made.near.renew(ONE, 200, fresh=False, gone=["m"]) == internal_limits.CACHE_NEAR_MS


@pytest.mark.parametrize("kept", [True, False])
def test_cache_is_full__a_line_that_a_client_holds_is_not_evicted(kept: bool) -> None:
    """After an eviction, the home would no longer invalidate the client's copy."""
    made = with_copies(node(capacity_bytes=FOUR), "k")
    line = made.agent.lookup("k", 0)
    assert line is not None
    line.visited = False
    if not kept:
        made.near.renew(ONE, 1, fresh=False, gone=["k"])
    for key in "lmnop":
        run_store_effects(made, write(made, key, 2), 2)
    assert (made.agent.lookup("k", 3) is not None) is kept


def test_pinned_lines_reach_their_limit__no_more_are_granted() -> None:
    made = with_copies(node(capacity_bytes=FOUR), "k", "l")
    run_store_effects(made, write(made, "m", 1), 1)
    line = made.agent.lookup("m", 1)
    assert line is not None
    assert not made.near.grant(ONE, line, 1)


def test_many_clients_hold_a_key__tracking_memory_is_bounded() -> None:
    made = with_copies(node(capacity_bytes=FOUR), "k")
    line = made.agent.lookup("k", 1)
    assert line is not None
    clients = range(TWO, 100)
    for client in clients:
        made.near.renew(client, 1, fresh=True)
    granted = [client for client in clients if made.near.grant(client, line, 1)]
    assert 2 < len(granted) < 10
    assert made.near.grant(granted[0], line, 1), "it has it already"


# --- the client's side --------------------------------------------------------------------------


class Clock:
    now_s = 100.0

    def __call__(self) -> float:
        return self.now_s


def value(data: bytes, content_type: str = "text/plain", **more: Any) -> dict[str, Any]:
    return {"value": data, "version": 1, "content_type": content_type, "near": True, **more}


def copies(clock: Clock, capacity_bytes: int = 100_000) -> NearCopies:
    """Return an empty near cache with a lease of 300 ms."""
    made = NearCopies(capacity_bytes, clock)
    renewal = made.renewal()
    assert renewal.args == {"fresh": True}
    assert made.renewed(renewal, 300)
    return made


def test_copy__is_readable_for_one_lease_from_the_renewal_request() -> None:
    clock = Clock()
    made = copies(clock)
    made.finish_read("k", made.start_read("k"), clock(), value(b"v"))
    renewal = made.renewal()
    clock.now_s += 0.2
    assert made.renewed(renewal, 300)
    clock.now_s += 0.09
    found = made.find("k")
    assert found is not None
    assert found.value == "v"
    clock.now_s += 0.01
    assert made.find("k") is None
    assert made.renewal().args == {"fresh": True}, "a lease that has ended does not come back"
    assert len(made) == 0


def test_invalidation_overtakes_the_response__copy_is_not_kept() -> None:
    clock = Clock()
    made = copies(clock)
    number = made.start_read("k")
    made.drop("k")
    again = made.start_read("k")
    made.finish_read("k", number, clock(), value(b"old"))
    assert made.find("k") is None
    made.finish_read("k", again, clock(), value(b"new"))
    found = made.find("k")
    assert found is not None
    assert found.value == "new"


def test_copy_with_ttl__expires_counted_from_the_request() -> None:
    clock = Clock()
    made = copies(clock)
    number, sent_s = made.start_read("k"), clock()
    clock.now_s += 0.05
    made.finish_read("k", number, sent_s, value(b"v", ttl_ms=100))
    assert made.find("k") is not None
    clock.now_s += 0.05
    assert made.find("k") is None


def test_mutable_value__each_reader_gets_its_own_object() -> None:
    clock = Clock()
    made = copies(clock)
    made.finish_read("k", made.start_read("k"), clock(), value(b'{"a":[1]}', "application/json"))
    found = made.find("k")
    assert found is not None
    assert found.value is MUTABLE
    found.read(None)["a"].append(2)
    assert found.read(None) == {"a": [1]}


def test_near_cache_is_full__evicts_the_oldest_copy_and_notifies_the_node() -> None:
    clock = Clock()
    made = copies(clock, 2_500)
    for key in ("a", "b", "c", "d", "e"):
        made.finish_read(key, made.start_read(key), clock(), value(b"v" * 100))
    assert [made.find(key) is not None for key in "abcde"] == [False, False, True, True, True]
    made.start_read("b")
    assert made.renewal().args == {"gone": ["a"]}, "b may be on its way here"


@pytest.mark.parametrize(
    ("given", "size"),
    [("16 MB", 16_000_000), ("1.5MiB", 1_572_864), (20_000, 20_000), (None, 0), ("0", 0)],
)
def test_size(given: Any, size: int) -> None:
    assert size_of(given) == size


@pytest.mark.parametrize("given", ["", "much", "16 bananas", "-1 MB", -5, 1, True, 1.5, [1]])
def test_no_size__invalid_with_an_example(given: Any) -> None:
    with pytest.raises(Invalid, match="16 MB"):
        connect("http://127.0.0.1:9", near_cache=given)


# --- both, in the simulated world -----------------------------------------------------------------


@pytest.mark.parametrize("first", slow_after(1, range(0, SEEDS, BATCH)))
@pytest.mark.parametrize("stops", slow_after(1, [0.004, 0]))
def test_random_faults__no_client_reads_a_stale_value(first: int, stops: float) -> None:
    hits = 0
    for seed in range(first, first + BATCH):
        try:
            world = simulate_near_caches(seed, stops=stops)
            judge(world)
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
        hits += sum(reader.hits for reader in world.readers)
    assert hits > 50 * BATCH


def test_planted_bug__a_write_that_does_not_wait_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(NearTracker, "defer", lambda self, event, now_ms: False)

    def some() -> None:
        for seed in range(BATCH):
            simulate_near_caches(seed)

    with pytest.raises(AssertionError, match="a client reads version"):
        some()
