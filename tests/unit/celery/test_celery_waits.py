"""What Celery waits for during an outage, and how the wait counts against a time limit."""

import asyncio
from types import SimpleNamespace

import pytest

from dss.celery import outages, revocations, time_limits
from dss.client import Overloaded, Unavailable
from dss.client.errors import error_of


@pytest.mark.parametrize(("request_s", "extension_s"), [(0.125, None), (60, 61)])
def test_time_limit__is_extended_only_by_a_stalled_request(monkeypatch, request_s, extension_s):
    now_s = 100.0
    monkeypatch.setattr(time_limits, "time", SimpleNamespace(monotonic=lambda: now_s))
    clock = time_limits.WaitClock()
    with clock, clock:
        now_s += request_s
    assert next(clock.extensions(now_s), None) == extension_s


def test_full_queue__fails_a_task_instead_of_deadlocking_the_pool():
    def send():
        raise error_of(429, {"code": "queue_full"})

    with outages.bound(outages.waiter, outages.Waiter(lambda: True)), pytest.raises(Overloaded):
        outages.wait_out(send)


class FlakyCache(dict):
    failures = 0

    async def entry(self, key):
        return SimpleNamespace(value=self[key], version="1") if key in self else None

    async def set(self, key, value, **_):
        self[key] = value
        return True

    add = set

    async def set_many(self, values, **_):
        self.update(values)

    async def get_many(self, keys):
        if self.failures:
            self.failures -= 1
            raise Unavailable("the cache is down")
        return {key: self[key] for key in keys if key in self}


@pytest.mark.parametrize("flaw", [None, "older client", "too many", "too old"])
def test_revocation_lookup__waits_only_if_the_summary_may_be_incomplete(monkeypatch, flaw):
    monkeypatch.setattr(revocations, "OUTAGE_S", 0)
    monkeypatch.setattr(revocations, "SUMMARY_MAX", 1 if flaw == "too many" else 2)
    monkeypatch.setattr(revocations, "SUMMARY_AGE_S", 0 if flaw == "too old" else 3_600)
    cache = FlakyCache({"revoked": True} if flaw == "older client" else {})

    async def look_up():
        stored = revocations.Revocations(cache, "", 3_600)
        await stored.add(["a"])
        await stored.add(["b"])
        await stored.among(["c"])
        cache.failures = 3
        return await stored.among(["a", "b", "c"])

    assert asyncio.run(look_up()).keys() == {"a", "b"}
    assert cache.failures == (0 if flaw else 2)


@pytest.mark.parametrize("starts_in_outage", [False, True])
def test_worker_without_a_copy_of_the_revocations__waits_for_the_cache(
    monkeypatch, starts_in_outage
):
    monkeypatch.setattr(revocations, "OUTAGE_S", 0)
    cache = FlakyCache({})

    async def look_up():
        await revocations.Revocations(cache, "", 3_600).add(["a"])
        worker = revocations.Revocations(cache, "", 3_600)
        cache.failures = int(starts_in_outage)
        await worker.read_summary()
        cache.failures = 3
        return await worker.among(["a", "b"])

    assert asyncio.run(look_up()).keys() == {"a"}
    assert cache.failures == (0 if starts_in_outage else 2)
