"""Marks that select where a test runs."""

from __future__ import annotations

import sys
from collections.abc import Iterable
from typing import Any

import pytest

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


def slow_after(quick: int, cases: Iterable[Any]) -> list[Any]:
    """Return the cases of one parameter, with all but the first `quick` marked as slow."""
    return [
        pytest.param(case, marks=pytest.mark.slow if index >= quick else ())
        for index, case in enumerate(cases)
    ]
