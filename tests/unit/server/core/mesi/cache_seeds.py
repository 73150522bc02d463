"""The number of seeds that test_cache_all_faults.py runs."""

import os


def seeds(usual):
    """Return the value of the CACHE_SEEDS environment variable, or `usual` if it is not set."""
    return int(os.environ.get("CACHE_SEEDS", usual))
