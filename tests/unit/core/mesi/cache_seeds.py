"""How many random worlds test_cache_all_faults.py runs."""

import os


def seeds(usual):
    """Return CACHE_SEEDS, or `usual` where it is not set."""
    return int(os.environ.get("CACHE_SEEDS", usual))
