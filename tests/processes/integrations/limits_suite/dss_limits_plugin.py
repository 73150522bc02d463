"""A pytest plugin that runs the in-memory cases of the `limits` tests on DSS, and no others."""

import os
import time

from dss.limits import AsyncDssStorage, DssStorage

STORAGES = {"memory://": DssStorage, "async+memory://": AsyncDssStorage}


def pytest_collection_modifyitems(items):
    items[:] = [
        item
        for item in items
        if hasattr(item, "callspec") and item.callspec.params.get("uri") in STORAGES
    ]
    for item in items:
        params = item.callspec.params
        storage = params["expected_instance"] = STORAGES[params["uri"]]
        params["uri"] = f"{storage.STORAGE_SCHEME[0]}:///{os.urandom(8).hex()}"


def pytest_runtest_setup(item):
    """Wait for a new minute if it is near. The library's tests assume that no window ends."""
    if "sliding_window" in item.name and (left_s := -time.time() % 60) < 6:
        time.sleep(left_s)
