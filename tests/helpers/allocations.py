"""Measure the memory that the I/O-free state machines in `dss.server.core` allocate."""

import gc
import tracemalloc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import dss.server.core

SOURCES = (Path(dss.server.core.__file__).parent, Path(__file__).parents[1] / "unit/server/core")
"""The directories whose allocations are counted: `dss.server.core` and its unit tests.

The filter is needed because tracemalloc also traces unrelated threads.
"""


@contextmanager
def traced_allocations() -> Iterator[Callable[[], int]]:
    """Yield a function that returns how many bytes allocated in this block are still in use."""
    prefixes = tuple(map(str, SOURCES))

    def allocated() -> int:
        gc.collect()
        files = tracemalloc.take_snapshot().statistics("filename")
        return sum(each.size for each in files if each.traceback[0].filename.startswith(prefixes))

    tracemalloc.start()
    try:
        yield allocated
    finally:
        tracemalloc.stop()
