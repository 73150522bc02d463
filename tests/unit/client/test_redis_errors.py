"""The cache backends load redis-py before an outage, so that the import cannot delay a failover."""

import subprocess
import sys

import pytest

from helpers.processes.free_ports import free_port

BACKENDS = {
    "django": """
from django.conf import settings
settings.configure(SECRET_KEY="test")
from dss.django import DssCache
cache = DssCache(sys.argv[1], {"OPTIONS": {"wait": 0.01}})
""",
    "flask": """
from dss.flask import DssCache
cache = DssCache("test", endpoints=sys.argv[1], cache_wait=0.01)
""",
}
PROGRAM = """
import sys
from dss.base.errors import Unavailable
from dss.client.cache.requests import CacheRequests

read = CacheRequests.read
def record_modules(*args):
    loaded.update(sys.modules)
    return read(*args)
CacheRequests.read, loaded = record_modules, set()
{backend}
try:
    cache.get("key")
except Unavailable as error:
    assert "redis" in loaded, "the request started before redis-py was loaded"
    import redis
    print(isinstance(error, redis.ConnectionError))
"""


@pytest.mark.parametrize("backend", BACKENDS)
def test_first_outage__finds_redis_loaded(backend):
    program = PROGRAM.format(backend=BACKENDS[backend])
    command = [sys.executable, "-c", program, f"http://127.0.0.1:{free_port()}"]
    result = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert result.stdout == "True\n", result.stderr
