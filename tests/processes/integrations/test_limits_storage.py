"""The storage for the `limits` library: concurrency, keys, URLs and failures."""

import asyncio
import json
import socket
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from types import SimpleNamespace

import pytest
from limits import parse
from limits.aio.strategies import STRATEGIES as ASYNC_STRATEGIES
from limits.errors import ConfigurationError, StorageError
from limits.storage import storage_from_string
from limits.strategies import STRATEGIES

from dss.base.errors import DssError, Forbidden, Overloaded
from dss.limits import storage as storages
from dss.limits import urls
from helpers.inputs.token_specs import secret_of, token_entry
from helpers.processes.dss_serve import Serve

each_strategy = pytest.mark.parametrize("strategy", STRATEGIES)
ONE = parse("1/month")


@pytest.fixture
def new_storage():
    made = []

    def create(uri, cache_wait=60, **options):
        made.append(storage_from_string(uri, cache_wait=cache_wait, **options))
        return made[-1]

    yield create
    for storage in made:
        getattr(storage, "_storage", storage)._client.close()


@pytest.fixture
def uri(cluster, monkeypatch):
    monkeypatch.setenv("DSS_ENDPOINTS", cluster.endpoints())
    return f"dss:///{uuid.uuid4().hex}"


@pytest.fixture
def clock(monkeypatch):
    """The storage's wall clock, which stands still at `now_s`."""
    fake = SimpleNamespace(now_s=6_000.0, time=lambda: fake.now_s, sleep=lambda _: None)
    monkeypatch.setattr(storages, "time", fake)
    return fake


@pytest.fixture
def silent_port():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield listener.getsockname()[1]


@each_strategy
def test_concurrent_clients__are_admitted_exactly_up_to_the_limit(strategy, uri, new_storage):
    limiters, limit = [STRATEGIES[strategy](new_storage(uri)) for _ in range(3)], parse("40/month")
    with ThreadPoolExecutor(12) as pool:
        assert sum(pool.map(lambda limiter: limiter.hit(limit, cost=2), limiters * 20)) == 20
    assert limiters[0].get_window_stats(limit).remaining == 0
    limiters[1].clear(limit)
    assert limiters[2].hit(limit, cost=0)
    assert limiters[2].hit(limit, cost=40)


@each_strategy
def test_async_storage__shares_its_limits_with_the_blocking_one(strategy, uri, new_storage):
    limiter = ASYNC_STRATEGIES[strategy](new_storage(f"async+{uri}"))
    assert [asyncio.run(limiter.hit(ONE)) for _ in range(2)] == [True, False]
    assert not STRATEGIES[strategy](new_storage(uri)).test(ONE)


@each_strategy
def test_any_text_as_key__has_a_limit_of_its_own(strategy, uri, new_storage):
    limiter = STRATEGIES[strategy](new_storage(uri + "n" * (urls.NAMESPACE_BYTES_MAX - 32)))
    keys = ["", "/../", "\0\n", "\udc80", "\udc81", "é" * 50_000 + "a", "é" * 50_000 + "b"]
    assert [limiter.hit(ONE, key) for key in keys * 2] == [True] * 7 + [False] * 7


def test_reset__spares_other_namespaces_and_other_keys_of_its_own(uri, new_storage):
    own, *others = [new_storage(uri + suffix) for suffix in ("", "2", "/inner")]
    limiters = [kind(storage) for storage in (own, *others) for kind in STRATEGIES.values()]
    assert all(limiter.hit(ONE) for limiter in limiters)
    dramatiq_key = f"{uri.removeprefix('dss:///')}/limits/mutex"
    own._cache.set(dramatiq_key, "kept")
    assert own.reset() == 3
    assert [limiter.test(ONE) for limiter in limiters] == [True] * 3 + [False] * 6
    assert own._cache.get(dramatiq_key) == "kept"


def test_hit_is_stored_after_its_sliding_window__competes_in_the_next(uri, new_storage, clock):
    slow, fast = new_storage(uri), new_storage(uri)

    def overtaken(*args, **options):
        del slow._cache.incr
        clock.now_s += 600
        assert fast.acquire_sliding_window_entry("k", 1, 600)
        return slow._cache.incr(*args, **options)

    slow._cache.incr = overtaken
    assert not slow.acquire_sliding_window_entry("k", 1, 600)
    assert fast.get_sliding_window("k", 600)[::2] == (0, 1)


def test_hits_in_one_slot_of_a_moving_window__expire_with_the_last(uri, new_storage, clock):
    storage = new_storage(uri)
    for clock.now_s in (6_000.1, 6_000.9, 5_990.0, 6_002.0):
        assert storage.acquire_entry("k", 4, 600)
    clock.now_s = 6_600.5
    assert storage.get_moving_window("k", 4, 600) == (6_000.9, 4)
    clock.now_s = 6_601.0
    assert storage.get_moving_window("k", 4, 600) == (6_002.0, 1)


@pytest.mark.slow
@pytest.mark.smoke
@each_strategy
def test_node_hangs__hits_raise_the_storages_error(strategy, silent_port, new_storage):
    for wraps, error in ((False, DssError), (True, StorageError)):
        storage = new_storage(f"dss://127.0.0.1:{silent_port}", "0.1", wrap_exceptions=wraps)
        with pytest.raises(error, match="cache_wait"):
            STRATEGIES[strategy](storage).hit(ONE)
    assert not storage.check()


def test_node_hangs__async_hits_do_not_pile_up(silent_port, new_storage):
    storage = new_storage(f"async+dss://127.0.0.1:{silent_port}", 0.2, wrap_exceptions=True)

    async def flood():
        hits = [storage.incr("k", 60) for _ in range(300)]
        return await asyncio.gather(*hits, return_exceptions=True)

    assert Overloaded in {type(error.storage_error) for error in asyncio.run(flood())}


@pytest.mark.slow
def test_cache_node_is_killed_under_load__no_limit_is_exceeded(cluster, uri, new_storage):
    storage, limit = new_storage(uri, cache_wait=5), parse("20/month")
    cases = [(kind(storage), f"user-{n}") for kind in STRATEGIES.values() for n in range(8)]

    def hit(number):
        if number == 10 * len(cases):
            cluster.kill("cache-1")
        limiter, user = cases[number % len(cases)]
        with suppress(DssError):
            return limiter.hit(limit, user)

    with ThreadPoolExecutor(8) as pool:
        results = list(pool.map(hit, range(60 * len(cases))))
    for number, (limiter, user) in enumerate(cases):
        assert 10 <= results[number :: len(cases)].count(True) <= 20
        assert limiter.get_window_stats(limit, user).remaining == 0


@pytest.mark.slow
def test_tls_and_scoped_token__work_from_the_url_or_the_options(tmp_path, new_storage, request):
    server, tokens = Serve(tmp_path), tmp_path / "tokens.json"
    tokens.write_text(json.dumps([token_entry("web", "limits/", actions=["cache.write"])]))
    request.addfinalizer(server.kill)
    server.start("--tls", AUTH_TOKENS_FILE=str(tokens))
    node, token, ca = f"127.0.0.1:{server.port}", secret_of("web"), f"{server.data}/tls/ca.crt"
    for storage in (
        new_storage(f"dss://:{token}@{node}?ssl_ca_certs={ca}"),
        new_storage(f"dss://{node}", token=token, ca_file=ca),
    ):
        assert storage.check()
        assert all(kind(storage).hit(ONE) for kind in STRATEGIES.values())
        assert storage.reset() == 3
    with pytest.raises(Forbidden):
        new_storage(f"dss://{node}/other", token=token, ca_file=ca).incr("k", 60)


def test_several_urls__share_their_token_namespace_and_tls():
    found = urls.parse("dss://:a%2Fb@one:1;dss://[::1]:2/shop/?ssl=true", None)
    assert found == urls.Location(["https://one:1", "https://[::1]:2"], "a/b", None, "shop")


@pytest.mark.parametrize(
    "rest",
    ["secret@h:1", ":secret@h", ":secret/x@h:1", "h:1?token=secret", "h:1;h:2", "/a/..", "?ssl=1"],
)
def test_bad_url__is_refused_without_showing_the_token(rest, monkeypatch):
    monkeypatch.setenv("DSS_ENDPOINTS", "http://h:1")
    with pytest.raises(ConfigurationError) as caught:
        urls.parse(f"dss://{rest}", None)
    assert "secret" not in f"{caught.value} {caught.value.__context__}"
