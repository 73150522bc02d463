"""Options, exception handlers and raw Redis calls that remain in an application after its move."""

import pickle
import sys
from inspect import getmembers
from traceback import TracebackException

import pytest
import redis
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings

from dss.base.errors import Indeterminate, Unavailable
from dss.django import DssCache
from dss.django.checks import check_caches
from dss.django.options import review
from dss.django.raw_redis import CACHE_ATTRIBUTES
from helpers.in_process.django_caches import close_clients
from helpers.processes.free_ports import free_port


@pytest.fixture(autouse=True)
def unreachable_cluster(monkeypatch):
    monkeypatch.setenv("DSS_ENDPOINTS", f"http://127.0.0.1:{free_port()}")
    monkeypatch.delenv("DSS_TOKEN", raising=False)
    yield
    close_clients()


def backend(**options):
    return DssCache("", {"OPTIONS": options})


def project(options, **more):
    cache = {"BACKEND": "dss.django.DssCache", "OPTIONS": options}
    return override_settings(CACHES={"default": cache}, **more)


def test_applications_own_options__each_get_a_warning(monkeypatch):
    monkeypatch.setitem(sys.modules, "django_redis", None)
    options = {
        "CLIENT_CLASS": "shop.Client", "HEALTH_PROBE": "shop.probe", "PASSWORD": "", "db": 1,
        "USERNAME": "default", "SOCKET_TIMEOUT": 1, "LOG_IGNORED_EXCEPTIONS": True,
        "CONNECTION_POOL_KWARGS": {"max_connections": 9, "ssl": False}, "pool_class": "a.Pool",
        "COMPRESSOR": "django_redis.compressors.zlib.ZlibCompressor", "SENTINELS": [("a", 1)],
    }  # fmt: skip
    backend(**options)
    with project(options):
        assert [each.id for each in check_caches()] == ["dss.W002"] * len(options)
    assert review({"CLIENT_CLASS": "", "IGNORE_EXCEPTIONS": True}) == []


@pytest.mark.parametrize(
    ("name", "meant"),
    [
        ("tokne", "token"), ("TOKEN", "token"), ("wiat", "wait"), ("cafile", "ca_file"),
        ("on_erorr", "on_error"), ("cache_wait", "wait"), ("endpoints", "LOCATION"),
        ("IGNORE_EXCEPTION", "IGNORE_EXCEPTIONS"), ("dss_hold", "dss_lock_until_commit"),
    ],
)  # fmt: skip
def test_misspelled_option__is_refused_with_the_right_name(name, meant):
    with pytest.raises(ImproperlyConfigured, match=f"no option '{name}'.*{meant}"):
        backend(**{name: 1})
    with project({name: 1}):
        assert [each.id for each in check_caches()] == ["dss.W004"]


@pytest.mark.parametrize(
    "options",
    [
        {"PASSWORD": "marked"},
        {"SENTINEL_KWARGS": {"password": "marked"}},
        {"ssl_ca_certs": "ca.pem"},
        {"CONNECTION_POOL_KWARGS": {"ssl_cert_reqs": "required"}},
        {"CONNECTION_POOL_KWARGS": {"connection_class": redis.SSLConnection}},
    ],
)
def test_security_option__is_refused_unless_dss_has_the_same_protection(options):
    with pytest.raises(ImproperlyConfigured, match=r"no token|not encrypted") as raised:
        DssCache("", {"OPTIONS": options})
    report = TracebackException(raised.type, raised.value, raised.tb.tb_next, capture_locals=True)
    assert "marked" not in "".join(report.format())
    [finding] = review(options | {"token": "a"}, "https://127.0.0.1:1")
    assert not finding.is_error


@pytest.mark.parametrize("name", ["SERIALIZER", "serializer", "COMPRESSOR"])
def test_missing_serializer__is_refused_because_it_might_encrypt(name):
    with pytest.raises(ImproperlyConfigured, match=f"{name} cannot be imported"):
        backend(**{name: "absent.Encrypter"})


@pytest.mark.parametrize("engine", ["cache", "cached_db"])
def test_outage_that_is_ignored__still_fails_the_deletion_of_a_session(engine):
    cache = backend(IGNORE_EXCEPTIONS=True, wait=0.01)
    assert cache.delete("page") is None
    # The timeout may fall into an attempt to connect, which leaves the outcome unknown.
    with pytest.raises((Unavailable, Indeterminate)):
        cache.delete(f"django.contrib.sessions.{engine}{'a' * 32}")


def test_global_ignore_exceptions__does_not_change_a_cache_without_redis_options():
    with override_settings(DJANGO_REDIS_IGNORE_EXCEPTIONS=True), pytest.raises(Unavailable):
        backend(wait=0.01).get("k")


def test_outage__is_an_error_of_both_libraries_and_is_pickled_as_that_of_dss():
    with pytest.raises(Unavailable) as raised:
        backend(wait=0.01).get("k")
    error = raised.value
    assert isinstance(error, redis.ConnectionError)
    assert isinstance(error, redis.TimeoutError)
    assert repr(error) == repr(Unavailable(error.message))
    kind, copy = pickle.loads(pickle.dumps((type(error), error)))
    assert (kind, type(copy), copy.body()) == (Unavailable, Unavailable, error.body())


def test_raw_access__is_logged_once_per_line_although_the_error_is_swallowed(caplog):
    for _ in range(3):
        for name in ("client", "_cache", "_client", "sadd", "unrelated"):
            assert not hasattr(backend(), name)
        assert not hasattr(backend().lock("a"), "redis")
    assert [text.partition(":")[0] for text in caplog.messages] == [__file__] * 5


def test_redis_attributes__are_not_listed_and_an_application_may_define_them(caplog):
    class Mixin:
        client = property(lambda self: "mixin")

    class Subclass(DssCache, Mixin):
        sadd = "subclass"

    cache = Subclass("", {})
    cache._cache = "instance"
    assert {name: value for name, value in getmembers(cache) if name in CACHE_ATTRIBUTES} == {
        "client": "mixin", "sadd": "subclass", "_cache": "instance",
    }  # fmt: skip
    assert "client" not in dir(DssCache)  # A mock of the class would otherwise accept it.
    assert "accesses Redis" not in caplog.text


def test_get_redis_connection__is_logged_with_its_caller(caplog):
    django_redis = pytest.importorskip("django_redis")
    with project({}), pytest.raises(NotImplementedError):
        django_redis.get_redis_connection()
    [message] = caplog.messages
    assert message.startswith(__file__)


def test_every_method_of_django_redis__exists_or_is_reported():
    theirs = pytest.importorskip("django_redis.cache").RedisCache
    missing = {name for name in dir(theirs) if name[0] != "_"} - set(dir(DssCache))
    assert missing <= CACHE_ATTRIBUTES
