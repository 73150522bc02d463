"""Tests typed calls over real links: their bodies, and the reply to each outcome of a handler."""

import asyncio
import gc
import warnings

import msgspec
import pytest

from dss.base.errors import Conflict, RemoteError
from dss.base.tasks import TaskSet
from dss.server.transport import reachability
from dss.server.transport.rpc import Method
from helpers.in_process.raft_nodes import make_links, specs
from helpers.waiting import run, until

LENGTHS = Method[list[str], dict[str, int]]("test.lengths", 30_000)
RAW = Method[bytes, bytes]("test.raw", 30_000)


def run_linked(scenario):
    """Run `scenario(a, b)` with two connected nodes."""

    async def linked():
        nodes = specs("a", "b")
        a, b = make_links("a", nodes), make_links("b", nodes)
        await a.start()
        await b.start()
        try:
            await until(lambda: a.peer("b") and b.peer("a"))
            await scenario(a, b)
        finally:
            await a.stop()
            await b.stop()

    run(linked())


def lengths(peer, words):
    return {word: len(word) for word in (peer.node_id, *words)}


async def lengths_later(peer, words):
    return lengths(peer, words)


@pytest.mark.parametrize("handle", [lengths, lengths_later])
def test_typed_call__is_plain_msgpack_on_the_wire(handle):
    async def scenario(a, b):
        LENGTHS.serve(b, handle)
        assert await LENGTHS.call(a, "b", ["xy"]) == {"a": 1, "xy": 2}
        body = await a.call("b", "test.lengths", msgspec.msgpack.encode(["xy"]), 30_000)
        assert body == msgspec.msgpack.encode({"a": 1, "xy": 2})

    run_linked(scenario)


def test_bytes__travel_without_encoding():
    async def scenario(a, b):
        RAW.serve(b, lambda _, body: body + b"!")
        assert await a.call("b", "test.raw", b"key", 30_000) == b"key!"
        assert await RAW.call(a, "b", b"") == b"!"

    run_linked(scenario)


def test_request_of_another_type__is_refused_as_invalid():
    async def scenario(a, b):
        LENGTHS.serve(b, lengths_later)
        with pytest.raises(RemoteError) as caught:
            await a.call("b", LENGTHS.name, msgspec.msgpack.encode(7), 30_000)
        assert caught.value.status == 422

    run_linked(scenario)


@pytest.mark.parametrize(
    ("error", "status", "is_logged", "stops_node"),
    [
        (Conflict("taken", "it is taken"), 409, False, False),
        (KeyError("planted"), 500, True, False),
        (AssertionError("planted"), 500, False, True),
    ],
)
def test_handler_raises__caller_gets_a_reply(caplog, error, status, is_logged, stops_node):
    async def fail(peer, body):
        raise error

    async def scenario(a, b):
        unhandled = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: unhandled.append(context["exception"])
        )
        tasks = TaskSet()
        RAW.serve(b, fail, tasks)
        with pytest.raises(RemoteError) as caught:
            await RAW.call(a, "b", b"")
        await tasks.wait()
        assert caught.value.status == status
        assert "planted" not in caught.value.message
        assert ("unexpected_error" in caplog.text) == is_logged
        assert unhandled == ([error] if stops_node else [])

    run_linked(scenario)


def test_indirect_probe_hits_a_bug__caller_gets_500_instead_of_a_timeout(monkeypatch):
    async def broken(*args):
        raise KeyError("planted")

    async def scenario(a, b):
        reachability.serve_probes(b, 1_000, lambda: True)
        with pytest.raises(RemoteError) as caught:
            await reachability.probe_via(a, "b", ["a"], 30_000)
        assert caught.value.status == 500

    monkeypatch.setattr(reachability, "probe_reachable", broken)
    run_linked(scenario)


def test_call_each__separates_responses_refusals_and_other_failures():
    def fail(peer, body):
        raise Conflict("taken", "it is taken")

    async def scenario(a, b):
        assert await LENGTHS.call_each(a, ["b"], []) == ({}, ["b"])  # as by an older release
        LENGTHS.serve(b, lengths)
        assert await LENGTHS.call_each(a, ["b"], []) == ({"b": {"a": 1}}, [])
        RAW.serve(b, fail)
        assert await RAW.call_each(a, ["b"], b"") == ({}, [])

    run_linked(scenario)


def test_stop_before_the_task_begins__leaves_no_unawaited_coroutine():
    async def scenario(a, b):
        tasks, replies = TaskSet(), []
        RAW.respond_later(tasks, b.peer("a"), asyncio.sleep(0, b""), lambda *r: replies.append(r))
        await tasks.stop()
        assert not replies

    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        run_linked(scenario)
        gc.collect()
    assert not [one for one in caught if "never awaited" in str(one.message)]
