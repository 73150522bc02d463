"""The coherence cores step by step: tables, stale messages, leases, eviction."""

from collections import deque

import pytest
from agent_effects import take_effects

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi import messages as ms
from dss.server.core.mesi.agent import CACHE_LINE_OVERHEAD_BYTES, Agent
from dss.server.core.mesi.agent import TABLE as AGENT_TABLE
from dss.server.core.mesi.directory import TABLE as HOME_TABLE
from dss.server.core.mesi.eviction import Link, Sieve
from dss.server.core.mesi.node import CacheNode
from dss.server.core.mesi.states import IllegalTransition, Phase, State
from helpers.allocations import traced_allocations

LEASE_MS = 1_000
ONE_COPY = CACHE_LINE_OVERHEAD_BYTES + 50


def agent(**changes: int) -> Agent:
    """Return the agent of node `b`, linked to home `a` with boot id `a1`."""
    made = Agent(
        "b",
        "b1",
        home_of=lambda key: "a",
        lease_ms=LEASE_MS,
        capacity_bytes=changes.get("capacity_bytes", 10_000),
        epoch=1,
        trace=deque(),
    )
    made.on_link_up(fx.LinkUp("a", "a1"), 0)
    return made


def sent(made: Agent) -> list[ms.CacheMessage]:
    return [e.message for e in take_effects(made) if isinstance(e, fx.Send)]


def grant(request: int, txn: int, state: State, version: int = 7, boot: str = "a1") -> fx.Receive:
    return fx.Receive(
        "a", boot, ms.Grant("k", 1, boot, txn, request, state, version, b"v", boot="b1")
    )


def home_node(capacity_bytes: int = 1_000) -> CacheNode:
    """Return a node that is the home of every key."""
    return CacheNode(
        "a",
        "a1",
        home_of=lambda key: "a",
        slot_of=lambda key: 0,
        lease_ms=LEASE_MS,
        capacity_bytes=capacity_bytes,
        started_ms=0,
    )


def test_tables__cover_every_line_state_and_every_open_phase() -> None:
    for state in State:
        for event in (ms.Invalidate, ms.Downgrade, fx.Read, fx.Write):
            assert (state, event) in AGENT_TABLE, (state, event)
        for event in (ms.Grant, ms.Refuse):
            assert ((state, event) in AGENT_TABLE) == (state > State.M), (state, event)
    open_phases = {phase for phase, _ in HOME_TABLE}
    assert open_phases == set(Phase) - {Phase.IDLE}


def test_illegal_transition__raises_with_the_trace() -> None:
    node = home_node()
    node.step([fx.SlotsAcquired({0: 0})], 0)
    node.trace.append("something notable")
    (effect,) = node.step([fx.Read(1, "k")], 5_000)
    assert isinstance(effect, fx.ReadStore)
    with pytest.raises(IllegalTransition, match="StoreWritten in state READING") as caught:
        node.step([fx.StoreWritten("k", effect.txn)], 5_001)
    assert "something notable" in str(caught.value)


def test_copy_with_ttl__expires_before_the_value_even_on_a_slow_clock() -> None:
    hour_ms = 3_600_000
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    (outgoing,) = sent(made)
    assert isinstance(outgoing, ms.GetShared)
    result = ms.Grant(
        "k", 1, "a1", 5, outgoing.request, State.S, 7, b"v", ttl_left_ms=hour_ms, boot="b1"
    )
    made.on_message(fx.Receive("a", "a1", result), 200)
    line = made.lookup("k", 200)
    assert line is not None
    assert hour_ms * 0.998 < line.expires_ms < 100 + hour_ms * 0.9995


def test_copy__served_for_one_lease_from_the_request_less_drift() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    (outgoing,) = sent(made)
    assert isinstance(outgoing, ms.GetShared)
    made.on_message(grant(outgoing.request, 5, State.E), 600)
    assert made.state_of("k", 600)[0] is State.E
    assert made.lookup("k", 100 + LEASE_MS - 3) is not None
    assert made.lookup("k", 100 + LEASE_MS - 1) is None
    assert made.state_of("k", 100 + LEASE_MS)[0] is State.I


def test_grant_after_the_lease__completes_the_read_but_is_not_kept() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    made.on_operation(fx.Read(2, "k"), 900)
    take_effects(made)
    made.on_message(grant(1, 5, State.E), 1_500)
    effects = take_effects(made)
    assert [e.ref for e in effects if isinstance(e, fx.CacheResult)] == [1]
    messages = [e.message for e in effects if isinstance(e, fx.Send)]
    assert messages[0] == ms.GrantAck("k", 1, "a1", 5, kept=False)
    assert isinstance(messages[1], ms.GetShared), "the later read needs its own request"


def test_invalidate_that_overtakes_a_grant__copy_not_kept() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    made.on_message(fx.Receive("a", "a1", ms.Invalidate("k", 1, "a1", 6)), 110)
    made.on_message(grant(1, 5, State.S), 120)
    assert sent(made)[1:] == [
        ms.InvalidateAck("k", 1, "a1", 6),
        ms.GrantAck("k", 1, "a1", 5, kept=False),
    ]
    assert made.state_of("k", 120)[0] is State.I


def test_duplicate_and_late_messages__change_nothing() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    made.on_message(grant(1, 5, State.E), 110)
    take_effects(made)
    made.on_message(grant(1, 5, State.E), 120)
    assert sent(made) == [ms.GrantAck("k", 1, "a1", 5, kept=True)]
    made.on_message(fx.Receive("a", "a1", ms.Invalidate("k", 1, "a1", 4)), 130)
    made.on_message(fx.Receive("a", "a0", ms.Invalidate("k", 1, "a0", 99)), 130)
    made.on_message(fx.Receive("a", "a1", ms.Invalidate("k", 2, "a1", 99)), 130)
    assert sent(made) == []
    assert made.state_of("k", 130)[0] is State.E


def test_refused_write__copy_back_only_while_its_lease_holds() -> None:
    for when, expected in ((200, State.E), (1_200, State.I)):
        made = agent()
        made.on_operation(fx.Read(1, "k"), 100)
        made.on_message(grant(1, 5, State.E), 110)
        made.on_operation(fx.Write(2, "k", ms.PUT, b"w", if_match=(1,)), 120)
        assert made.state_of("k", 120)[0] is State.S_M
        assert made.lookup("k", 120) is None
        refusal = ms.Refuse("k", 1, "a1", 6, 2, 412, "precondition_failed", "no", 7, boot="b1")
        made.on_message(fx.Receive("a", "a1", refusal), when)
        assert made.state_of("k", when)[0] is expected


def test_response_to_an_earlier_process__does_not_match_an_equal_request_id() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    take_effects(made)
    old = ms.Grant("k", 1, "a1", 5, 1, State.E, 7, b"v", boot="b0")
    made.on_message(fx.Receive("a", "a1", old), 110)
    refusal = ms.Refuse("k", 1, "a1", 5, 1, 404, "not_found", "no", boot="b0")
    made.on_message(fx.Receive("a", "a1", refusal), 111)
    assert take_effects(made) == [fx.Send("a", ms.GrantAck("k", 1, "a1", 5, kept=False))]
    made.on_message(grant(1, 6, State.E), 120)
    assert made.state_of("k", 120)[0] is State.E


def test_requester_restarts__its_queued_requests_are_dropped_at_the_home() -> None:
    home = home_node()
    home.step([fx.SlotsAcquired({0: 0}), fx.LinkUp("b", "b0")], 0)
    home.step([fx.Tick()], 5_000)  # The home announces that it serves.
    (read,) = home.step([fx.Read(1, "k")], 5_000)
    assert isinstance(read, fx.ReadStore)
    late = ms.GetExclusive("k", 1, "a1", 1, 1, 5_000, ms.PUT, b"lost with its sender")
    effects = home.step([fx.Receive("b", "b0", late), fx.LinkUp("b", "b1")], 5_001)
    assert [type(effect.message) for effect in effects] == [ms.Hello, ms.Serving]
    (result,) = home.step([fx.StoreRead("k", read.txn, None)], 5_002)
    assert isinstance(result, fx.CacheResult), "and no write was begun"


def test_home_restarts__its_copies_are_dead_at_once() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    made.on_message(grant(1, 5, State.E), 110)
    made.on_operation(fx.Write(2, "k", ms.PUT, b"w"), 120)
    take_effects(made)
    made.on_link_up(fx.LinkUp("a", "a2"), 130)
    (result,) = [e for e in take_effects(made) if isinstance(e, fx.CacheResult)]
    assert (result.ref, result.status) == (2, 504)
    assert made.state_of("k", 130)[0] is State.I


def test_home_unreachable__writes_fail_at_once_and_hits_continue_within_the_lease() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    made.on_message(grant(1, 5, State.E), 110)
    made.on_link_down(fx.LinkDown("a"), 120)
    take_effects(made)
    assert made.lookup("k", 500) is not None
    made.on_operation(fx.Write(2, "k", ms.PUT, b"w"), 500)
    (result,) = take_effects(made)
    assert isinstance(result, fx.CacheResult)
    assert (result.status, result.code) == (503, "home_unavailable")
    assert made.lookup("k", 510) is not None


def results(effects: list[fx.Effect]) -> list[tuple[int, int]]:
    return [(e.ref, e.status) for e in effects if isinstance(e, fx.CacheResult)]


def test_home_silent_for_a_lease__reads_fail_fast_until_it_responds() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    made.on_operation(fx.Write(2, "other", ms.PUT, b"w"), 100)
    take_effects(made)
    assert made.next_deadline_ms() == 100 + LEASE_MS // 2
    made.on_tick(100 + LEASE_MS // 2)
    (probe,) = sent(made)
    assert isinstance(probe, ms.Renew), "a live home replies even if its store is slow"
    made.on_operation(fx.Read(3, "k"), 900)  # queued behind the first read
    assert made.next_deadline_ms() == 100 + LEASE_MS
    made.on_tick(100 + LEASE_MS)
    assert results(take_effects(made)) == [(1, 503), (3, 503)]
    assert made.pending_count == 1, "abandoning the write would make its outcome unknown"
    made.on_operation(fx.Read(4, "k"), 1_200)
    assert results(take_effects(made)) == [(4, 503)], "just probed, so no second probe"
    made.on_operation(fx.Read(6, "k"), 1_100 + LEASE_MS // 2)
    effects = take_effects(made)
    assert results(effects) == [(6, 503)]
    assert [type(e.message) for e in effects if isinstance(e, fx.Send)] == [ms.Renew]
    made.on_message(fx.Receive("a", "a1", ms.LeaseGrant(1, "a1", probe.request, "b1")), 1_700)
    made.on_operation(fx.Read(5, "k"), 1_701)
    (outgoing,) = sent(made)
    assert isinstance(outgoing, ms.GetShared)
    made.on_message(grant(outgoing.request, 5, State.E), 1_710)
    assert results(take_effects(made)) == [(5, 200)]
    made.check_invariants()


@pytest.mark.parametrize("takes_ms", [0, 5])
def test_home_with_a_slow_store__replies_to_probes_and_the_read_keeps_waiting(
    takes_ms: int,
) -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    (outgoing,) = sent(made)
    now_ms = 100
    while now_ms < 4_000:
        now_ms = made.next_deadline_ms()
        made.on_tick(now_ms)
        for message in sent(made):
            assert isinstance(message, ms.Renew)
            now_ms += takes_ms
            made.on_message(
                fx.Receive("a", "a1", ms.LeaseGrant(1, "a1", message.request, "b1")), now_ms
            )
    made.on_message(grant(outgoing.request, 5, State.E), now_ms)
    assert results(take_effects(made)) == [(1, 200)]


def test_node_paused_during_a_read__probes_the_home_before_suspecting_it() -> None:
    made = agent()
    made.on_operation(fx.Read(1, "k"), 100)
    take_effects(made)
    made.on_tick(3_000)
    effects = take_effects(made)
    assert not results(effects)
    assert made.next_deadline_ms() == 3_000 + LEASE_MS // 2


def test_write_of_unknown_outcome__504_and_no_read_until_resolved() -> None:
    node = home_node()
    node.step([fx.SlotsAcquired({0: 41})], 0)
    (write,) = node.step([fx.Write(1, "k", ms.PUT, b"w")], 5_000)
    assert isinstance(write, fx.WriteStore)
    assert write.version == 42
    failed = fx.StoreFailed("k", write.txn, True, "timed out")
    fence, result = node.step([failed, fx.Read(2, "k")], 5_001)
    if isinstance(fence, fx.CacheResult):
        fence, result = result, fence
    assert fence == fx.FenceStore("k", write.txn, 0, 42)
    assert isinstance(result, fx.CacheResult)
    assert (result.ref, result.status, result.code) == (1, 504, "indeterminate")
    assert node.directory.view("k", 5_001)[3] is Phase.RESOLVING
    (refusal,) = node.step([fx.StoreFailed("k", write.txn, False, "away")], 5_100)
    assert (refusal.ref, refusal.status) == (2, 503)
    assert node.step([fx.Read(2, "k")], 5_101) == []
    assert node.next_deadline_ms() <= 5_200
    assert node.step([fx.Tick()], 5_200) == [fence]
    (read,) = node.step([fx.StoreRead("k", write.txn, ms.Record(b"old", 40))], 5_300)
    assert isinstance(read, fx.ReadStore)
    (value,) = node.step([fx.StoreRead("k", read.txn, ms.Record(b"old", 40))], 5_301)
    assert isinstance(value, fx.CacheResult)
    assert (value.ref, value.value, value.version) == (2, b"old", 40)


def test_value_expires_during_its_write__grant_has_a_negative_ttl() -> None:
    node = home_node()
    node.step([fx.SlotsAcquired({0: 41}), fx.LinkUp("b", "b1")], 0)
    node.step([fx.Tick()], 5_000)  # The home announces that it serves.
    put = ms.GetExclusive("k", 1, "a1", 1, 1, 5_000, ms.PUT, b"w", "", 100)
    (write,) = node.step([fx.Receive("b", "b1", put)], 5_000)
    assert isinstance(write, fx.WriteStore)
    (sent_,) = node.step([fx.StoreWritten("k", write.txn)], 5_100)
    assert isinstance(sent_, fx.Send)
    assert isinstance(sent_.message, ms.Grant)
    assert sent_.message.ttl_left_ms == -1


@pytest.mark.parametrize(
    ("value", "delta", "reason"),
    [
        (b"abc", 1, "its value is not a 64-bit integer"),
        (b"9223372036854775807", 1, "the sum of 9223372036854775807 and 1 does not fit"),
        (b"9223372036854775807", 0, ""),
    ],
)
def test_invalid_increment__error_names_the_cause(value: bytes, delta: int, reason: str) -> None:
    node = home_node()
    node.step([fx.SlotsAcquired({0: 41})], 0)
    (read,) = node.step([fx.Write(1, "k", ms.INCR, delta=delta)], 5_000)
    assert isinstance(read, fx.ReadStore)
    (effect,) = node.step([fx.StoreRead("k", read.txn, ms.Record(value, 40))], 5_001)
    if reason:
        assert isinstance(effect, fx.CacheResult)
        assert (effect.status, reason in effect.message) == (422, True)
    else:
        assert isinstance(effect, fx.WriteStore)


def test_waited_too_long_for_a_busy_key__overloaded() -> None:
    node = home_node()
    node.step([fx.SlotsAcquired({0: 41}), fx.LinkUp("b", "b1")], 0)
    node.step([fx.Tick()], 5_000)  # The home announces that it serves.
    (write,) = node.step([fx.Write(1, "k", ms.PUT, b"v")], 5_000)
    assert isinstance(write, fx.WriteStore)
    late = ms.GetExclusive("k", 1, "a1", 1, 1, 100, ms.PUT, b"w")
    assert node.step([fx.Receive("b", "b1", late)], 5_001) == []
    effects = node.step([fx.StoreWritten("k", write.txn)], 5_200)
    (refusal,) = [e.message for e in effects if isinstance(e, fx.Send)]
    assert isinstance(refusal, ms.Refuse)
    assert (refusal.status, refusal.code, refusal.retry_after_ms) == (429, "overloaded", 200)


def test_home_loses_its_slot__withdraws_and_expires_its_own_copies() -> None:
    node = home_node()
    node.step([fx.SlotsAcquired({0: 41}), fx.LinkUp("b", "b1")], 0)
    node.step([fx.Tick()], 5_000)  # The home announces that it serves.
    (write,) = node.step([fx.Write(1, "k", ms.PUT, b"v")], 5_000)
    assert isinstance(write, fx.WriteStore)
    node.step([fx.StoreWritten("k", write.txn)], 5_001)
    assert node.agent.lookup("k", 5_002) is not None
    (read,) = node.step([fx.Read(2, "other")], 5_003)
    assert isinstance(read, fx.ReadStore)
    (result,) = node.step([fx.StoreFailed("other", read.txn, False, "replaced", True)], 5_004)
    assert isinstance(result, fx.CacheResult)
    assert result.status == 503
    assert node.agent.lookup("k", 5_005) is None
    assert node.step([fx.Receive("b", "b1", ms.Renew(1, "a1", 9))], 5_006) == []
    (refused,) = node.step([fx.Read(3, "k")], 5_007)
    assert isinstance(refused, fx.CacheResult)
    assert "withdrawn" in refused.message


def test_sieve__spares_what_was_read_and_drops_the_oldest_other() -> None:
    sieve = Sieve(30)
    links = [Link() for _ in range(4)]
    for link in links[:3]:
        sieve.add(link, 10)
    assert sieve.victim(lambda link: True) is None
    links[0].visited = True
    sieve.add(links[3], 10)
    victim = sieve.victim(lambda link: True)
    assert victim is links[1]
    sieve.remove(victim)
    assert (sieve.held_bytes, sieve.count) == (30, 3)
    assert not links[0].visited
    sieve.add(victim, 10)
    assert sieve.victim(lambda link: link is not links[2]) is links[3]


def test_eviction__notifies_the_home_and_stays_within_capacity() -> None:
    made = agent(capacity_bytes=2 * ONE_COPY)
    for n, key in enumerate(("k", "l", "m"), start=1):
        made.on_operation(fx.Read(n, key), 100)
        message = ms.Grant(key, 1, "a1", n, n, State.E, n, b"v" * 20, boot="b1")
        made.on_message(fx.Receive("a", "a1", message), 101)
    assert made.held_bytes <= 2 * ONE_COPY
    assert made.counters.evictions == 1
    assert ms.Evict("k", 1, "a1", 1) in sent(made)
    made.check_invariants()


@pytest.mark.parametrize("size", [10, pytest.param(1_000, marks=pytest.mark.slow)])
def test_copies_and_their_entries__take_about_the_memory_that_is_counted(size: int) -> None:
    node = home_node(capacity_bytes=100_000_000)
    node.step([fx.SlotsAcquired({0: 0})], 0)
    with traced_allocations() as allocated:
        for n in range(2_000):
            kind = b"text/plain".decode()  # a distinct string object, as in a real request
            write = fx.Write(n, f"key-{n}", ms.PUT, b"%d" % n + b"v" * size, kind)
            (effect,) = node.step([write], 5_000)
            assert isinstance(effect, fx.WriteStore)
            node.step([fx.StoreWritten(effect.key, effect.txn)], 5_001)
            del write, effect, kind
        taken = allocated()
    assert node.agent.line_count == node.directory.entry_count == 2_000
    assert 0.7 < taken / node.agent.held_bytes < 1.05


def test_copies_expire__their_directory_entries_are_swept() -> None:
    node = home_node(capacity_bytes=10 * ONE_COPY)
    node.step([fx.SlotsAcquired({0: 0})], 0)
    for n in range(2_000):
        write = fx.Write(n, f"key-{n}", ms.PUT, b"v", ttl_ms=100)
        (effect,) = node.step([write], 5_000 + n)
        assert isinstance(effect, fx.WriteStore)
        node.step([fx.StoreWritten(effect.key, effect.txn)], 5_000 + n)
        node.check_invariants()
    assert node.directory.view("key-1999", 7_000)[0] is State.M
    assert node.directory.entry_count <= 250
