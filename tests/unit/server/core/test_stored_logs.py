"""The logs and snapshots of every release give the results and the state that they gave in it."""

import pytest
from stored_replay import MACHINES, check_follower, check_replay, machine_at

from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.core.metadata.commands import Origin
from dss.server.core.restoring import initial_state
from tools.stored_logs.cases import CASES
from tools.stored_logs.model import load, lowered, modules_with

every_level = pytest.mark.parametrize("level", range(1, FEATURE_LEVEL + 1))


@every_level
def test_log_without_a_snapshot__replays_as_in_its_release(level):
    for log in load(level):
        check_replay(log)


@every_level
def test_partition_log_on_a_follower__ends_in_the_state_of_its_release(level):
    for log in load(level):
        if log.kind == "queues":
            check_follower(log)


@every_level
def test_snapshot_and_the_rest_of_its_log__replay_as_in_their_release(level):
    for log in load(level):
        for index, step in enumerate(log.steps[:-1], 1):
            if step.snapshot:
                check_replay(log, after=index)


@every_level
def test_limits_that_a_case_lowers__still_have_the_value_of_the_release(level):
    for log in load(level):
        for limit, value in log.real_limits.items():
            assert {getattr(module, limit) for module in modules_with(limit)} == {value}, limit


@every_level
def test_every_case__is_recorded(level):
    names = [case.write.__name__ for case in CASES if case.since <= level]
    assert [log.name for log in load(level)] == names, "run python -m tools.stored_logs"


@pytest.mark.parametrize("kind", MACHINES)
def test_snapshot_below_the_served_level__is_never_written(kind):
    machine = MACHINES[kind]()
    machine.set_level(1, 0, SERVED_LEVEL_MIN - 1)
    with pytest.raises(AssertionError, match="feature level 6"):
        machine.snapshot()


@every_level
def test_snapshot_in_a_backup__is_restored_at_a_served_level_with_every_message(level):
    for log in load(level):
        with lowered(log.limits):
            old = machine_at(log, len(log.steps))
            before = messages_of(old) if log.kind == "queues" else None
            pieces, restored_level = initial_state(old, log.steps[-1].log_ms, Origin("b", 2**51))
            new = MACHINES[log.kind]()
            new.restore(b"".join(pieces))
            assert new.level == restored_level == max(level, SERVED_LEVEL_MIN), log.name
            assert before is None or messages_of(new) == before, log.name


def messages_of(machine):
    queues = map(machine.queue, machine.queues())
    records = [
        record for each in queues for record in (*each.messages.records(), *each.dead.records())
    ]
    sequences = sorted(record.sequence for record in records)
    return dict(zip(sequences, machine.payloads.get(sequences), strict=True))
