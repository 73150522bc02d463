"""No alert asks for manual action while the members only need time."""

import pytest
from msgspec.structs import replace
from scenes import (
    POLICY,
    all_of,
    diagnose_scene,
    groups_of,
    only,
    samples_of,
    silent,
    split_vote,
    without,
)

from dss.remediation import decide

JUST_STARTED = all_of(*(without(only("lock-1", at)) for at in range(5)))
CASES = {
    "had no groups at first": (samples_of(only("lock-1", 0), groups=()), "none"),
    "knew no voters at first": (groups_of(only("lock-1", 0), voters=()), "none"),
    "had no links at first": (samples_of(only("lock-1", 0), links_up=()), "none"),
    "missed a poll": (silent("lock-1", 3), "none"),
    "is opening its groups": (all_of(JUST_STARTED, samples_of(only("lock-1"), groups=())), "none"),
    "never opens its groups": (samples_of(only("lock-1"), groups=()), "alert"),
    "has no links now": (samples_of(only("lock-1", -1), links_up=()), "alert"),
    "starts while another is down": (all_of(JUST_STARTED, silent("lock-2")), "alert"),
}


@pytest.mark.parametrize("busy", ["", "the lock nodes are being rolled out"])
@pytest.mark.parametrize("case", CASES)
def test_long_without_a_leader__alerts_only_about_a_present_problem(case, busy):
    change, kind = CASES[case]
    diagnosis = replace(diagnose_scene(change(split_vote())), leaderless_ms=3 * POLICY.window_ms)
    assert diagnosis.state == "Uncertain"
    assert decide([diagnosis], POLICY, [], busy, 1_000.0).kind == kind
