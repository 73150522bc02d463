"""Clearing the cache beside the real result backends and rate limiters."""

import dramatiq
import pytest
from dramatiq.rate_limits import ConcurrentRateLimiter
from limits import parse
from limits.strategies import FixedWindowRateLimiter

from dss.base.task_formats import worker_result_key
from dss.client import sync
from dss.dramatiq import DssRateLimiterBackend, DssResultBackend
from dss.limits.storage import DssStorage
from dss.testing import Cluster


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("namespace", ["dramatiq", "shop"])
def test_clear__deletes_cached_values_but_no_result_or_limit(namespace):
    with Cluster() as cluster, sync.connect(cluster.endpoints) as client:
        results = DssResultBackend(client, namespace=namespace)
        values = (3, "x" * 2**21)
        messages = [dramatiq.Message("default", "add", (), {}, {}) for _ in values]
        for message, value in zip(messages, values, strict=True):
            results.store_result(message, value, 60_000)
        mutex = ConcurrentRateLimiter(DssRateLimiterBackend(client, namespace=namespace), "import")
        assert mutex._acquire()
        storage = DssStorage(f"dss:///{namespace}")
        logins, limit = FixedWindowRateLimiter(storage), parse("1/hour")
        assert logins.hit(limit, "ann")
        client.cache.set(worker_result_key("mail", "7"), b"{}")
        client.cache.set_many({"price/42": 7, "shop/limits/ann": 5, "shop/results/2027/1": b"<p>"})

        assert client.cache.clear() == 3

        assert tuple(map(results.get_result, messages)) == values
        assert not mutex._acquire()
        assert not logins.hit(limit, "ann")
        assert client.cache.get(worker_result_key("mail", "7")) == b"{}"
        assert storage.reset() == 1
        client.cache.clear(keep_control_state=False)
        assert list(client.cache.keys("")) == []
