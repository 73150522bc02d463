"""How many random worlds test_cache_all_faults.py runs."""

import os


def seeds(usual):
    """CACHE_SEEDS, or the default of the test."""
    return int(os.environ.get("CACHE_SEEDS", usual))
