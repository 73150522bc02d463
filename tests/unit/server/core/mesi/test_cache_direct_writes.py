"""Direct writes: puts at a key's home while no other node holds the key."""

from collections import Counter
from unittest.mock import Mock

import pytest
from cache_seeds import seeds
from cache_simulation import judge, settle
from cache_tag_clients import simulate_tags
from cache_world import Operation, World

from dss.base import limits
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.directory import TABLE, Directory
from dss.server.core.mesi.handover import Stage
from dss.server.core.mesi.node import CacheNode
from dss.server.core.mesi.states import Phase, State

NOW_MS = 5_000


def home_with_pending_put(ttl_ms=0):
    """Return the home `a`, linked to `b`, and the store request of its direct write."""
    home = CacheNode(
        "a", "a1", home_of=lambda key: "a", slot_of=lambda key: 0,
        lease_ms=1_000, capacity_bytes=10_000, started_ms=0,
    )  # fmt: skip
    home.step([fx.SlotsAcquired({0: 41}), fx.LinkUp("b", "b1")], 2_000)
    (write,) = home.step([fx.Write(1, "k", ms.PUT, b"v", "text/plain", ttl_ms)], NOW_MS)
    assert home.directory._entries["k"].phase is Phase.WRITING_DIRECTLY
    return home, write


def test_stored__the_home_keeps_the_value_and_reports_the_usual_states():
    home, write = home_with_pending_put(ttl_ms=60_000)
    assert home.agent.state_of("k", NOW_MS)[0] is State.I_M
    assert home.directory.view("k", NOW_MS)[3] is Phase.WRITING
    (result,) = home.step([fx.StoreWritten("k", write.txn)], NOW_MS + 1)
    assert (result.status, result.version, result.ttl_left_ms) == (201, 42, 59_999)
    assert home.directory.view("k", NOW_MS + 1) == (State.M, "a", ["a"], Phase.IDLE)
    line = home.agent.lookup("k", NOW_MS + 59_999)
    assert (line.state, line.value, line.content_type) == (State.M, b"v", "text/plain")
    assert home.agent.lookup("k", NOW_MS + 60_000) is None
    assert home.agent.counters.writes == 1


def test_put_after_the_value_expired__counts_as_creating_the_key():
    home, write = home_with_pending_put(ttl_ms=100)
    home.step([fx.StoreWritten("k", write.txn)], NOW_MS)
    (effect,) = home.step([fx.Write(2, "k", ms.PUT, b"w")], NOW_MS + 100)
    assert isinstance(effect, fx.DeleteStore)


def test_store_responds_after_the_timeout__the_client_gets_504_and_no_copy_is_recorded():
    home, write = home_with_pending_put()
    late_ms = NOW_MS + limits.CACHE_REQUEST_MS
    (result,) = home.step([fx.Tick()], late_ms)
    assert result.status == 504
    assert home.step([fx.StoreWritten("k", write.txn)], late_ms) == []
    assert (home.agent.line_count, home.directory.entry_count) == (0, 0)


def hand_over(home):
    """Take every step of a handover to `b`, except the wait for open transactions."""
    messages = (
        ms.HandoverAck(1, "a1", moved=False),
        ms.FailoverStarted(1, "a", "a1"),
        ms.HandoverAck(1, "a1", moved=True),
    )
    home.step([fx.Leave(), *(fx.Receive("b", "b1", message) for message in messages)], NOW_MS)


def test_handover__waits_for_the_write_and_keeps_no_copy():
    home, write = home_with_pending_put()
    hand_over(home)
    assert home.handover.stage is Stage.REDIRECTING
    (result,) = home.step([fx.StoreWritten("k", write.txn)], NOW_MS + 1)
    assert result.status == 201
    assert home.agent.lookup("k", NOW_MS + 1) is None
    assert home.handover.stage is Stage.DONE


def test_planted_bug__a_write_that_the_handover_would_not_await_is_found(monkeypatch):
    on_direct_write = Directory.on_direct_write

    def buggy(self, message, now_ms):
        on_direct_write(self, message, now_ms)
        self.open_transactions -= 1

    monkeypatch.setattr(Directory, "on_direct_write", buggy)
    home, _ = home_with_pending_put()
    hand_over(home)
    assert home.handover.stage is Stage.DONE
    with pytest.raises(AssertionError, match=r"\(1, 0\)"):
        simulate_direct_writes(0)


def put_at_home(world):
    """Start a put at a key's home, unless the key's history would be too costly to check."""
    key = world.random.choice(["a", "b"])
    node, number = world.nodes[world.home_of(key)], len(world.history) + 1
    pending = sum(len(each.pending_ops) for each in world.nodes.values())
    if node.takes_requests() and pending < 6:
        node.pending_ops[number] = Operation(key, "put", b"v%d" % number, start=world.now)
        world.history.append(node.pending_ops[number])
        node.feed(fx.Write(number, key, ms.PUT, b"v%d" % number))


def simulate_direct_writes(seed):
    """Run one seed in which faults begin just after a put at the home. Return the coverage."""
    world = World(seed, loads=True, near=True, takeover_enabled=True, audit_ms=400)
    chance, choice = world.random.random, world.random.choice
    faults = [world.disturb, world.disturb, world.stop_one, world.forget]
    world.run_until(world.now + 500)
    for _ in range(80):
        put_at_home(world)
        if chance() < 0.1:
            choice(faults)()
        if chance() < 0.5:
            world.operate(choice(list(world.nodes.values())))
        if chance() < 0.2:
            choice(world.readers).operate()
        world.run_until(world.now + choice([0, 1, 10, 50, 200]))
    settle(world)
    judge(world)
    return world.direct_writes


@pytest.mark.slow
def test_random_faults__direct_writes_are_linearizable_and_cover_each_ending():
    seen = Counter()
    for seed in range(seeds(30)):
        try:
            seen.update(simulate_direct_writes(seed))
        except Exception as error:
            raise AssertionError(f"seed {seed}: {error}") from error
    assert len(seen) == 5, seen
    assert all(seen.values()), seen


def test_tag_simulation__writes_tags_and_tagged_values_directly(monkeypatch):
    written = Mock(wraps=Directory._written_directly)
    monkeypatch.setitem(TABLE, (Phase.WRITING_DIRECTLY, fx.StoreWritten), written)
    for seed in range(3):
        simulate_tags(seed)
    puts = [call.args[2].message for call in written.call_args_list]
    assert any(put.key.startswith(ms.TAG_KEY_PREFIX) for put in puts)
    assert any(ms.TAGS in put.content_type for put in puts)
