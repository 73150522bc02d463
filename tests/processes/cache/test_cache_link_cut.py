"""Every cache method works while the only two cache nodes cannot reach each other."""

import asyncio
import inspect
import itertools
import json
import math
import random
from contextlib import AsyncExitStack, nullcontext

import pytest

from dss.cli.backup.cache_export import CacheFetcher
from dss.cli.common.cache_requests import cache_request
from dss.cli.common.http import HttpClient, Problem
from dss.client import Conflict, connect, sync
from dss.client.cache import large_values
from dss.client.cache.cache import Cache
from dss.client.transport.stream import Stream
from dss.server.core.mesi.messages import TAG_KEY_PREFIX
from dss.server.core.ring.ring import Ring
from helpers.processes.cache_nodes import load_balancer
from helpers.processes.dss_up import dss, request
from helpers.processes.fault_proxy import DROP, FaultProxy
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import run

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("cache-link-cut")]
HOMES = ["cache-1", "cache-2"]
RING = Ring(HOMES)
NUMBERS = itertools.count()


def key_at(home, prefix=""):
    return next(key for n in NUMBERS if RING.home(prefix + (key := f"k/{n}")) == home)


def new_keys():
    return [key_at(home) for home in HOMES]


def new_tags():
    return [key_at(home, TAG_KEY_PREFIX) for home in HOMES]


@pytest.fixture(scope="module")
def cut(tmp_path_factory):
    nodes = NodeProcesses(tmp_path_factory.mktemp("cut"), (1, 1, 2), {"PARTITIONS": "2"})
    proxy = FaultProxy()
    try:
        nodes.route_peers(HOMES, proxy.listen)
        nodes.start()
        nodes.until(lambda: status_of(nodes).returncode == 0, "the cluster is healthy")
        proxy.change(itertools.permutations(HOMES), DROP)
        for node, home in itertools.permutations(HOMES):
            url = f"{nodes.url(node)}/v1/cache:value?key={key_at(home)}"
            nodes.until(lambda url=url: "home" in request("GET", url).body, "the home is named")
        yield nodes
    finally:
        nodes.stop()
        proxy.stop()


def status_of(nodes):
    return dss("status", "--json", "--endpoints", nodes.endpoints())


class Recorder:
    """Records which methods of a cache are used, and makes a blocking cache awaitable."""

    def __init__(self, cache):
        self.cache, self.used = cache, set()

    def __getattr__(self, name):
        self.used.add(name)
        method = getattr(self.cache, name)
        if isinstance(self.cache, Cache):
            return method
        return lambda *args, **options: asyncio.to_thread(method, *args, **options)

    async def listed(self):
        if isinstance(self.cache, Cache):
            return {key async for key in self.keys()}
        return await asyncio.to_thread(set, await self.keys())

    async def call_cached(self, key, value, tags):
        async def load():
            return value

        if isinstance(self.cache, Cache):
            return await self.cached(key, tags=tags, ignore=["value"])(load)()
        return await asyncio.to_thread(
            (await self.cached(key, tags=tags, ignore=["value"]))(lambda: value)
        )


async def single_values(cache, other, tags):
    for key in new_keys():
        assert await cache.add(key, 1, tags=tags)
        assert not await cache.add(key, 2, tags=tags)
        assert [await cache.incr(key), await other.incr(key)] == [2, 3]
        assert await cache.touch(key, 600)
        entry = await cache.entry(key)
        await cache.set(key, "a", if_version=entry.version, tags=tags)
        with pytest.raises(Conflict):
            await cache.set(key, "b", if_version=entry.version)
        assert [await cache.get(key) for _ in range(3)] == ["a"] * 3
        await other.set(key, "c")
        assert await cache.get(key) == "c"
        assert await cache.delete(key)
        assert await other.get(key) is None


async def batches(cache, other, tags):
    values = {key: key for _ in range(10) for key in new_keys()}
    for store in (cache.set_many, cache.set_many):
        await store(values, tags=tags)
        assert await cache.get_many([*values, *new_keys()]) == values
        assert await cache.delete_many([*values, *new_keys()]) == len(values)
        assert await other.get_many(values) == {}


async def loads(cache, other, tags):
    for key in new_keys():
        await cache.give_back(key, (await other.claim(key, load_time=600, tags=tags)).claim)
        lease = await cache.claim(key, load_time=600, tags=tags)
        waiter = asyncio.create_task(other.get_or_load(key, lambda: "second", tags=tags))
        await cache.set(key, "first", claim=lease.claim)
        assert await waiter == "first"
    for key in new_keys():
        assert await cache.get_or_load(key, lambda: "loaded", tags=tags) == "loaded"
        assert await cache.call_cached(key, "again", tags) == "loaded"


async def waits(cache, other, tags):
    for index in range(2):
        keys = new_keys()
        waiting = asyncio.gather(cache.wait_for(keys[index]), cache.wait_for_any(keys))
        assert await cache.wait_for(keys[index], wait=0.1) is None
        await other.set(keys[index], "here", tags=tags)
        one, several = await waiting
        assert (one.value, list(several)) == ("here", [keys[index]])


async def prefixes(cache, other, tags):
    await other.clear()
    for delete in (cache.clear, lambda: cache.delete_prefix("k/")):
        keys = new_keys()
        await other.set_many(dict.fromkeys(keys, 1), tags=tags)
        leases = {key: (await other.claim(key, load_time=600)).claim for key in new_keys()}
        assert await cache.listed() == set(keys)
        assert await delete() == len(keys)
        assert await other.get_many(keys) == {}
        for key, lease in leases.items():
            with pytest.raises(Conflict):
                await other.set(key, "outdated", claim=lease)


async def invalidations(cache, other, tags):
    for key, forgotten in itertools.product(new_keys(), (tags[:1], tags[1:], tags)):
        for check, expected in (
            (cache.get, None),
            (cache.incr, 1),
            (lambda key: cache.add(key, 1), True),
            (lambda key: cache.touch(key, 600), False),
            (lambda key: cache.get_or_load(key, lambda: 8, tags=tags), 8),
        ):
            await other.set(key, 7, tags=tags)
            assert await cache.get(key) == 7
            await cache.forget(*forgotten)
            assert await check(key) == expected


@pytest.mark.parametrize("kind", ["stream", "http", "near", "blocking", "balanced"])
def test_every_cache_method__works(cut, kind):
    async def main():
        async with AsyncExitStack() as stack:
            url = cut.url("cache-1")
            if kind == "balanced":
                url = await stack.enter_async_context(load_balancer(cut, HOMES))
            if kind == "blocking":
                client = sync.connect(url)
                stack.push_async_callback(asyncio.to_thread, client.close)
            else:
                near = "1 MB" if kind == "near" else None
                client = await stack.enter_async_context(connect(url, near_cache=near))
                channel = client.cache._requests.channel
            if kind == "http":
                channel._http_until_s = math.inf
            if kind == "balanced":  # The advertised addresses must not help.
                channel.stream._nodes._given_as = dict.fromkeys(HOMES, url)
            other = (await stack.enter_async_context(connect(cut.url("cache-2")))).cache
            cache = Recorder(client.cache)
            for scenario in (single_values, batches, loads, waits, prefixes):
                for tags in ([], new_tags()):
                    await scenario(cache, other, tags)
            await invalidations(cache, other, new_tags())
            data = random.randbytes(8 * large_values.CHUNK_BYTES)
            reference = await large_values.store(cache, "large", data, 600)
            assert await large_values.load(cache, "large", reference) == data
            methods = inspect.getmembers(type(client.cache), callable)
            assert cache.used == {name for name, _ in methods if not name.startswith("_")}

    run(main(), 120)


def test_concurrent_writes_and_forgets__no_read_is_outdated_or_misses_a_valid_value(cut):
    key, tag = key_at("cache-1"), key_at("cache-2", TAG_KEY_PREFIX)
    progress = {"stored": 0, "forgetting": 0, "forgotten": 0}

    async def write(cache):
        for n in range(1, 101):
            await cache.set(key, n, tags=[tag])
            progress["stored"] = n
            await cache.get(key)
            progress["forgetting"] = n
            await cache.forget(tag)
            progress["forgotten"] = n

    async def read(cache):
        while (before := dict(progress))["forgotten"] < 100:
            if (value := await cache.get(key)) is None:
                assert progress["forgetting"] >= before["stored"]
            else:
                assert value > before["forgotten"]

    async def main():
        async with connect(cut.url("cache-1")) as one, connect(cut.url("cache-2")) as two:
            await asyncio.gather(write(one.cache), read(one.cache), read(two.cache))

    run(main(), 120)


def test_tag_state__decides_only_about_older_values(cut):
    near, far = (f"{url}/v1/cache:" for url in cut.urls("cache"))
    key, tag = key_at("cache-1"), key_at("cache-2", TAG_KEY_PREFIX)
    with sync.connect(cut.endpoints()) as client:
        client.cache.set(key, "old", tags=[tag])
        check = request("GET", f"{near}value?key={key}").body["tag_check"]
        state = request("POST", f"{far}check-tag", check).body["state"]
        url = f"{near}value?key={key}&tag_state="
        assert request("GET", url + state).status == 200
        client.cache.forget(tag)
        client.cache.set(key, "new", tags=[tag])
    assert request("GET", url + state).body["tag_check"] != check
    assert [request("GET", url + bad).status for bad in ("", "x", "AAAA", "%C3%A4")] == [422] * 4


def test_refusal__names_the_home_and_its_url(cut):
    key, url = key_at("cache-2"), cut.url("cache-1")

    async def over_stream():
        stream = Stream([url], path="/v1/cache:stream", role="cache")
        try:
            return await stream.request("incr", {"key": key})
        finally:
            await stream.close()

    reply = request("POST", f"{url}/v1/cache:incr", {"key": key})
    for status, body in ((reply.status, reply.body), run(over_stream())):
        assert (status, body["code"]) == (503, "home_unavailable")
        assert (body["home"], body["home_url"]) == ("cache-2", cut.url("cache-2"))


def test_status__names_only_the_link(cut):
    cut.until(lambda: json.loads(status_of(cut).stdout)["failed_links"] == [HOMES], "it is named")
    done = status_of(cut)
    summary = json.loads(done.stdout)
    assert (done.returncode, summary["failed_nodes"], summary["unavailable"]) == (1, [], [])
    assert any("link between cache-1 and cache-2" in line for line in summary["problems"])


@pytest.fixture
def command(cut):
    def command(*words):
        done = dss("cache", *words, "--endpoints", cut.url("cache-1"))
        assert done.returncode == 0, done.stderr
        return done.stdout.strip()

    return command


@pytest.fixture
def tagged(cut):
    """Return keys at each home with tags at each home. An invalidated key maps to None."""
    found = {}
    with sync.connect(cut.endpoints()) as client:
        for forgotten in (None, 0, 1):
            keys, tags = new_keys(), new_tags()
            client.cache.set_many(dict.fromkeys(keys, b"\xff"), tags=tags)
            if forgotten is not None:
                client.cache.forget(tags[forgotten])
            found |= dict.fromkeys(keys, tuple(tags) if forgotten is None else None)
    return found


def test_backup__exports_the_valid_values_with_their_tags(cut, tagged):
    fetcher = CacheFetcher(HttpClient([cut.url("cache-1")]), list(tagged), wait_s=1)
    saved = {value.key: value.tags for value in fetcher.values()}
    assert {key: saved.get(key) for key in tagged} == tagged


def test_peek__returns_only_the_valid_values(cut, tagged):
    for key, tags in tagged.items():
        client, path = HttpClient([cut.url("cache-1")]), f"/v1/cache:value?key={key}&peek=true"
        with nullcontext() if tags else pytest.raises(Problem, match="no such key"):
            assert cache_request(client, "GET", path).body == b"\xff"


def test_batch_commands__handle_tags_at_other_homes(command, tagged):
    def read(*keys):
        return json.loads(command("get-many", *keys, "--json"))["items"]

    valid = [(key, "/w==") for key, tags in tagged.items() if tags]
    assert [(item["key"], item["value_base64"]) for item in read(*tagged)] == valid
    keys, tags, plain = new_keys(), [f"--tag={tag}" for tag in new_tags()], key_at("cache-1")
    assert command("set-many", keys[0], "a", keys[1], "a", *tags, "--ttl=600") == "2 written"
    command("set-many", plain, "a")
    first, *retried = (item | {"key": "", "version": ""} for item in read(plain, *keys))
    assert retried == [first] * 2
    assert json.loads(command("get", keys[1], "--json"))["ttl_ms"]
    command("delete-many", tags[1])
    assert command("delete-many", *dict(valid), *new_keys()) == "2 deleted"
    assert read(*keys, *tagged) == []


def test_cache_commands__follow_the_home(command):
    keys, tags = new_keys(), [f"--tag={tag}" for tag in new_tags()]
    for key in keys:
        command("set", key, "1", *tags)
        assert command("incr", key) == command("get", key) == "2"
    command("delete-many", *tags)
    assert command("incr", keys[1]) == "1"
    command("delete-many", *keys)
    assert command("incr", keys[1]) == "1"
