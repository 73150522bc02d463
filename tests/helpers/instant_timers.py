"""Skips the waits of an `async def` unit test that uses no sockets."""

import functools
from unittest.mock import patch

from helpers import controlled_clock
from helpers.waiting import run

HOUR_S = 3_600


def instant(test):
    """Run the test on a controlled clock that jumps to the next timer whenever the loop is idle."""

    @functools.wraps(test)
    def wrapper(*args, **kwargs):
        with patch.multiple(controlled_clock, IDLE_S=0, IDLE_STEP_S=HOUR_S):
            run(test(*args, **kwargs), HOUR_S)

    return wrapper
