"""Pytest marks for tests that are slow, or need Linux."""

import sys
from collections.abc import Iterable
from typing import Any

import pytest

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")
SLOW_SMOKE = (pytest.mark.slow, pytest.mark.smoke)
"""The marks of a case that is too costly for `make test`, but that CI runs for every change."""


def slow_after(quick: int, cases: Iterable[Any]) -> list[Any]:
    """Wrap `cases` for `pytest.mark.parametrize`, marking all but the first `quick` as slow."""
    return [
        pytest.param(case, marks=pytest.mark.slow if index >= quick else ())
        for index, case in enumerate(cases)
    ]


def smoke_first(count: int, cases: Iterable[Any]) -> list[Any]:
    """Wrap `cases` for `pytest.mark.parametrize`, marking all as slow and `count` also as smoke."""
    return [
        pytest.param(case, marks=SLOW_SMOKE if index < count else pytest.mark.slow)
        for index, case in enumerate(cases)
    ]
