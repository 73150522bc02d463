"""How many random worlds a test runs."""

import os


def seeds(usual):
    """CACHE_SEEDS, which `make sim-long` sets, or what fits into `make test`."""
    return int(os.environ.get("CACHE_SEEDS", usual))
