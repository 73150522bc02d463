"""A rolling move of Django's cache from a real Redis to DSS, and back.

The rule: processes in two neighbouring steps behave as if they had one cache and one set of locks.
"""

import random
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from uuid import uuid4

import pytest
import redis
from django.conf import settings
from django.contrib.sessions.backends.cache import SessionStore
from django.core.cache import CacheHandler
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import CommandError

from dss.django import cache as dss_django
from dss.django import mirror
from dss.django.management.commands import dss_mirror
from helpers.processes.backing_stores import redis_server

if not settings.configured:
    settings.configure(SECRET_KEY="first")

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore::django.core.cache.CacheKeyWarning"),
]
DJANGO_REDIS = "django_redis.cache.RedisCache"
STEPS = ["redis", "to dss", "to redis", "dss"]
MIRRORED = "dss.django.mirror.MirroredCache"


@pytest.fixture
def server(tmp_path):
    with redis_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as client:
        client.url = f"redis://127.0.0.1:{port}"
        yield client


@pytest.fixture
def caches(request, cluster, server, monkeypatch):
    """The cache of each step."""
    backend = getattr(request, "param", DJANGO_REDIS)
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    made = CacheHandler({
        "redis": {"BACKEND": backend, "LOCATION": server.url},
        "to dss": {"BACKEND": MIRRORED, "OPTIONS": {"primary": "redis", "mirror": "dss"}},
        "to redis": {"BACKEND": MIRRORED, "OPTIONS": {"primary": "dss", "mirror": "redis"}},
        "dss": {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": uuid4().hex},
    })  # fmt: skip
    monkeypatch.setattr(mirror, "caches", made)
    yield made
    pool = made["redis"].client if backend == DJANGO_REDIS else made["redis"]._cache
    pool.get_client().connection_pool.disconnect()
    while dss_django._clients:
        dss_django._clients.popitem()[1].close()


def synchronize(cache, delete=True):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dss_mirror, "caches", {"default": cache})
        dss_mirror.Command().handle(delete=delete)


def session(cache, key=None):
    store = SessionStore(key)
    store._cache = cache
    return store


def check_random_calls(running, model, rng):
    for _ in range(120):
        cache, key, version = rng.choice(running), f"é:*{rng.randrange(10)}", rng.choice((1, 2))
        slot, value = (key, version), rng.randrange(1_000)
        assert cache.get(key, version=version) == model.get(slot)
        match rng.randrange(4):
            case 0:
                cache.set(key, value, rng.choice((None, 900)), version)
                model[slot] = value
            case 1:
                assert cache.add(key, value, 900, version) == (slot not in model)
                model.setdefault(slot, value)
            case 2:
                assert cache.delete(key, version) == (model.pop(slot, None) is not None)
            case 3 if slot in model:
                model[slot] += 1
                assert cache.incr(key, version=version) == model[slot]


@pytest.mark.parametrize(
    "caches", [DJANGO_REDIS, "django.core.cache.backends.redis.RedisCache"], indirect=True
)
def test_there_and_back__keeps_values_logins_and_logouts(caches):
    model, users, rng = {}, {}, random.Random(1)
    for old, new in pairwise([*STEPS, *reversed(STEPS[:-1])]):
        running = [caches[old], caches[new]]
        check_random_calls(running, model, rng)
        for first, second in (running, reversed(running)):
            for user in ("stays", None):
                login = session(first)
                login["user"] = "stays"
                login.create()
                users[login.session_key] = user
            session(second, login.session_key).flush()
            assert {key: session(first, key).get("user") for key in users} == users
        if old in ("redis", "dss"):
            synchronize(caches[new])


@pytest.mark.parametrize("steps", [*pairwise(STEPS), *pairwise(STEPS[::-1])], ids="+".join)
def test_a_lock__excludes_the_neighbouring_step(caches, steps):
    first, second = (caches[step].lock("job", timeout=60) for step in steps)
    with first:
        assert not second.acquire(blocking=False)
        assert not second.acquire(blocking_timeout=0.05)
        assert (second.locked(), first.owned(), first.extend(5)) == (True, True, True)
    assert second.acquire(blocking=False)
    second.release()
    assert not caches["to dss"].lock("job").locked()


def test_a_lock_that_waits_longer_than_its_timeout__ends_up_in_both_places(caches):
    caches["redis"].lock("job", timeout=3).acquire()
    with caches["to dss"].lock("job", timeout=2) as lock:
        assert lock.owned()


@pytest.mark.parametrize("steps", [*pairwise(STEPS)], ids="+".join)
def test_concurrent_adds_and_increments__are_atomic_across_steps(caches, steps):
    running = [caches[step] for step in steps] * 2
    with ThreadPoolExecutor(4) as pool:
        for key in "abcdefghij":
            assert sum(pool.map(lambda cache, key=key: cache.add(key, 0), running)) == 1
            assert set(pool.map(lambda cache, key=key: cache.incr(key), running)) == {1, 2, 3, 4}


@pytest.mark.parametrize("step", STEPS[1:3])
def test_dss_mirror__keeps_ttls_and_other_redis_keys_and_removes_stale_values(caches, server, step):
    cache, long = caches[step], "long" * 100
    server.lpush("celery", "task")
    server.sadd(":1:visitors", "one")
    cache.primary.set("expiring", None, 5_000)
    cache.primary.set("lasting", ["value"], None)
    cache.mirror.set_many({"stale": 1, f"{long}stale": 1, long: "old"})
    cache.primary.set(long, "new")
    with cache.lock("job"):
        synchronize(cache)
    assert 4_000 < cache.mirror.ttl("expiring") <= 5_000
    assert cache.mirror.ttl("lasting") is None
    assert cache.mirror.get_many(["stale", f"{long}stale", long]) == {long: "new"}
    assert server.exists("celery", ":1:visitors") == 2


@pytest.mark.parametrize("step", STEPS[1:3])
def test_django_rediss_methods__reach_the_mirror(caches, step):
    cache = caches[step]
    assert [cache.set("a", 1, nx=True), cache.set("a", 2, nx=True)] == [True, False]
    assert cache.persist("a")
    assert (cache.mirror.get("a"), cache.mirror.ttl("a"), cache.keys("*")) == (1, None, ["a"])
    assert (cache.delete_pattern("a*"), cache.mirror.get("a")) == (1, None)


def test_dss_mirror__deletes_nothing_during_an_ignored_outage(caches, server):
    caches["to dss"].set("key", "value")
    caches["redis"]._ignore_exceptions = True
    server.shutdown(nosave=True)
    with pytest.raises(CommandError, match="run this again"):
        synchronize(caches["to dss"])
    assert caches["dss"].get("key") == "value"


@pytest.mark.parametrize("other", ["redis", "typo", "to dss", None])
def test_a_mirror_without_one_cache_of_each_kind__is_refused(caches, other):
    caches.settings["to dss"]["OPTIONS"]["mirror"] = other
    with pytest.raises(ImproperlyConfigured, match="primary"):
        caches["to dss"]


@pytest.mark.parametrize("step", STEPS[1:3])
def test_dss_mirror_in_the_wrong_direction__changes_nothing(caches, step):
    cache, values = caches[step], {"session": "only copy", "shared": "new", "long" * 100: 1}
    cache.mirror.set_many(values)
    cache.primary.set_many({"shared": "old", "long" * 100: 1})
    with pytest.raises(CommandError, match=r"would delete 1 of .* --delete"):
        synchronize(cache, delete=False)
    assert cache.mirror.get_many(values) == values
    cache.delete("session")
    with cache.lock("not a value"):
        synchronize(cache, delete=False)
    assert cache.mirror.get("shared") == "old"


def test_dss_mirror__copies_the_rest_and_fails_if_a_session_is_too_large(caches, capsys):
    caches["redis"].set_many({SessionStore("a" * 32).cache_key: "x" * 2**21, "small": 1})
    with pytest.raises(CommandError, match="1 values are too large"):
        synchronize(caches["to dss"])
    assert "1 copied from Redis to DSS, 0 deleted, 1 too large" in capsys.readouterr().out


def test_the_first_step__keeps_the_names_of_rediss_keys_and_sees_its_locks(caches):
    caches["redis"].key_prefix = "shop"
    assert caches["to dss"].make_key("job") == "shop:1:job"
    with caches["redis"].lock("job"):
        assert "job" in caches["to dss"]
