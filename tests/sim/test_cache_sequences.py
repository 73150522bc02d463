"""The cache's availability rule under sequences of faults, and faults that the check must find."""

import pytest

from dss.server.core.mesi import takeover
from dss.server.core.mesi.peers import Peers
from simulation.cache.availability import sequence, simulate
from simulation.sequences.events import ON_BANDWIDTH, Kind, parse
from simulation.sequences.runner import replay

pytestmark = pytest.mark.usefixtures("killed_tasks")
THREE_NODES = 1
OUTAGES = [
    "lose cache-2; restart cache-1; restart cache-3",
    "kill cache-1; kill cache-2",
    "kill cache-1; flush",
    "cold-start cache-3",
    "cut cache-1 store",
    "cut cache-1>cache-2",
]


@pytest.mark.parametrize("text", OUTAGES)
def test_sequence__every_key_works_after_each_event(text):
    events = parse(text)
    assert len(simulate(THREE_NODES, events)) == len(events)


@pytest.mark.slow
@pytest.mark.usefixtures("released")
@pytest.mark.parametrize(
    "seed",
    [463, 1738, 1228],
    ids=["two peer lists", "an old list without a store", "renewals one way"],
)
def test_rare_sequence__keeps_the_rule(seed):
    assert simulate(seed, sequence(seed, without={*ON_BANDWIDTH, Kind.OVERLOAD}))


def test_node_loses_the_store_during_a_scale_down__its_keys_are_taken_over_in_time():
    assert len(simulate(221, parse("remove cache-3; cut cache-2 store +0ms; flush"))) == 2


@pytest.mark.slow
@pytest.mark.parametrize("seed", [614, 1671], ids=["unreachable successor", "second successor"])
def test_home_without_a_store__requests_follow_its_successor(seed):
    assert simulate(seed, sequence(seed))


def test_planted_bug__a_silent_link_that_goes_unnoticed_is_found(monkeypatch):
    monkeypatch.setattr(Peers, "_silent_at_ms", lambda self, name: 1 << 62)
    with pytest.raises(AssertionError, match="after 'pause"):
        simulate(THREE_NODES, parse("pause cache-1"))


@pytest.mark.slow
def test_planted_bug__a_takeover_without_a_wait_is_found(monkeypatch):
    monkeypatch.setattr(takeover, "with_margin_ms", lambda lease_ms: 0)
    monkeypatch.setattr(takeover.TakeoverMonitor, "_stall_timeout_ms", lambda *_: 0)
    events = parse("flush; cut cache-1 cache-3 +0ms; cut cache-2 cache-3; kill cache-1")

    failures = (replay("cache", seed, events).failure for seed in range(THREE_NODES, 200, 4))
    assert any("has a stale copy" in failure for failure in failures)
