"""The text form, generator, oracle and shrinker of fault sequences."""

import pytest

from simulation.sequences import oracle
from simulation.sequences.events import Kind, parse, to_text
from simulation.sequences.generator import generate
from simulation.sequences.shrinker import shrink
from simulation.sequences.state import State

CLUSTER = State.of(lock=3, queue=5, cache=2)


@pytest.mark.slow
@pytest.mark.smoke
def test_generated_sequences_are_valid_replayable_and_mostly_require_progress():
    kinds, required = set(), []
    for seed in range(50):
        events, state = generate(seed, CLUSTER), CLUSTER
        assert 5 <= len(events) <= 20
        assert events[-1].gap_ms is None
        assert parse(to_text(events)) == events == generate(seed, CLUSTER)
        for event in events:
            state = state.apply(event)
            kinds.add(event.kind)
            required.append(oracle.all_must_work(state))
    assert kinds == set(Kind)
    assert 0.8 < sum(required) / len(required) < 1


@pytest.mark.parametrize(
    "text",
    ["melt lock-1", "kill", "kill lock-1,lock-2", "cut lock-1", "heal lock-1>lock-2", "flush +1s"],
)
def test_a_malformed_event_is_rejected(text):
    with pytest.raises(ValueError, match="cannot parse"):
        parse(text)


@pytest.mark.parametrize(
    "text",
    ["kill lock-9", "lose lock-1; start lock-1", "flush; old lock-1", "kill lock-1; add queue-6"],
)
def test_an_impossible_event_is_rejected(text):
    with pytest.raises(ValueError, match="not possible"):
        CLUSTER.after(parse(text))


@pytest.mark.parametrize(
    ("text", "locks", "queues", "cache"),
    [
        ("lose lock-1,queue-1,cache-1; fill queue-2", True, True, True),
        ("pause lock-1; fill lock-2", False, True, False),
        ("kill lock-1; cut lock-3>lock-2", False, True, False),
        ("cut lock-1 lock-2; cut cache-1 cache-2; cut cache-1 store", True, True, True),
        ("cold-start lock-1,lock-2,queue-1,queue-2,cache-2", True, False, True),
        ("kill queue-1; stop queue-2; cut queue-3 queue-4", True, False, True),
        ("cut cache-1 store; kill lock-1; cut cache-2 lock-2", True, True, False),
    ],
)
def test_the_oracle_requires_the_services_that_have_a_majority(text, locks, queues, cache):
    state = CLUSTER.after(parse(text))
    assert oracle.group_must_work(state, state.nodes("lock")) == locks
    assert oracle.group_must_work(state, state.nodes("queue")) == queues
    assert oracle.cache_must_work(state) == cache


def test_the_link_of_a_failed_node_need_not_be_named():
    state = CLUSTER.after(parse("cut lock-2>lock-1; cut lock-2 lock-3; pause lock-3; fill queue-1"))
    assert oracle.failed_nodes(state) == ["lock-3", "queue-1"]
    assert oracle.failed_links(state) == [("lock-1", "lock-2")]


def test_shrinking_keeps_only_the_events_and_nodes_that_the_failure_needs():
    def fails(events):
        state = CLUSTER.after(events)
        return "lock-1" in state.lost and bool(state.cuts)

    text = "kill lock-2; lose cache-1,lock-1 +5ms; start lock-2; cut lock-2>lock-3 +0ms; flush"
    assert to_text(shrink(CLUSTER, parse(text), fails)) == "lose lock-1; cut lock-2 lock-3"


def test_shrinking_stops_at_its_limit_of_runs():
    runs, events = [], generate(1, CLUSTER)
    assert shrink(CLUSTER, events, runs.append, runs_max=3) == events
    assert len(runs) == 3
