"""The outbox's benchmark reports no result unless each task has run exactly once."""

import sys

import pytest

if sys.platform != "linux":
    pytest.skip("the benchmarks need Linux", allow_module_level=True)

from benchmarks.outbox import Starts


@pytest.mark.parametrize("numbers", [[0, 2], [0, 1, 1, 2], [0, 1, 2, 3], [0, 0, 2]])
def test_starts__refuse_a_missing_repeated_or_unknown_task(numbers):
    starts = Starts()
    for number in numbers:
        starts.add(number, 0.0)
    with pytest.raises(RuntimeError, match="exactly once"):
        starts.check(3)
