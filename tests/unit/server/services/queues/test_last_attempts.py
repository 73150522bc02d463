"""A node knows each task's last attempt, in whatever order the attempts end and are reported."""

import random
from types import SimpleNamespace

import pytest

from dss.base.heartbeats import FinishedAttempt
from dss.server.services.queues.admin import finished


@pytest.mark.parametrize("seed", range(20))
def test_retries_end_before_the_attempts_that_sent_them__the_last_to_start_counts(
    seed, monkeypatch
):
    monkeypatch.setattr(finished, "monotonic", lambda: 1_000.0)
    rng = random.Random(seed)
    last_outcome = rng.choice(["succeeded", "failed", "cancelled", "retried"])
    attempts, began_ago_ms = [], 1_000
    for number, outcome in enumerate(["retried", "snoozed", "retried", last_outcome]):
        duration_ms = rng.randrange(50)
        ago_ms = began_ago_ms - duration_ms
        attempts.append(FinishedAttempt("task", "id", outcome, duration_ms, ago_ms, str(number)))
        began_ago_ms -= rng.randrange(2, 20)
    node = finished.Finished(None, None)
    for attempt in rng.sample(attempts, len(attempts)):
        node.record("jobs", "host:1", SimpleNamespace(counts=[], recent=[attempt]))
    assert node.last_attempt("jobs", "id").reason == "3"
