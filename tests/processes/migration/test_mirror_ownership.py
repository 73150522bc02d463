"""`manage.py dss_mirror` among other aliases and applications, in both directions.

The rule: the command changes no value that may be another's, and succeeds only if the mirror then
has the primary's values.
"""

import hashlib
from contextlib import ExitStack
from io import StringIO
from uuid import uuid4

import pytest
import redis
from django.conf import settings
from django.core.cache import CacheHandler
from django.core.management.base import CommandError
from django.test import override_settings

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
BACKENDS = [DJANGO_REDIS, "django.core.cache.backends.redis.RedisCache"]
both_directions = pytest.mark.parametrize("primary", ["redis", "dss"])


def without_version(key, prefix, version):
    return f"{prefix}:{key}"


def version_last(key, prefix, version):
    return f"{prefix}|{key}|{version}"


def hashed(key, prefix, version):
    return f"{prefix}:{version}:{hashlib.sha256(key.encode()).hexdigest()}"


def hashed_if_long(key, prefix, version):
    return (
        f"{prefix}:{version}:{key}" if len(key) < 200 else hashlib.sha256(key.encode()).hexdigest()
    )


def lowered(key, prefix, version):
    return f"{prefix}:{version}:{key.lower()}"


class Lab:
    """Builds the settings of projects that share one Redis and one cluster."""

    def __init__(self, port, monkeypatch):
        self.port, self.backend, self.handlers = port, DJANGO_REDIS, []
        self.server = redis.Redis("127.0.0.1", port)
        self._dss_prefix, self._monkeypatch = uuid4().hex, monkeypatch

    def on_redis(self, prefix="shop", **more):
        location = f"redis://127.0.0.1:{self.port}/0"
        return {"BACKEND": self.backend, "LOCATION": location, "KEY_PREFIX": prefix, **more}

    def on_dss(self, **more):
        return {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": self._dss_prefix, **more}

    def caches(self, **aliases):
        self.handlers.append(CacheHandler(aliases))
        return self.handlers[-1]

    def project(self, primary, **aliases):
        """Return the caches of the project in which the command runs."""
        options = {"primary": primary, "mirror": "dss" if primary == "redis" else "redis"}
        default = {"BACKEND": "dss.django.mirror.MirroredCache", "OPTIONS": options}
        defaults = {"default": default, "redis": self.on_redis(), "dss": self.on_dss()}
        caches = self.caches(**defaults | aliases)
        self._monkeypatch.setattr(mirror, "caches", caches)
        self._monkeypatch.setattr(dss_mirror, "caches", caches)
        return caches

    def synchronize(self, delete=True):
        """Return the command's error, or "" if it succeeds."""
        output = StringIO()
        try:
            dss_mirror.Command(stdout=output).handle(delete=delete)
        except CommandError as error:
            return str(error)
        finally:
            self.output = output.getvalue()
        return ""

    def close(self):
        self.server.close()
        for cache in (cache for each in self.handlers for cache in each.all(initialized_only=True)):
            if type(cache).__name__ == "RedisCache":
                pool = cache.client if hasattr(cache, "client") else cache._cache
                for is_write in (True, False):
                    pool.get_client(write=is_write).connection_pool.disconnect()
        while dss_django._clients:
            dss_django._clients.popitem()[1].close()


@pytest.fixture
def lab(cluster, tmp_path, monkeypatch):
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    with redis_server(tmp_path, "--save", "") as port, ExitStack() as stack:
        made = Lab(port, monkeypatch)
        stack.callback(made.close)
        yield made


SEPARABLE = {
    "a longer prefix": ({}, {"prefix": "shop:sessions"}, False),
    "a longer prefix with a number": ({}, {"prefix": "shop:1"}, True),
    "a shorter prefix": ({"prefix": "shop:web"}, {"KEY_FUNCTION": without_version}, True),
    "no prefix": ({"prefix": ""}, {"prefix": ":sessions"}, False),
    "glob characters": ({"prefix": "s[h]*p?\\"}, {"prefix": "shop1"}, False),
    "another VERSION": ({}, {"VERSION": 7}, True),
    "a VERSION of text": ({"VERSION": "beta"}, {"VERSION": "gamma"}, False),
    "no version": ({"KEY_FUNCTION": without_version}, {"prefix": "shop:sessions"}, True),
    "the version last": (
        {"KEY_FUNCTION": version_last}, {"prefix": "shop|a", "KEY_FUNCTION": version_last}, True
    ),
    "hashed keys": ({}, {"prefix": "shop:1", "KEY_FUNCTION": hashed}, True),
}  # fmt: skip
"""The settings of the mirrored cache and of its neighbour, and whether that must be an alias."""


@pytest.mark.smoke(first_only=True)
@both_directions
@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("case", SEPARABLE)
def test_a_neighbour_in_redis__is_neither_changed_nor_copied(lab, primary, backend, case):
    own, theirs, is_alias = SEPARABLE[case]
    lab.backend = backend
    # Another host name must not hide that the database is the same.
    other = lab.on_redis(**theirs, LOCATION=f"redis://localhost:{lab.port}/0")
    in_dss = lab.on_dss(**{name: value for name, value in own.items() if name != "prefix"})
    aliases = {"other": other} if is_alias else {}
    cache = lab.project(primary, redis=lab.on_redis(**own), dss=in_dss, **aliases)["default"]
    neighbour, values = lab.caches(default=other)["default"], {"ann": {"user": 7}, "visits": 3}
    neighbour.set_many(values, None)
    cache.primary.set_many({"new": [1], "changed": 2}, None)
    cache.mirror.set_many({"stale": [1], "changed": 1}, None)
    assert "would delete 1 of" in lab.synchronize(delete=False)
    assert lab.synchronize() == ""
    assert "2 copied" in lab.output
    assert cache.mirror.get_many(["new", "changed", "stale"]) == {"new": [1], "changed": 2}
    assert neighbour.get_many(values) == values


@pytest.mark.parametrize("key_function", [None, hashed])
def test_an_alias_with_the_same_keys__stops_the_way_back(lab, key_function):
    caches = lab.project("dss", other=lab.on_redis(KEY_FUNCTION=key_function))
    caches["other"].set_many({"ann": "logged in", "same": 1})
    caches["dss"].set_many({"ann": "outdated", "bob": "logged out"})
    before = {key: lab.server.dump(key) for key in lab.server.scan_iter()}
    assert "a KEY_PREFIX of its own" in lab.synchronize()
    assert {key: lab.server.dump(key) for key in lab.server.scan_iter()} == before


def test_an_alias_in_another_database__is_no_obstacle(lab):
    caches = lab.project("dss", other=lab.on_redis(LOCATION=f"redis://127.0.0.1:{lab.port}/1"))
    caches["redis"].set("stale", 1)
    assert (lab.synchronize(), caches["redis"].get("stale")) == ("", None)


def test_a_version_in_redis__is_deleted_only_if_the_primary_uses_it(lab):
    caches = lab.project("dss")
    for version in (0, 2, 3):
        caches["redis"].set("stale", 1, version=version)
    for version in (0, 2):
        caches["dss"].set("new", 1, version=version)
    assert "1 values are not changed" in lab.synchronize()
    found = [caches["redis"].get_many(["stale", "new"], version) for version in (0, 2, 3)]
    assert found == [{"new": 1}, {"new": 1}, {"stale": 1}]


def test_another_application_with_the_same_dss_prefix__keeps_its_values(lab):
    caches = lab.project("redis")
    values = {"ann": "logged in", "visits": 3, "long" * 100: [1]}
    with override_settings(SECRET_KEY="another application"):
        caches["dss"].set_many(values)
    caches["redis"].set("new", [1])
    caches["dss"].set("stale", [1])
    assert "1 values are not changed" in lab.synchronize()
    assert caches["dss"].get_many(["new", "stale"]) == {"new": [1]}
    with override_settings(SECRET_KEY="another application"):
        assert caches["dss"].get_many(values) == values


@pytest.mark.parametrize(("version", "is_error"), [(1, True), (2, False)])
def test_another_alias_with_the_same_dss_prefix__keeps_its_values(lab, version, is_error):
    caches = lab.project("redis", other=lab.on_dss(VERSION=version))
    values = {"ann": "logged in", "long" * 100: [1]}
    caches["other"].set_many(values)
    caches["redis"].set("new", [1])
    assert bool(lab.synchronize()) == is_error
    assert (caches["other"].get_many(values), caches["dss"].get("new")) == (values, [1])


def test_a_wrong_secret_key__deletes_nothing(lab):
    cache = lab.project("dss")["default"]
    cache.set("ann", "logged in")
    with override_settings(SECRET_KEY="wrong"):
        assert "SECRET_KEY" in lab.synchronize()
    assert cache.mirror.get("ann") == "logged in"


def test_a_long_key_that_only_dss_has__is_reported_on_the_way_back(lab):
    lab.project("dss")["dss"].set_many({"long" * 100: [1], "short": [1]})
    assert "1 values are stored under keys that were shortened" in lab.synchronize()
    assert "1 copied" in lab.output


def test_a_long_key_that_only_the_mirror_has__needs_the_option_delete(lab):
    caches = lab.project("redis")
    caches["dss"].set("long" * 100, "only copy")
    assert "would delete 1 of" in lab.synchronize(delete=False)
    assert caches["dss"].get("long" * 100) == "only copy"


def test_other_data_under_the_key_of_a_value__is_kept_and_reported(lab):
    lab.project("dss")["dss"].set("visitors", [1])
    lab.server.sadd("shop:1:visitors", "ann")
    lab.server.set(b"shop:1:\xff", 1)
    assert "1 values are unreadable" in lab.synchronize()
    assert lab.server.exists("shop:1:visitors", b"shop:1:\xff") == 2


@both_directions
@pytest.mark.parametrize(
    ("in_redis", "in_dss", "advice"),
    [
        (hashed, hashed, "cannot be listed"),
        (hashed_if_long, hashed_if_long, "cannot be listed"),
        (lowered, None, "the same one"),
        (lowered, lowered, None),
    ],
)
def test_a_key_function_that_loses_keys__fails_the_command(lab, primary, in_redis, in_dss, advice):
    aliases = {"redis": lab.on_redis(KEY_FUNCTION=in_redis), "dss": lab.on_dss(KEY_FUNCTION=in_dss)}
    cache = lab.project(primary, **aliases)["default"]
    cache.primary.set("Ann", [1])
    error = lab.synchronize()
    assert advice in error if advice else (error, cache.mirror.get("Ann")) == ("", [1])


def test_a_mirror_that_evicts_the_copies__fails_the_command(lab):
    lab.project("dss")["dss"].set_many({f"key{number}": "x" * 100_000 for number in range(40)})
    lab.server.config_set("maxmemory-policy", "allkeys-random")
    lab.server.config_set("maxmemory", lab.server.info("memory")["used_memory"] + 2_000_000)
    assert "no longer in the mirror" in lab.synchronize()


@pytest.mark.parametrize("backend", BACKENDS)
def test_a_lagging_replica__is_not_read(lab, backend):
    lab.backend = backend
    location = [f"redis://127.0.0.1:{lab.port}/{database}" for database in (0, 1)]
    caches = lab.project("redis", redis=lab.on_redis(LOCATION=location))
    caches["default"].set("ann", "logged in")
    assert (lab.synchronize(), caches["dss"].get("ann")) == ("", "logged in")
