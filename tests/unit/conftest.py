"""Gives most unit tests a fake monotonic clock, so that a busy machine causes no timeouts."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from helpers.controlled_clock import Clock, controlled_clock

REAL_CLOCK = ("deploy", "generate", "local", "server/config", "server/observe", "server/storage")
"""Packages whose tests measure real time or wait for child processes."""


@pytest.fixture(autouse=True)
def fake_clock(request: pytest.FixtureRequest) -> Iterator[Clock | None]:
    if any(request.path.is_relative_to(Path(__file__).parent / name) for name in REAL_CLOCK):
        yield None
        return
    with controlled_clock() as clock:
        yield clock
