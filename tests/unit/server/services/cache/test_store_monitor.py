"""A cache node reports its backing store's problems, and evicts its clients only if isolated."""

import asyncio
import logging
from types import SimpleNamespace

import pytest

from dss.server.backing_store import open_store
from dss.server.backing_store.ports import StoreUnavailable, Usage
from dss.server.common.store_status import PairStatus
from dss.server.services.cache.store_monitor import (
    LOSS_CHECKS,
    MISSED_CHECKS_MAX,
    REFUSAL_CHECKS,
    USAGE_CHECKS,
    StoreMonitor,
)
from helpers.waiting import run


class Store:
    """A store whose responses the test sets, with its monitor."""

    losses_detected = writes_refused = 0
    scheme = "redis"
    error = pair = None
    size = Usage(0, 0, False)

    def __init__(self, has_lost_peers=False, on_isolation=lambda is_isolated: None):
        self.monitor = StoreMonitor(self, lambda: has_lost_peers, on_isolation=on_isolation)

    def is_transferring(self):
        return False

    def usage(self):
        future = asyncio.Future()
        future.set_exception(self.error) if self.error else future.set_result(self.size)
        return future

    def slot_owner(self, slot):
        return self.usage()

    def problems_after(self, checks):
        async def check():
            for _ in range(checks):
                await self.monitor.start()
                await self.monitor.stop()
                await asyncio.sleep(0)

        run(check())
        assert self.monitor.readiness() is None
        return self.monitor.problems()


def test_probe_waits_behind_a_slow_transfer__is_no_problem():
    store = Store()
    store.slot_owner, store.is_transferring = lambda slot: asyncio.Future(), lambda: True
    assert store.problems_after(2 * MISSED_CHECKS_MAX) == {}


@pytest.mark.parametrize("has_lost_peers", [False, True])
def test_store_hangs__reported_until_it_responds(has_lost_peers):
    async def scenario():
        probes, changes = [], []

        def slot_owner(slot):
            probes.append(asyncio.Future())
            return probes[-1]

        store = Store(has_lost_peers, on_isolation=changes.append)
        store.slot_owner, monitor = slot_owner, store.monitor
        for check in range(2 * MISSED_CHECKS_MAX):
            assert bool(monitor.problems()) == (check >= MISSED_CHECKS_MAX)
            assert not monitor.status().reachable
            await monitor.start()
            await monitor.stop()
        assert bool(monitor.refusal()) == has_lost_peers
        assert changes == [True] * has_lost_peers
        [probe] = probes
        probe.set_result(None)
        await asyncio.sleep(0)
        assert (monitor.problems(), monitor.readiness()) == ({}, None)
        assert changes == [True, False] * has_lost_peers

    run(scenario())


def test_store_keeps_refusing_writes__is_reported_with_the_error():
    store = Store()
    store.size = Usage(0, 0, False, "MISCONF")
    assert store.problems_after(USAGE_CHECKS) == {}
    assert "MISCONF" in store.problems_after(USAGE_CHECKS)["store_unreachable"]
    store.size = Usage(0, 0, False)
    assert store.problems_after(USAGE_CHECKS) == {}


def test_usage__is_a_problem_only_near_a_limit_without_eviction():
    store = Store(has_lost_peers=True)
    for used, limit, evicts, is_full in (
        (500, 0, False, False),
        (100, 100, True, False),
        (89, 100, False, False),
        (90, 100, False, True),
        (86, 100, False, True),
        (84, 100, False, False),
    ):
        store.size = Usage(used, limit, evicts)
        assert list(store.problems_after(USAGE_CHECKS)) == ["store_full"] * is_full, store.size


@pytest.mark.parametrize(
    ("counter", "cause", "checks"),
    [
        ("writes_refused", "store_full", REFUSAL_CHECKS),
        ("losses_detected", "store_data_lost", LOSS_CHECKS),
    ],
)
def test_refusal_or_loss__is_reported_for_a_while(counter, cause, checks):
    store = Store(has_lost_peers=True)
    setattr(store, counter, 1)
    assert list(store.problems_after(checks)) == [cause]
    assert not store.problems_after(1)


def test_only_server_dies__advice_is_reported_and_no_recovery_is_logged(caplog):
    caplog.set_level(logging.INFO, "dss.cache")
    store = Store()

    def enter(state):
        caplog.clear()
        store.error = StoreUnavailable("refused") if state == "no_primary" else None
        store.pair = SimpleNamespace(status=lambda: PairStatus(state, "a", False, 1, [], "ADVICE"))
        return store.problems_after(2 * MISSED_CHECKS_MAX)

    for state, cause in (("alone", "store_alone"), ("no_primary", "store_unreachable")):
        assert "ADVICE" in enter(state)[cause]
        [line] = caplog.messages
        assert cause in line
    enter("alone")
    assert caplog.messages == ["the backing store responds again"]
    assert not enter("replicated")
    assert caplog.messages == ["the backing store has a standby again"]


@pytest.mark.parametrize(
    "url",
    [
        "sqlite:///data/cache.db",
        "redis://one/0",
        "rediss://one/0",
        "redis+sentinel://one,two/main",
        "rediss+sentinel://one/main",
        "redis+pair://one,two/0",
        "rediss+pair://one,two/0",
    ],
)
def test_store_opened_from_a_url__reports_that_scheme(url):
    async def scenario():
        roles = SimpleNamespace(known=None, problem="")
        monitor = StoreMonitor(
            open_store(url, "test", roles), lambda: False, on_isolation=pytest.fail
        )
        assert monitor.status().kind == url.split(":")[0]

    run(scenario())
