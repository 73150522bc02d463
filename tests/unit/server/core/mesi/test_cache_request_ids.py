"""Request ids in the simulated cache: retried increments and adds take effect at most once.

Clients lose responses, give up on slow attempts, and retry at other nodes. Some attempts are
delayed until long after their retries. Other clients delete the keys.
"""

from collections import Counter
from functools import partial

import pytest
from cache_seeds import seeds
from cache_world import World

from dss.server.api.cache.execution import CACHE_ID_AHEAD_MS
from dss.server.backing_store.sqlite import tables
from dss.server.core.mesi import directory
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT
from dss.server.core.mesi.request_ids import (
    CACHE_ID_MARGIN_MS,
    CACHE_WRITE_LOG_MAX,
    OutcomeTable,
    WriteLog,
    split_log,
    with_log,
)
from helpers.marks import smoke_first

BATCH = 4
COUNTER, FLAG = "n", "a"


class Request:
    """One client call. An increment adds a power of 4, so the sum shows how often it counted."""

    def __init__(self, world, number, key):
        self.world, self.key, self.result = world, key, None
        self.attempts = 0
        self.homes = set()
        self.value = b"%d" % number
        self.delta = 4**number if key == COUNTER else 0
        # The client's clock may be far behind, or as far ahead as a node accepts.
        skew_ms = world.random.choice([0, 0, 0, CACHE_ID_AHEAD_MS, -3_000])
        request_id = (world.now + skew_ms, number)
        if key == COUNTER:
            self.write = partial(fx.Write, op=INCR, delta=self.delta)
        else:
            self.write = partial(fx.Write, op=PUT, value=self.value, if_none_match=(ANY_VERSION,))
        self.write = partial(self.write, key=key, request_id=request_id)

    def attempt(self):
        world, random = self.world, self.world.random
        if self.result is not None or self.attempts == 12:
            return
        self.attempts += 1
        number, is_lost = self.attempts, random.random() < 0.3
        self.homes.add(world.memory.row(world.slot_of(self.key))[0])

        def done(result):
            if not is_lost and number == self.attempts and result.status not in (429, 503, 504):
                self.result = result
                self.homes.add(world.memory.row(world.slot_of(self.key))[0])

        def send():
            node = random.choice(list(world.nodes.values()))
            if node.takes_requests():
                node.request(self.write, done)

        world.after(random.choice([0, 0, 0, 0, 0, 4_000]), send)
        world.after(random.choice([5, 300, 1_500]), self.attempt)


def count_writes(world):
    """Return a Counter of the increments and added values that reach the backing store."""
    applied, apply = Counter(), world.memory.apply

    def counting(ledger, stamp, effect):
        before = world.memory.value(effect.key)
        event = apply(ledger, stamp, effect)
        if isinstance(effect, fx.WriteStore) and isinstance(event, fx.StoreWritten):
            if effect.key == FLAG:
                applied[effect.value] += 1
            else:
                added = int(effect.value) - int(before or b"0")
                applied.update({b"%d" % n: added >> 2 * n & 3 for n in range(31)})
        return event

    world.memory.apply = counting
    return applied


def simulate_retries(seed):
    """Run and check one seed. Return counts of the notable outcomes that it covered."""
    world = World(seed, takeover_enabled=True)
    chance, choice = world.random.random, world.random.choice
    applied, requests = count_writes(world), []
    world.run_until(world.now + 500 + CACHE_ID_MARGIN_MS)
    for number in range(30):
        requests.append(Request(world, number, choice([COUNTER, COUNTER, FLAG])))
        requests[-1].attempt()
        node = choice(list(world.nodes.values()))
        if chance() < 0.15 and node.takes_requests():
            key = choice([COUNTER, FLAG, FLAG])
            node.request(partial(fx.Write, key=key, op=DELETE), lambda _: None)
        world.run_until(world.now + choice([0, 0, 2, 10]))
        if chance() < 0.08:
            world.disturb()
        if chance() < 0.04:
            world.stop_one()
        world.run_until(world.now + choice([0, 0, 0, 30, 400]))
    world.run_until(world.now + 12_000)
    seen = Counter()
    for request in requests:
        times, result = applied[request.value], request.result
        assert times <= 1, f"seed {seed}: request {request.value} was applied twice"
        if result is None or result.status == 409:
            seen["unknown"] += 1
            continue
        assert result.status in (200, 201, 412), (seed, result)
        assert times == (result.status != 412), f"seed {seed}: {result} but applied {times} times"
        if request.key == COUNTER:
            assert int(result.value) & request.delta, f"seed {seed}: the sum lacks the increment"
        seen["resolved by a retry"] += request.attempts > 1
        seen["resolved by another home"] += len(request.homes) > 1
    return seen


@pytest.mark.parametrize("first", smoke_first(1, range(0, seeds(120), BATCH)))
@pytest.mark.parametrize("size", [None, 3], ids=["usual limits", "tiny limits"])
def test_faults__each_request_is_applied_once_or_reported_unknown(monkeypatch, first, size):
    if size:
        monkeypatch.setattr("dss.server.core.mesi.request_ids.CACHE_OUTCOMES_MAX", size)
        monkeypatch.setattr("dss.server.core.mesi.request_ids.CACHE_WRITE_LOG_MAX", size)
    seen = sum(map(simulate_retries, range(first, first + BATCH)), Counter())
    assert seen["resolved by a retry"], seen


@pytest.mark.slow
def test_failovers__retries_are_resolved_by_the_next_home():
    assert any(simulate_retries(seed)["resolved by another home"] for seed in range(30))


@pytest.mark.slow
def test_acquisition_reaches_the_store_late__no_request_is_applied_twice(monkeypatch):
    """The previous owner keeps executing requests after the time that the acquisition carries."""
    acquire = tables.acquire_slots

    def acquire_late(database, owner, epoch, slots, sent_us, *predecessor):
        return acquire(database, owner, epoch, slots, sent_us - 10_000_000, *predecessor)

    monkeypatch.setattr(tables, "acquire_slots", acquire_late)
    assert sum(map(simulate_retries, range(BATCH)), Counter())["resolved by a retry"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("owner", "name", "bug"),
    [
        (OutcomeTable, "horizon_ms", lambda *_, **__: 0),
        (OutcomeTable, "find", lambda *_: [None]),
        (directory.Directory, "_remember", lambda *_: None),
    ],
)
def test_planted_bug__is_found(monkeypatch, owner, name, bug):
    monkeypatch.setattr(owner, name, bug)
    with pytest.raises(AssertionError, match="applied"):
        list(map(simulate_retries, range(100)))


def test_previous_home_had_a_fast_clock__its_logged_requests_are_still_found():
    table, request = OutcomeTable(), (60_001, 7)
    table.on_slots_acquired([0], 1_000)
    log = WriteLog(60_000).extended([(request, (5, 1))])
    table.inherit(COUNTER, 0, log)
    assert table.find(COUNTER, [request, (60_001, 8)], log) == [(5, 1), None]


def test_busy_counter__the_previous_homes_outcomes_outlive_the_log():
    table, request = OutcomeTable(), (900, 7)
    table.on_slots_acquired([0], 1_000)
    log = WriteLog(500).extended([(request, (5, 1))])
    table.inherit(COUNTER, 0, log)
    log = log.extended([((1_100, n), (6 + n, 2 + n)) for n in range(CACHE_WRITE_LOG_MAX)])
    assert table.find(COUNTER, [request], log) == [(5, 1)]
    assert table.horizon_ms(COUNTER, 0, log, inherited=True) == 500


@pytest.mark.parametrize(
    "content_type", ["", "text/plain", "text/plain; dss-tags=gaF0AQ==", "a/b; dss-writes=x"]
)
def test_write_log__is_separated_from_the_content_type(content_type):
    log = WriteLog(5).extended([((6, 2**64 - 1), (7, -8))])
    assert split_log(with_log(content_type, log)) == (content_type, log)
    foreign = content_type + "; dss-writes=x"
    assert split_log(foreign) == (foreign, None)
