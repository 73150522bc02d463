"""The same calls give the same results on `DssCache` and on django-redis with a real Redis."""

import inspect
import random
import time
from datetime import UTC, datetime, timedelta
from importlib import import_module
from uuid import uuid4

import pytest
import redis
from asgiref.sync import async_to_sync
from django.core.cache import CacheHandler
from django.core.cache.backends.redis import RedisSerializer
from django.test import override_settings
from django_redis.cache import RedisCache
from django_redis.client import DefaultClient
from django_redis.pool import ConnectionFactory

from dss.client.cache import requests
from dss.django import DssCache, mirror
from helpers.in_process.django_caches import close_clients
from helpers.processes.backing_stores import redis_server
from helpers.processes.dss_serve import Serve
from helpers.processes.free_ports import free_port

pytestmark = pytest.mark.slow
DEFAULT_CLIENT = {"CLIENT_CLASS": "django_redis.client.DefaultClient"}
JSON = {"SERIALIZER": "django_redis.serializers.json.JSONSerializer"}
ZLIB = {"COMPRESSOR": "django_redis.compressors.zlib.ZlibCompressor"}
LZMA = {"COMPRESSOR": "django_redis.compressors.lzma.LzmaCompressor"}
VALUES = 0, 7, -3, 2**70, 0.5, True, "", "12", "é" * 300, (1, 2), {1: [None]}, "large" * 220_000
HOUR_S = 3_600


@pytest.fixture(scope="module")
def locations(tmp_path_factory):
    folder = tmp_path_factory.mktemp("servers")
    server = Serve(folder)
    try:
        server.start()
        with redis_server(folder, "--save", "") as port:
            yield server.url, f"redis://127.0.0.1:{port}"
    finally:
        server.kill()


@pytest.fixture(autouse=True)
def disconnect():
    yield
    close_clients()
    while ConnectionFactory._pools:
        ConnectionFactory._pools.popitem()[1].disconnect()


@pytest.fixture
def unreachable(monkeypatch):
    monkeypatch.setattr(requests, "RETRY_S", 0.1)
    return [f"{scheme}://127.0.0.1:{free_port()}" for scheme in ("http", "redis")]


def both(locations, options):
    params = {"KEY_PREFIX": uuid4().hex, "TIMEOUT": HOUR_S, "OPTIONS": DEFAULT_CLIENT | options}
    return DssCache(locations[0], params), RedisCache(locations[1], params)


def every_call(rng):
    """Return one call of each method with random arguments, as (name, args, kwargs)."""
    key, other = rng.sample(["a", "b:1", "b:2", "c d"], 2)
    value, seconds = rng.choice(VALUES), rng.choice([2 * HOUR_S, 3 * HOUR_S, 0, -HOUR_S])
    timeout, pattern = rng.choice([seconds, None]), rng.choice(["*", "b:*", "[ac]*", "?"])
    when_s = int(time.time()) + seconds
    when = datetime.fromtimestamp(when_s, UTC)
    calls = [
        ("set", key, value), ("set", key, value, timeout), ("add", key, value, timeout),
        ("get", key, "default"), ("get_or_set", key, lambda: value), ("has_key", key),
        ("get_many", [key, other]), ("set_many", {key: value, other: 1}, timeout),
        ("delete", key), ("delete_many", [key, other]), ("touch", key, seconds), ("ttl", key),
        ("incr", key, 2), ("decr", key), ("incr_version", key), ("decr_version", key),
        ("pttl", key), ("persist", key), ("expire", key, timedelta(seconds=seconds)),
        ("pexpire", key, 1_000 * seconds), ("expire_at", key, rng.choice([when, when_s])),
        ("pexpire_at", key, rng.choice([when, 1_000 * when_s])), ("keys", pattern),
        ("iter_keys", pattern), ("delete_pattern", pattern),
        ("get_or_set", key, value, timeout),
    ]  # fmt: skip
    version = {"version": rng.choice([None, None, None, 2])}
    blocking = [(name, args, version) for name, *args in calls] + [("clear", (), {})]
    return [
        *blocking,
        *((f"a{name}", *rest) for name, *rest in blocking if hasattr(RedisCache, f"a{name}")),
        ("set", (key, value, timeout), {"nx": True}),
        ("set", (key, value, timeout), {"xx": True}),
        ("incr", (key,), {"ignore_key_check": True}),
    ]


def outcome(target, name, args=(), kwargs=None):
    """Call a method, and return its result or the class that catches its error."""
    method = getattr(target, name)
    try:
        result = (async_to_sync(method) if inspect.iscoroutinefunction(method) else method)(
            *args, **kwargs or {}
        )
        if name.endswith("keys") and result is not None:
            return sorted(result)
    except redis.ConnectionError:
        return redis.ConnectionError
    except (TypeError, ValueError) as error:
        return type(error)
    if name.endswith("ttl") and result:
        return round(result / HOUR_S / (1_000 if name == "pttl" else 1))
    # django-redis returns None where Django specifies [] and False.
    return bool(result) if name.endswith(("set_many", "has_key")) else result


@pytest.mark.parametrize("options", [{}, JSON, ZLIB, JSON | LZMA, {"IGNORE_EXCEPTIONS": True}])
def test_random_calls__have_the_same_results(locations, options):
    compare_random_calls(*both(locations, options), random.Random(str(options)))


@pytest.mark.parametrize(("primary", "other"), [("redis", "dss"), ("dss", "redis")])
def test_random_calls__have_the_same_results_on_a_mirror(locations, monkeypatch, primary, other):
    caches = CacheHandler({"redis": {}, "dss": {}})
    caches["dss"], caches["redis"] = both(locations, {})
    monkeypatch.setattr(mirror, "caches", caches)
    ours = mirror.MirroredCache("", {"OPTIONS": {"primary": primary, "mirror": other}})
    compare_random_calls(ours, both(locations, {})[1], random.Random(primary))


@pytest.mark.parametrize("timeout", [0, -1])
def test_get_or_set_that_stores_nothing__returns_the_default_unserialized(locations, timeout):
    for cache in both(locations, JSON):
        assert (cache.get_or_set("k", (1, 2), timeout), cache.get("k")) == ((1, 2), None)


def test_a_real_client_argument__is_refused_and_logged(unreachable, caplog):
    with pytest.raises(TypeError, match="pipeline"):
        both(unreachable, {})[0].set("k", 1, client=object())
    assert __file__ in caplog.text


def with_defaults(rng, name, args, kwargs):
    """Sometimes pass every parameter, by name or by position, as a subclass's override does."""
    if name == "clear" or not hasattr(DefaultClient, name):
        return name, args, kwargs
    bound = inspect.signature(getattr(DefaultClient, name)).bind(None, *args, **kwargs)
    bound.apply_defaults()
    named = dict(list(bound.arguments.items())[1:])
    # RedisCache.delete_pattern adds the keyword `itersize`.
    positional = bound.args[1 : -1 if name == "delete_pattern" else None]
    return name, *rng.choice([(args, kwargs), (positional, {}), ((), named)])


def compare_random_calls(ours, theirs, rng):
    for step in range(800):
        name, *arguments = with_defaults(rng, *rng.choice(every_call(rng)))
        is_same = outcome(ours, name, *arguments) == outcome(theirs, name, *arguments)
        assert is_same, f"step {step}: {name}{arguments!r:.200}"


@pytest.mark.parametrize("globally", [False, True])
@pytest.mark.parametrize("options", [{}, {"IGNORE_EXCEPTIONS": True}, {"IGNORE_EXCEPTIONS": False}])
def test_outage__every_method_has_the_same_result(unreachable, options, globally):
    with override_settings(DJANGO_REDIS_IGNORE_EXCEPTIONS=globally):
        caches = both(unreachable, options)
    calls = every_call(random.Random(1))
    calls += [(name, ("k", VALUES[-1]), {}) for name in ("set", "add", "get_or_set")]
    ours, theirs = ([(call[0], outcome(cache, *call)) for call in calls] for cache in caches)
    # DSS reports a missing key, where django-redis returns None.
    counters = [(name, None) for name in ("aincr", "adecr", "aincr_version", "adecr_version")]
    assert ours == [(each[0], ValueError) if each in counters else each for each in theirs]


def test_outage__is_never_ignored_by_a_lock(unreachable):
    for cache in both(unreachable, {"IGNORE_EXCEPTIONS": True}):
        assert outcome(cache.lock("a", blocking=False), "acquire") is redis.ConnectionError


def test_ignored_outage__goes_to_the_configured_logger(unreachable, caplog):
    with override_settings(DJANGO_REDIS_LOG_IGNORED_EXCEPTIONS=True, DJANGO_REDIS_LOGGER="shop"):
        for cache in both(unreachable, {"IGNORE_EXCEPTIONS": True}):
            cache.get("a")
    ours, theirs = (each for each in caplog.record_tuples if each[0] == "shop")
    assert ours == theirs


def test_outage_inside_a_default__is_not_ignored(locations, unreachable):
    caches = zip(both(locations, {"IGNORE_EXCEPTIONS": True}), both(unreachable, {}), strict=True)
    for cache, broken in caches:
        assert outcome(cache, "get_or_set", ("k", broken.clear)) is redis.ConnectionError


def session_outcomes(cache, location, ignore, engine="django.contrib.sessions.backends.cache"):
    settings = {"BACKEND": cache, "LOCATION": location, "OPTIONS": {"IGNORE_EXCEPTIONS": ignore}}
    with override_settings(CACHES={"default": settings}):
        store = import_module(engine).SessionStore
        return [outcome(store("a" * 32), name) for name in ("load", "flush")]


@pytest.mark.parametrize("ignore", [False, True])
def test_outage__djangos_sessions_load_alike_and_every_engine_fails_the_logout(unreachable, ignore):
    ours = "dss.django.DssCache", unreachable[0], ignore
    theirs = "django_redis.cache.RedisCache", unreachable[1], ignore
    assert session_outcomes(*ours) == [session_outcomes(*theirs)[0], redis.ConnectionError]
    assert session_outcomes(*ours, "dss.django") == [redis.ConnectionError] * 2


def test_full_store__is_ignored_like_an_outage(tmp_path):
    server = Serve(tmp_path)
    with redis_server(tmp_path) as port, redis.Redis("127.0.0.1", port) as admin:
        url = f"redis://127.0.0.1:{port}"
        try:
            server.start(MEMORY_URL=f"{url}/1")
            caches = both([server.url, url], {"IGNORE_EXCEPTIONS": True})
            assert all(cache.set("a", "old") for cache in caches)
            admin.config_set("maxmemory", 1)
            for cache in caches:
                for value in ("small", VALUES[-1]):
                    assert not cache.set("b", value)
                    assert not cache.add("b", value)
                    assert cache.get_or_set("b", value) == value
                assert cache.get("a") == "old"
        finally:
            server.kill()


def test_value_in_another_format__is_a_miss(locations):
    formats = {}, JSON, ZLIB, LZMA, {"serializer": RedisSerializer}
    caches = [DssCache(locations[0], {"OPTIONS": options}) for options in formats]
    for writer in caches:
        assert writer.set("k", 2**70) is None
        assert [cache for cache in caches if cache.get("k") == 2**70] == [writer]
