"""Heartbeats between nodes. The tests fire each node's timer themselves."""

from contextlib import asynccontextmanager

import pytest

from dss.base.errors import Indeterminate, RemoteError, Unavailable
from dss.server.transport.heartbeats import NODE_HEARTBEAT_MS, SKEWED_HEARTBEATS_MIN, Heartbeats
from helpers.in_process.raft_nodes import make_links, specs
from helpers.waiting import run, until


class Node:
    def __init__(self, name, nodes, **options):
        self.links, self.problems, self.unix_ms = make_links(name, nodes, **options), [], 0
        self.heartbeats = Heartbeats(
            self.links,
            2 * NODE_HEARTBEAT_MS,
            lambda: self.problems,
            lambda: None,
            lambda: self.unix_ms,
        )
        self.links.on_call("link.echo", lambda peer, body, reply: reply(200, b""))
        self.links.on_call("poll", lambda peer, body, reply: None)

    async def tick(self, times=1):
        for _ in range(times):
            await self.heartbeats.start()
            await self.heartbeats.stop()

    async def announce(self):
        await self.tick()
        for peer in list(self.links.up):
            await self.links.call(peer, "link.echo", b"", 5_000)


@asynccontextmanager
async def connected(names, **options):
    listed = specs(*names)
    nodes = [Node(name, listed, **options) for name in names]
    for node in nodes:
        await node.links.start()
    await until(lambda: all(len(node.links.up) == len(nodes) - 1 for node in nodes))
    try:
        yield nodes
    finally:
        for node in nodes:
            await node.links.stop()


def test_silent_peer__its_calls_fail_and_its_report_is_dropped():
    async def scenario():
        async with connected("ab") as (a, b):
            poll, b.problems = a.links.call("b", "poll", b"", 60_000), ["disk_slow"]
            for _ in range(3):
                await b.announce()
                await a.tick(2)
            assert not poll.done()
            assert a.heartbeats.problems_of("b") == ["disk_slow"]
            await a.tick()
            with pytest.raises(Indeterminate, match="silent for 1000 ms"):
                await poll
            assert a.heartbeats.problems_of("b") == []

    run(scenario())


def test_other_role__gets_changes_at_once_and_responds_to_them(monkeypatch):
    monkeypatch.setattr("dss.server.transport.heartbeats.OTHER_ROLES_S", (60, 60))

    async def scenario():
        listed = specs("a", "b")
        a, b = Node("a", listed, role="lock"), Node("b", listed, role="queue")
        for node in (a, b):
            await node.links.start()
        await until(lambda: a.links.up and b.links.up)
        for node in (a, b):
            await node.announce()
        b.problems = ["disk_full"]
        await a.announce()
        assert a.heartbeats.problems_of("b") == [], "no routine heartbeat was due"
        a.problems = ["disk_slow"]
        await a.announce()
        assert [b.heartbeats.problems_of("a"), a.heartbeats.problems_of("b")] == [
            a.problems,
            b.problems,
        ]
        for node in (a, b):
            await node.links.stop()

    run(scenario())


def test_peer_falls_silent_before_its_first_heartbeat__its_link_is_closed():
    async def scenario():
        async with connected("ab") as (a, _):
            link = a.links.up["b"]
            await a.tick(3)
            assert "silent for 1000 ms" in link.reason

    run(scenario())


def test_silent_cache_pair__keeps_its_link():
    async def scenario():
        async with connected("ab", role="cache") as (a, b):
            await b.announce()
            await a.tick(10)
            assert a.links.up["b"].transport is not None

    run(scenario())


@pytest.mark.parametrize("offset_ms", [60_000, -60_000])
@pytest.mark.parametrize(("names", "blamed"), [("abc", [True, False, False]), ("ab", [False] * 2)])
def test_wrong_clock__is_blamed_only_by_a_majority(names, blamed, offset_ms):
    async def scenario():
        async with connected(names) as nodes:
            nodes[0].unix_ms = offset_ms
            for node in nodes * (SKEWED_HEARTBEATS_MIN + 1):
                await node.announce()
            assert [node.heartbeats.is_clock_skewed for node in nodes] == blamed

    run(scenario())


def test_node_refuses_calls__open_ones_end_and_probes_still_work():
    async def scenario():
        async with connected("ab") as (a, b):
            poll = a.links.call("b", "poll", b"", 60_000)
            b.links.refuse_calls(Unavailable("stalled"))
            with pytest.raises(Indeterminate, match="broke"):
                await poll
            await until(lambda: a.links.peer("b") and b.links.peer("a"))
            with pytest.raises(RemoteError, match="stalled"):
                await a.links.call("b", "poll", b"", 5_000)
            assert await a.links.call("b", "link.echo", b"", 5_000) == b""

    run(scenario())
