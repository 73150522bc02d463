"""Gives most unit tests a fake monotonic clock, so that a busy machine causes no timeouts."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest
from controlled_clock import Clock, controlled_clock

REAL_CLOCK = ("local", "observe", "storage", "config", "deploy", "generate")
"""Packages whose tests measure real time or wait for child processes."""


@pytest.fixture(autouse=True)
def fake_clock(request: pytest.FixtureRequest) -> Iterator[Clock | None]:
    if request.path.relative_to(Path(__file__).parent).parts[0] in REAL_CLOCK:
        yield None
        return
    with controlled_clock() as clock:
        yield clock
