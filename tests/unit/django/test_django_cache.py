"""Tests of `dss.django` that add to Django's own suite, which test_django_suite.py runs."""

import asyncio
import pickle
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from decimal import Decimal
from functools import partial
from pathlib import Path
from traceback import TracebackException
from typing import Any

import pytest

from helpers.in_process.cache_client import run_blocking
from helpers.processes.free_ports import free_port

pytest.importorskip("django", reason="the extra `django` is not installed")

from django.conf import settings
from django.core.cache import caches as aliases_in_use
from django.core.exceptions import ImproperlyConfigured
from django.test import override_settings
from django.utils.crypto import salted_hmac

from dss.base.errors import DssError, Indeterminate, Invalid, Unavailable
from dss.base.limits import CHUNKED_VALUE_BYTES_MAX
from dss.client import sync
from dss.client.cache import cache as caches
from dss.client.cache import requests
from dss.django import DssCache, SessionStore, sessions, signing
from dss.django import cache as dss_django
from dss.django.checks import check_caches

if not settings.configured:
    settings.configure(SECRET_KEY="first")


def run_with_backend(folder: Path, scenario: Callable[[DssCache, sync.Cache], None]) -> None:
    """Run `scenario` with a Django cache backend and a plain SDK cache of the same cluster."""

    def with_backend(client: sync.Client) -> None:
        url = client.run(_any_url)
        try:
            scenario(DssCache(url, {}), client.cache)
        finally:
            for used in dss_django._clients.values():
                used.close()
            dss_django._clients.clear()

    run_blocking(folder, with_backend)


async def _any_url(client: Any) -> str:
    await client.cache.get("k")
    return str(client.cache._requests.channel.stream.endpoint)


def test_near_cache__reads_in_process_and_is_never_stale(tmp_path: Path) -> None:
    def blocking(client: sync.Client) -> None:
        url = client.run(_any_url)
        cache = DssCache(url, {"OPTIONS": {"near": "1 MB"}})
        other = DssCache(url, {})
        try:
            near = cache._dss_client.cache._inner.near
            assert near is not None
            other.set("k", [1])
            until_s = time.monotonic() + 30
            while near.find(cache._key("k", None)) is None:
                assert cache.get("k") == [1]
                assert time.monotonic() < until_s
            cache.get("k").append(2)
            assert cache.get("k") == [1]
            other.set("k", [3])
            assert cache.get("k") == [3]
        finally:
            for used in dss_django._clients.values():
                used.close()
            dss_django._clients.clear()

    run_blocking(tmp_path, blocking)


def test_integers__are_incremented_on_the_node(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        cache.set("n", 5)
        assert others.incr(cache._key("n", None)) == 6
        assert (cache.get("n"), cache.incr("n", 2), cache.decr("n")) == (6, 8, 7)
        cache.set("large", 2**70)
        assert cache.incr("large") == 2**70 + 1
        cache.set("half", 0.5)
        assert cache.incr("half") == 1.5

    run_with_backend(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.filterwarnings("ignore:Cache key")
@pytest.mark.parametrize("prefix", ["", "shop", "a/b: %"])
def test_clear__forgets_its_own_prefix_and_nothing_else(tmp_path: Path, prefix: str) -> None:
    def scenario(default: DssCache, others: sync.Cache) -> None:
        def made(prefix: str, **more: Any) -> DssCache:
            return DssCache(default._connect["endpoints"], {"KEY_PREFIX": prefix, **more})

        mine = [
            made(prefix),
            made(prefix, VERSION=2),
            made(prefix, KEY_FUNCTION=lambda key, *_: f"own/{key}"),
        ]
        theirs = [made(f"{prefix}{more}") for more in ("s", ":1", ":1:", "/", "%")]
        long = "x" * 300
        for each in (*mine, *theirs):
            each.set_many({"n": 1, "text": "a", long: "b"})
            each.incr("n")
        plain = ["not/of/django", f"{prefix}:1:n", "django"]
        others.set_many(dict.fromkeys(plain, 1))
        mine[0].clear()
        for each in mine:
            assert each.get_many(["n", "text", long]) == {}
        assert mine[0].add("n", 5)
        for each in theirs:
            assert each.get_many(["n", "text", long]) == {"n": 2, "text": "a", long: "b"}
        assert others.get_many(plain) == dict.fromkeys(plain, 1)

    run_with_backend(tmp_path, scenario)


class Harmful:
    """An object that calls `harm` when it is unpickled."""

    harmed = 0

    def __reduce__(self) -> tuple[Any, ...]:
        return harm, ()


def harm() -> int:
    Harmful.harmed += 1
    return 0


def test_pickle_that_this_project_has_not_signed__is_not_read(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        data = pickle.dumps(Harmful())
        for forged in (data, bytes(32) + data, b"", b"short"):
            others.set(cache._key("k", None), forged)
            assert cache.get("k", "none") == "none"
            assert cache.get_many(["k"]) == {}
        assert cache.get_or_set("k", lambda: "mine") == "mine"
        assert cache.get("k") == "mine"
        # A signature for one key is not valid for another key.
        cache.set("a", "of a")
        others.set(cache._key("b", None), others.get(cache._key("a", None)))
        assert cache.get("b") is None
        assert Harmful.harmed == 0

    run_with_backend(tmp_path, scenario)


def test_unsigned_value__is_a_miss_unless_it_is_an_integer(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        made_up = ({"_auth_user_id": "1"}, [1], "text", "9" * 5_000, "\u0663", 2**70, 0.5, True)
        for value in made_up:
            others.set(cache._key("k", None), value)
            assert cache.get("k", "none") == "none"
            assert cache.get_many(["k"]) == {}
        for number in (7, "-7"):
            others.set(cache._key("k", None), number)
            assert cache.get("k") == int(number)

    run_with_backend(tmp_path, scenario)


def test_signature__is_the_one_that_earlier_releases_stored() -> None:
    signed = salted_hmac("dss.django.DssCache", b"\0\0\0\1kdata", "secret", algorithm="sha256")
    assert [signing._signature("secret", "k", b"data") for _ in range(2)] == [signed.digest()] * 2


@pytest.mark.parametrize("secret", ["s", "é" * 100, b"\xff" * 64], ids=["short", "long", "bytes"])
@pytest.mark.parametrize("size", [10, 10_000])
def test_verified_value__is_a_miss_after_any_change(secret: str | bytes, size: int) -> None:
    data = pickle.dumps([bytes(size)])
    signed = salted_hmac("dss.django.DssCache", b"\0\0\0\1k" + data, secret, algorithm="sha256")
    raw = signed.digest() + data
    decode = signing.Codec({}).decode
    decode("k", raw, secret).append("a reader's change")
    assert decode("k", raw, secret) == [bytes(size)]
    assert decode("other", raw, secret) is signing.MISSING
    assert decode("k", raw, "other") is signing.MISSING
    for at in (0, 31, 32, len(raw) - 1):
        changed = raw[:at] + bytes([raw[at] ^ 1]) + raw[at + 1 :]
        assert decode("k", changed, secret) is signing.MISSING


def test_large_value__is_not_kept_in_memory_after_its_verification() -> None:
    codec = signing.Codec({})
    signing._verify_recent.cache_clear()
    for value in (bytes(10), bytes(10_000)):
        assert codec.decode("k", codec.encode("k", value)) == value
    assert signing._verify_recent.cache_info().currsize == 1


def test_timeout__may_be_a_timedelta() -> None:
    assert [DssCache._seconds(timedelta(minutes=each)) for each in (2, 0, -1)] == [120, 0, 0]


def test_secret_key_changes__fallback_keys_are_still_accepted(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        cache.set("k", "v")
        with override_settings(SECRET_KEY="second", SECRET_KEY_FALLBACKS=[settings.SECRET_KEY]):
            assert cache.get("k") == "v"
        with override_settings(SECRET_KEY="second"):
            assert cache.get("k") is None

    run_with_backend(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_value_is_too_large__the_old_value_is_deleted(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        cache.set("k", "old")
        assert cache.set_many({"k": bytes(CHUNKED_VALUE_BYTES_MAX), "l": 1}) == ["k"]
        assert cache.get_many(["k", "l"]) == {"l": 1}

    run_with_backend(tmp_path, scenario)


def test_async_methods__behave_like_the_blocking_ones(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        async def main() -> None:
            assert await cache.aset_many({"n": 1, "t": "a"}) == []
            assert await cache.aincr("n", 2) == 3
            assert await cache.aget_many(["n", "t"]) == {"n": 3, "t": "a"}
            await cache.adelete_many(["n"])
            assert await cache.aget("n") is None
            await cache.aclear()
            assert not await cache.ahas_key("t")

        asyncio.run(main())

    run_with_backend(tmp_path, scenario)


def test_cache_unavailable__reads_are_misses_and_only_critical_writes_raise() -> None:
    url = f"http://127.0.0.1:{free_port()}"
    options = {"wait": 0.2, "on_error": "miss"}
    failed = (Unavailable, Indeterminate)  # on a busy machine, `wait` can end during an attempt
    try:
        cache = DssCache(url, {"OPTIONS": options})
        assert cache.get("k", 5) == 5
        assert cache.get_many(["k"]) == {}
        assert cache.get_or_set("k", lambda: "v") == "v"
        cache.set("k", 1)
        assert cache.set_many({"k": 1}) == ["k"]
        for must_be_known in (lambda: cache.delete("k"), lambda: cache.add("k", 1), cache.clear):
            with pytest.raises(failed):
                must_be_known()
        with pytest.raises(failed):
            DssCache(url, {"OPTIONS": {"wait": 0.2}}).set("k", 1)
    finally:
        for used in dss_django._clients.values():
            used.close()
        dss_django._clients.clear()


def test_values__are_stored_without_tags(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        cache.set("a", 1)
        cache.add("b", 2)
        cache.get_or_set("c", 3)
        others.forget("django:")
        assert cache.get_many("abc") == {"a": 1, "b": 2, "c": 3}

    run_with_backend(tmp_path, scenario)


def test_key_prefix_is_too_long__is_refused() -> None:
    with pytest.raises(ImproperlyConfigured, match=r"KEY_PREFIX is too long.*may have 120"):
        DssCache("", {"KEY_PREFIX": "x" * 121})
    assert DssCache("", {"KEY_PREFIX": "x" * 120}).key_prefix


@pytest.fixture(params=["current nodes", "older nodes"])
def either_release(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Older nodes refuse the field `create` of `incr`."""

    async def refuse(*args: Any) -> None:
        raise Invalid("unknown field `create`", field="create")

    if request.param == "older nodes":
        monkeypatch.setattr(caches.Cache, "_incr_existing", refuse)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.usefixtures("either_release")
@pytest.mark.parametrize("delta", [1, 0.5, Decimal(2), 2**63])
def test_incr__is_atomic_and_keeps_the_expiry(tmp_path: Path, delta: Any) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        cache.set("hour", 1, 3_600)
        cache.set("never", 1, None)
        with ThreadPoolExecutor(4) as pool:
            list(pool.map(lambda key: cache.incr(key, delta), ["hour", "never"] * 8))
        assert cache.get("hour") == cache.get("never") == 1 + 8 * delta
        assert 3_000 < others.entry(cache._key("hour", None)).ttl < 3_601
        assert others.entry(cache._key("never", None)).ttl is None

    run_with_backend(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.usefixtures("either_release")
@pytest.mark.parametrize("delta", [1, 0.5])
def test_continuous_incr__the_counter_expires_and_is_not_recreated(
    tmp_path: Path, delta: Any
) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        def count_for_ten_seconds() -> None:
            until_s = time.monotonic() + 10
            while time.monotonic() < until_s:
                cache.incr("n", delta)

        cache.set("n", 0, 0.3)
        with pytest.raises(ValueError, match="Key 'n' not found"):
            count_for_ten_seconds()
        assert cache.get("n") is None

    run_with_backend(tmp_path, scenario)


def test_value_of_another_secret__add_and_get_or_set_replace_it(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        def invalidated_load() -> str:
            cache.delete("late")
            return "stale"

        cache.set_many({"flag": "old", "late": "old"})
        with override_settings(SECRET_KEY="second"):
            assert [cache.add("flag", "new"), cache.add("flag", "newer")] == [True, False]
            assert cache.get_or_set("late", invalidated_load) == "stale"
            assert cache.get_many(["flag", "late"]) == {"flag": "new"}

    run_with_backend(tmp_path, scenario)


def test_aget_or_set__loads_once_and_stores_no_invalidated_value(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        loads = []

        def load() -> int:
            loads.append(1)
            return 7

        def invalidated_load() -> str:
            others.delete(cache._key("late", None))
            return "stale"

        async def main() -> None:
            found = await asyncio.gather(*(cache.aget_or_set("k", load) for _ in range(8)))
            assert (found, loads) == ([7] * 8, [1])
            assert await cache.aget_or_set("late", invalidated_load) == "stale"
            assert await cache.aget("late") is None
            assert len(await cache.aget_or_set("large", "x" * 2_000_000)) == 2_000_000

        asyncio.run(main())

    run_with_backend(tmp_path, scenario)


@pytest.fixture
def outage(monkeypatch: pytest.MonkeyPatch) -> Iterator[dict[str, Any]]:
    """Yield the settings of a cache with a short timeout and no reachable node."""
    monkeypatch.setattr(requests, "RETRY_S", 0.1)
    yield {
        "BACKEND": "dss.django.DssCache",
        "LOCATION": f"http://127.0.0.1:{free_port()}",
        "OPTIONS": {"wait": 0.1, "on_error": "miss"},
    }
    while dss_django._clients:
        dss_django._clients.popitem()[1].close()


def test_outage__is_not_reported_as_a_missing_key(outage: dict[str, Any]) -> None:
    cache = DssCache(outage["LOCATION"], outage)
    for call in (
        lambda: cache.incr("n"),
        lambda: cache.decr("n", 0.5),
        lambda: cache.incr_version("n"),
        lambda: asyncio.run(cache.adecr("n")),
        lambda: asyncio.run(cache.adecr_version("n")),
    ):
        with pytest.raises(DssError):
            call()
    assert asyncio.run(cache.aget_or_set("k", "loaded")) == "loaded"


@pytest.mark.parametrize("instrumented", [False, True])
def test_outage__the_session_engine_raises_and_keeps_the_session(
    outage: dict[str, Any], instrumented: bool
) -> None:
    with override_settings(CACHES={"default": outage}):
        if instrumented:  # as a tracing library does
            cache = sessions.caches["default"]
            cache.get = partial(cache.get)
        session = SessionStore("a" * 32)
        for load in (session.load, lambda: asyncio.run(session.aload())):
            with pytest.raises(Unavailable):
                load()
        assert not session.is_empty(), "the middleware deletes the cookie of an empty session"


@pytest.mark.parametrize("engine", ["dss.django", "django.contrib.sessions.backends.cache"])
def test_djangos_session_engine_with_wait__logs_a_warning(
    outage: dict[str, Any], engine: str, caplog: pytest.LogCaptureFixture
) -> None:
    with override_settings(CACHES={"default": outage}, SESSION_ENGINE=engine):
        DssCache(outage["LOCATION"], outage).get("k")
    assert ("visitors are logged out" in caplog.text) == (engine != "dss.django")


def test_session_update__is_repeated_if_its_outcome_is_unknown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors, store = [Indeterminate("the connection was lost")], DssCache.set

    def failing_once(*args: Any) -> None:
        if errors:
            raise errors.pop()
        store(*args)

    def scenario(cache: DssCache, _: sync.Cache) -> None:
        monkeypatch.setattr(sessions, "caches", {"default": cache})
        monkeypatch.setattr(DssCache, "set", failing_once)
        with override_settings(CACHES={"default": {"BACKEND": "dss.django.DssCache"}}):
            session = SessionStore()
            session.create()
            session["cart"] = ["tea"]
            session.save()
            assert not errors
            assert SessionStore(session.session_key)["cart"] == ["tea"]

    run_with_backend(tmp_path, scenario)


def test_session_engine_over_another_backend__is_refused() -> None:
    with pytest.raises(ImproperlyConfigured, match="needs a DssCache"):
        SessionStore()


def test_location__may_separate_urls_by_semicolons(tmp_path: Path) -> None:
    def scenario(cache: DssCache, others: sync.Cache) -> None:
        cache.set("k", 1)
        urls = f"http://127.0.0.1:{free_port()};{cache._connect['endpoints']}"
        assert DssCache(urls, {}).get("k") == 1

    run_with_backend(tmp_path, scenario)


def test_import_without_django__names_the_extra() -> None:
    program = "import sys; sys.modules['asgiref'] = None; import dss.django"
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "pip install django" in done.stderr.splitlines()[-1]


@pytest.mark.parametrize("store", [SessionStore, sessions.cache_sessions.SessionStore])
def test_oversized_session__raises_and_keeps_the_visitor_logged_in(tmp_path: Path, store) -> None:
    def scenario(cache: DssCache, _: sync.Cache) -> None:
        default = {"BACKEND": "dss.django.DssCache", "LOCATION": cache._connect["endpoints"]}
        with override_settings(CACHES={"default": default}):
            session = store()
            session["user"] = 7
            session.save()
            session["upload"] = bytes(2**20)
            with pytest.raises(sync.TooLarge, match="session was not saved") as caught:
                session.save()
            assert session.session_key not in str(caught.value)
            assert store(session.session_key).load() == {"user": 7}

    run_with_backend(tmp_path, scenario)


def system_check(folder, **values):
    lines = [f"{name} = {value!r}" for name, value in values.items()]
    (folder / "shop.py").write_text("\n".join(["INSTALLED_APPS = ['dss.django']", *lines]))
    command = [sys.executable, "-m", "django", "check", "--settings", "shop"]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True).stderr


DSS = {"BACKEND": "dss.django.DssCache"}


@pytest.mark.parametrize(
    "default", [{}, {"KEY_PREFIX": ""}, {"VERSION": 2}, {"LOCATION": "http://127.0.0.1:1"}]
)
def test_aliases_without_a_prefix__are_refused_and_the_advice_spares_the_sessions(default):
    aliases = {"default": DSS | default, "logins": DSS}
    with override_settings(CACHES=aliases, SESSION_CACHE_ALIAS="logins"):
        assert [each.id for each in check_caches() if each.is_serious()] == ["dss.E001"]
        for alias in aliases:
            with pytest.raises(ImproperlyConfigured, match="\"default\" to 'default'"):
                aliases_in_use[alias]


@pytest.mark.parametrize(
    ("first", "second"), [({}, {"KEY_PREFIX": "a"}), ({"KEY_PREFIX": ""}, {"KEY_PREFIX": ""})]
)
def test_aliases_with_separate_or_explicit_prefixes__are_accepted(first, second):
    with override_settings(CACHES={"default": DSS | first, "other": DSS | second}):
        assert not any(each.is_serious() for each in check_caches())
        assert [each.key_prefix for each in aliases_in_use.all()] == ["", *second.values()]


@pytest.mark.slow
@pytest.mark.parametrize("server", ["wsgi", "asgi"])
def test_aliases_without_a_prefix__keep_a_server_from_starting(server):
    aliases = {"default": DSS, "other": DSS}
    program = f"""
from django.conf import settings
from django.core.{server} import get_{server}_application
settings.configure(INSTALLED_APPS=["dss.django"], CACHES={aliases})
get_{server}_application()
"""
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.returncode == 1
    assert "dss.E001" in done.stderr


@pytest.mark.slow
@pytest.mark.smoke
def test_system_checks__report_shared_keys_and_ignored_options(tmp_path: Path) -> None:
    dss = {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": ""}
    aliases = {
        "default": dss,
        "sessions": {**dss, "VERSION": 2, "LOCATION": "redis://:secret@cache/1"},
        "pages": {**dss, "KEY_PREFIX": "pages", "OPTIONS": {"MAX_ENTRIES": 5}},
        "local": {"BACKEND": "django.core.cache.backends.locmem.LocMemCache"},
    }
    output = system_check(tmp_path, CACHES=aliases)
    assert "(dss.W001) The caches 'default' and 'sessions'" in output
    assert "(dss.W002) DSS ignores the option MAX_ENTRIES of the cache 'pages'" in output
    assert "(dss.W004) The LOCATION of the cache 'sessions'" in output
    assert "identified 3 issues" in output
    assert "secret" not in output


@pytest.mark.slow
@pytest.mark.smoke
def test_system_checks__report_the_settings_that_would_fail_at_first_use(tmp_path):
    aliases = {
        "default": {"LOCATION": "http://a:1;https://b:2", "OPTIONS": {"wait": 0.2}},
        "url": {"LOCATION": ["dss://:secret@a:1"]},
        "text": {"OPTIONS": {"wait": "0.2"}},
        "word": {"OPTIONS": {"on_error": "ignore"}},
    }
    for alias, cache in aliases.items():
        cache |= {"BACKEND": "dss.django.DssCache", "KEY_PREFIX": alias}
    output = system_check(
        tmp_path, CACHES=aliases, SESSION_ENGINE="dss.django", SESSION_CACHE_ALIAS="missing",
        DJANGO_REDIS_IGNORE_EXCEPTIONS=True,
    )  # fmt: skip
    assert "(dss.W002) DSS ignores DJANGO_REDIS_IGNORE_EXCEPTIONS" in output
    assert "(dss.W004) The LOCATION of the cache 'url'" in output
    assert "'text' has an invalid option, so every call fails: wait is" in output
    assert "'word' has an invalid option, so every call fails: on_error is" in output
    assert "(dss.W005) The cache 'missing' is not a DssCache" in output
    assert "identified 5 issues" in output
    assert "secret" not in output


def test_outage__reveals_neither_the_secret_key_nor_a_session_id() -> None:
    cache = DssCache(f"http://127.0.0.1:{free_port()}", {"OPTIONS": {"wait": 0.01}})
    key = "django.contrib.sessions.cache" + "marked" * 5
    calls = (
        partial(cache.get_many, [key]),
        partial(cache.set, key, "a"),
        partial(cache.has_key, key),
    )
    try:
        for call in calls:
            with override_settings(SECRET_KEY="marked"), pytest.raises(DssError) as raised:
                call()
            report = TracebackException(
                raised.type, raised.value, raised.tb.tb_next, capture_locals=True
            )
            assert "marked" not in "".join(report.format()) + str(vars(raised.value))
    finally:
        dss_django._clients.pop(cache._client_key).close()
