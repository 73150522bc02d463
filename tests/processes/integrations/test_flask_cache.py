"""The backend for Flask-Caching, on a real cluster."""

import gc
import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from uuid import uuid4

import pytest
import redis
from flask import Flask, request
from flask_caching import Cache
from flask_limiter import Limiter

import dss.limits  # noqa: F401 (registers dss://)
from dss.base.errors import DssError, Invalid
from dss.client.sync import shared
from dss.flask import DssCache
from helpers.processes.dss_up import environment
from helpers.processes.free_ports import free_port
from helpers.waiting import wait_until

CACHELIB = "0.17.2"
SUITE = """
import functools, uuid
from clear import ClearTests
from common import CommonTests
from delete_many_with_prefix import DeleteManyWithPrefixTests
from has import HasTests
from serializer import SerializerTests
from dss.flask import DssCache

class TestDss(CommonTests, ClearTests, HasTests, DeleteManyWithPrefixTests, SerializerTests):
    def setup_method(self):
        self.cache_factory = functools.partial(DssCache, "suite", key_prefix=uuid.uuid4().hex)
"""


@pytest.fixture
def new_cache(cluster, monkeypatch):
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    made, defaults = [], {"SECRET_KEY": "first", "CACHE_KEY_PREFIX": uuid4().hex}

    def create(**config):
        app = Flask("shop")
        app.config.update(defaults, CACHE_TYPE="dss.flask.DssCache", **config)
        made.append(Cache(app))
        return made[-1]

    yield create
    for client in list(shared._clients.values()):
        client.close()


@pytest.mark.slow
def test_cachelibs_own_tests__pass(cluster, pytestconfig):
    folder = pytestconfig.cache.mkdir("cachelib")
    tree = folder / f"cachelib-{CACHELIB}"
    if not tree.exists():
        download = "download", "--no-deps", "--no-binary", "cachelib", f"cachelib=={CACHELIB}"
        subprocess.run([sys.executable, "-m", "pip", *download], cwd=folder, check=True)
        subprocess.run(["tar", "-xf", f"{tree.name}.tar.gz"], cwd=folder, check=True)
    (tree / "tests/test_dss.py").write_text(SUITE)
    (tree / "tests/xprocess.py").write_text("ProcessStarter = None")  # It starts other servers.
    env = {"DSS_ENDPOINTS": cluster.endpoints(), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    output = subprocess.run(
        [sys.executable, "-m", "pytest", "--noconftest", "tests/test_dss.py"],
        cwd=tree, env=environment() | env, capture_output=True, text=True, timeout=120,
    ).stdout  # fmt: skip
    assert "= 21 passed" in output, output


@pytest.mark.parametrize("path", ["/", "/a//b/../é%00", "/" + "long" * 200], ids=len)
def test_a_cached_view__runs_once_until_the_cache_is_cleared(new_cache, path):
    cache, calls = new_cache(), []
    view = cache.cached()(lambda: calls.append(request.path) or str(len(calls)))
    with cache.app.test_request_context(path):
        assert [view(), view(), cache.clear(), view()] == ["1", "1", True, "2"]


def test_two_caches_with_the_default_prefix__are_refused_until_it_is_explicit(new_cache):
    app, key = Flask("shop"), uuid4().hex
    app.config.update(SECRET_KEY="first", CACHE_TYPE="dss.flask.DssCache")
    pages = Cache(app)
    pages.init_app(app)
    Cache(app, config={"CACHE_KEY_PREFIX": "other"})
    assert pages.set(key, 1)
    for cache in (Cache(app), pages):
        for call in (cache.clear, partial(cache.get, key)):
            with pytest.raises(Invalid, match="default CACHE_KEY_PREFIX"):
                call()
    app.config["CACHE_KEY_PREFIX"] = "flask_cache_"
    assert [Cache(app).get(key), Cache(app).get(key)] == [1, 1]


def test_two_cachelib_caches_without_a_prefix__clear_spares_the_sessions(new_cache):
    pages, sessions = DssCache("first"), DssCache("first")
    sessions.set("session:1", {"user": 7})
    with pytest.raises(Invalid, match="nothing was cleared"):
        pages.clear()
    assert DssCache("first", key_prefix="pages").clear()
    assert sessions.get("session:1") == {"user": 7}
    del sessions
    gc.collect()
    assert pages.clear()


def test_memoize__is_invalidated_for_one_argument_or_for_all(new_cache):
    cache, calls = new_cache(), []

    @cache.memoize()
    def price(item):
        calls.append(item)
        return len(calls)

    assert [price("tea"), price("jam"), price("tea")] == [1, 2, 1]
    cache.delete_memoized(price, "tea")
    assert [price("tea"), price("jam")] == [3, 2]
    cache.delete_memoized(price)
    assert price("jam") == 4


def test_clear__spares_a_longer_prefix(new_cache):
    short, long = new_cache(CACHE_KEY_PREFIX="a"), new_cache(CACHE_KEY_PREFIX=lambda: "a:b")
    long.set("key", "kept")
    short.clear()
    assert long.get("key") == "kept"


def test_a_value_of_another_secret__is_missing_unless_that_is_a_fallback(new_cache):
    new_cache().set("key", "old")
    assert new_cache(SECRET_KEY="second", SECRET_KEY_FALLBACKS=["first"]).get("key") == "old"
    other = new_cache(SECRET_KEY="second")
    assert (other.get("key"), other.has("key"), other.add("key", "new")) == (None, False, True)


def test_inc__is_atomic_and_keeps_the_expiry(new_cache):
    backend = new_cache().cache
    backend.set("hits", 0, 1_000)
    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(backend.inc, ["hits"] * 20)) == list(range(1, 21))
    assert 300 < backend._values.entry(backend._key("hits")).ttl <= 1_000


def test_a_large_value__is_cached(new_cache):
    value = os.urandom(1_500_000)
    assert new_cache().set("report", value)
    assert new_cache().get_many("report", "none") == [value, None]


def test_an_outage__reaches_redis_handlers_and_spares_memoized_functions(new_cache):
    options = {"endpoints": f"http://127.0.0.1:{free_port()}", "cache_wait": 0.05}
    cache = new_cache(CACHE_OPTIONS=options)
    with pytest.raises(redis.ConnectionError) as caught:
        cache.get("key")
    assert isinstance(caught.value, DssError)
    assert cache.memoize()(lambda: "computed")() == "computed"


def test_raw_redis_access__is_logged_once(new_cache, caplog):
    assert not any(hasattr(new_cache().cache, "_write_client") for _ in range(2))
    assert caplog.text.count("needs the cache's Redis client") == 1


@pytest.mark.parametrize(
    ("name", "value"),
    [("SECRET_KEY", None), ("CACHE_OPTIONS", {"ssl": True}), ("CACHE_KEY_PREFIX", "x" * 200)],
)
def test_an_invalid_setting__is_named_at_startup(new_cache, name, value):
    with pytest.raises(Invalid, match=name):
        new_cache(**{name: value})


def test_an_application_factory__starts_no_further_threads(new_cache):
    def create_app():
        return Limiter(str, app=new_cache().app, storage_uri="dss:///shop")

    limiters, before = [create_app()], set(threading.enumerate())
    limiters += [create_app() for _ in range(5)]
    assert all(one.storage.check() for one in limiters)
    # The client opens an additional connection in a thread that then ends.
    wait_until("only the earlier threads remain", lambda: set(threading.enumerate()) <= before, 30)


def test_caches_with_different_tokens__share_no_client(new_cache, monkeypatch):
    caches = [new_cache(), *(new_cache(CACHE_OPTIONS={"token": one * 32}) for one in "aab")]
    monkeypatch.setenv("DSS_TOKEN", "c" * 32)
    assert len({one.cache._client for one in (*caches, new_cache())}) == 4


def test_unlink__counts_the_keys_that_existed(new_cache):
    cache = new_cache()
    cache.set("a", "value")
    assert [cache.unlink("missing", "a"), cache.unlink("a")] == [1, 0]


def test_an_error_that_quotes_a_sessions_key__masks_its_id(new_cache):
    key = new_cache().cache._key("session:aB3_-aB3_-")
    assert str(Invalid(f"cache key {key!r}")).endswith(":session:***'")
