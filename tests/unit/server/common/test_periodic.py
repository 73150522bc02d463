"""Periodic work runs at multiples of its interval, so that it shares wake-ups."""

import pytest

from dss.server.common import periodic


@pytest.mark.parametrize(
    ("now_ms", "delay_ms"),
    [(1_000, 200), (1_030, 170), (999, 201), (1_150, 100)],
    ids=["on time", "late", "early", "after a pause"],
)
def test_delay__ends_at_a_multiple_but_is_at_least_half_the_interval(monkeypatch, now_ms, delay_ms):
    monkeypatch.setattr(periodic, "_now_ms", lambda: now_ms)
    assert periodic.aligned_delay_s(0.2) == delay_ms / 1_000
