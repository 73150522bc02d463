"""The Locust scenarios of `loadtest/`: `python -m locust -f benchmarks/load_test_scenarios.py`."""

import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))  # Locust may run in any directory

from loadtest.load_test_scenarios import CacheUser, LockUser, QueueUser

__all__ = ["CacheUser", "LockUser", "QueueUser"]
