"""The lease clock works where `time` has no CLOCK_BOOTTIME, as on macOS."""

import subprocess
import sys

import pytest

PROGRAM = """
import time
vars(time).pop("CLOCK_BOOTTIME", None)
from dss.client.clock import clock_s
from dss.server.backing_store.redis import store
from dss.server.services.cache import process
print(process.boottime_ms(), store.boottime_ms(), clock_s() * 1000)
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_without_clock_boottime__cache_and_client_read_the_same_clock():
    output = subprocess.check_output([sys.executable, "-c", PROGRAM], text=True)
    cache_ms, redis_ms, client_ms = map(float, output.split())
    assert 0 < cache_ms <= redis_ms <= client_ms
