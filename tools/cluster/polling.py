"""Wait for a condition, with a timeout."""

import time
from collections.abc import Callable


def wait_until[T](
    description: str,
    condition: Callable[[], T | None],
    timeout_s: float = 180.0,
    *,
    every_s: float | None = None,
) -> T:
    """Block until `condition` has a truthy result, and return that result.

    Without `every_s`, the poll interval grows with the time waited: a short wait ends promptly,
    and a long wait leaves the cores to the processes under test.
    """
    started = time.monotonic()
    while True:
        result = condition()
        if result:
            return result
        waited_s = time.monotonic() - started
        assert waited_s < timeout_s, (
            f"not within {timeout_s:g} s: {description} (last result: {result!r})"
        )
        time.sleep(every_s or min(max(0.02, waited_s / 10), 0.5))
