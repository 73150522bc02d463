"""Values of the Django cache that need chunks."""

import random
from concurrent.futures import ThreadPoolExecutor
from uuid import uuid4

import pytest

from dss.base.limits import MIB
from dss.client.cache import large_values
from dss.client.sync import chunk_index
from dss.client.sync.chunked_cache import ChunkedCache
from dss.django import DssCache
from dss.django.signing import MISSING
from helpers.in_process.django_caches import close_clients

LARGE = bytes(MIB)
CHUNKS = 3


@pytest.fixture
def cache(cluster):
    """Yield a backend without version prefixes, whose patterns could therefore match chunks."""
    params = {"KEY_PREFIX": uuid4().hex, "KEY_FUNCTION": lambda key, *_: key, "TIMEOUT": None}
    made = DssCache(cluster.endpoints(), params)
    yield made
    made.clear()
    close_clients()


@pytest.fixture
def plain(cache):
    return cache._dss_client.cache


def chunks(cache):
    return set(cache._dss_client.cache.keys(f"{cache._prefix}#dss-large/"))


def test_get_or_set__computes_once_and_only_its_key_is_visible(cache):
    results = iter([LARGE])
    assert all(cache.get_or_set("k", results.__next__) == LARGE for _ in range(2))
    assert not cache.add("k", LARGE + b"!")
    assert (cache.keys("*"), len(chunks(cache))) == (["k"], CHUNKS)
    assert cache.delete_pattern("*") == 1


@pytest.mark.slow
def test_value_just_below_the_limit__is_stored(cache):
    value = random.randbytes(64 * MIB - 100)
    assert cache.set_many({"k": value, "n": 1}) == []
    assert cache.get_many(["k", "n"]) == {"k": value, "n": 1}


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        ("delete", "k"), ("delete_many", ["k"]), ("delete_pattern", "k*"), ("delete_pattern", "?"),
        ("set", "k", 1), ("set", "k", LARGE, 0), ("set_many", {"k": 1, "n": 2}), ("touch", "k", 0),
        ("clear",),
    ],
    ids=lambda call: call[0],
)  # fmt: skip
def test_removed_value__leaves_neither_chunks_nor_an_index(cache, plain, call):
    cache.set("k", LARGE)
    getattr(cache, call[0])(*call[1:])
    assert list(plain.keys(f"{cache._prefix}#")) == []


def test_client_without_chunks__sees_a_miss_and_the_next_write_cleans_up_after_it(cache, plain):
    cache.set("k", LARGE)
    key = cache._key("k", None)
    assert cache._codec.decode(key, plain.get(key)) is MISSING
    plain.delete(key)
    cache.set("other", LARGE)
    assert len(chunks(cache)) == CHUNKS


@pytest.mark.slow
def test_unfinished_write__keeps_its_chunks_only_until_its_deadline(cache, monkeypatch):
    writer = ChunkedCache(cache._dss_client, cache._prefix)
    writer._stage({}, cache._key("slow", None), LARGE + b"!", None)
    in_progress = chunks(cache)
    with monkeypatch.context() as patch:
        patch.setattr(chunk_index, "WRITE_S_MAX", -1)
        writer._stage({}, cache._key("dead", None), LARGE + b"!", None)
    cache.set("k", LARGE)
    cache.delete("k")
    assert chunks(cache) == in_progress != set()


def test_load_is_invalidated__its_chunks_are_deleted(cache):
    assert cache.get_or_set("k", lambda: cache.delete("k") or LARGE) == LARGE
    assert (cache.get("k"), chunks(cache)) == (None, set())


def test_new_timeout__applies_to_the_chunks(cache, plain):
    cache.set("k", LARGE, 600)
    assert cache.expire("k", 7_200)
    assert [7_100 < plain.entry(key).ttl < 7_300 for key in chunks(cache)] == [True] * CHUNKS
    assert cache.persist("k")
    assert {plain.entry(key).ttl for key in chunks(cache)} == {None}


@pytest.mark.slow
@pytest.mark.parametrize("method", ["add", "get_or_set"])
def test_evicted_chunk__makes_the_key_missing(cache, plain, method):
    cache.set("k", LARGE)
    plain.delete(chunks(cache).pop())
    assert getattr(cache, method)("k", LARGE + b"!")
    assert (cache.get("k"), len(chunks(cache))) == (LARGE + b"!", CHUNKS)
    plain.delete(chunks(cache).pop())
    assert (cache.get_many(["k"]), chunks(cache)) == ({}, set())


@pytest.mark.slow
@pytest.mark.parametrize("newer", [LARGE + b"!", 0], ids=["large", "small"])
def test_value_is_replaced_during_a_read__the_reader_gets_the_new_one(cache, monkeypatch, newer):
    def replace_first(*args):
        monkeypatch.undo()
        cache.set("k", newer)
        return ChunkedCache._load(*args)

    cache.set("k", LARGE)
    monkeypatch.setattr(ChunkedCache, "_load", replace_first)
    assert cache.get("k") == newer


@pytest.mark.slow
def test_concurrent_writers__never_mix_values_and_leave_one_set_of_chunks(cache):
    key = cache._key("k", None)

    def write_and_read(number):
        unsigned = ChunkedCache(cache._dss_client, cache._prefix)  # a signature would hide a mix
        value = bytes([number]) * (CHUNKS * large_values.CHUNK_BYTES)
        was_added = unsigned.add(key, value)
        unsigned.set(key, value)
        found = unsigned.get(key, value)
        assert found.count(found[0]) == len(value)
        return was_added

    with ThreadPoolExecutor(6) as pool:
        assert sum(pool.map(write_and_read, range(36))) == 1
    assert cache._values.get(key) is not None
    assert len(chunks(cache)) == CHUNKS
