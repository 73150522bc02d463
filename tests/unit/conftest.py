"""Tests that run clients and servers in one process get a controlled clock."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from controlled_clock import controlled_clock

from dss.client.clock import clock_s

REAL_CLOCK = ("local", "observe", "storage", "topology")
"""Packages whose tests measure real time or wait for child processes."""


@pytest.fixture(autouse=True)
def _controlled_clock(request: pytest.FixtureRequest) -> Iterator[None]:
    if request.path.relative_to(Path(__file__).parent).parts[0] in REAL_CLOCK:
        yield
        return
    with controlled_clock(), pytest.MonkeyPatch.context() as patch:
        # `now_s` was bound to the real clock when its module was imported.
        patch.setattr("dss.client.caches.now_s", clock_s)
        yield
