"""Tests the fallback dial, for a node whose higher-id peer has a stale address or none for it."""

import asyncio

import msgspec

from dss.server.transport import links as links_module
from dss.server.transport.wire import Cast
from helpers.in_process.raft_nodes import make_links, specs
from helpers.processes.free_ports import free_port
from helpers.waiting import run, until


async def stop(*every):
    for links in every:
        await links.stop()
    await asyncio.sleep(0.01)


def moved():
    """Return (the real node list, b's stale list in which `a` has a port that is closed)."""
    nodes = specs("a", "b")
    stale = [
        msgspec.structs.replace(node, peer_port=free_port()) if node.id == "a" else node
        for node in nodes
    ]
    return nodes, stale


def test_peer_that_dials_the_old_address__is_dialed_and_the_link_stays():
    async def scenario():
        nodes, stale = moved()
        a, b = make_links("a", nodes), make_links("b", stale)
        await b.start()
        await a.start()
        received = []
        b.on_cast("word", lambda peer, body: received.append((peer.node_id, body)))
        await until(lambda: a.peer("b") and b.peer("a"))
        link = b.up["a"]
        a.send("b", Cast("word", b"here"))
        await until(lambda: received == [("a", b"here")])
        await asyncio.sleep(1)  # b keeps dialing the stale address
        assert b.up["a"] is link
        assert b.links()["a"]["up"]
        await stop(a, b)

    run(scenario(), 20)


def test_peer_that_does_not_list_this_node__is_dialed_whenever_it_has_restarted(monkeypatch):
    monkeypatch.setattr(links_module, "FALLBACK_DIAL_AFTER_S", 0.02)

    async def scenario():
        nodes = specs("a", "b")
        a = make_links("a", nodes, role="lock")
        await a.start()
        for _ in range(2):
            b = make_links("b", nodes[1:])
            await b.start()
            await until(lambda: a.peer("b") and b.peer("a"))  # noqa: B023
            await stop(b)
            await until(lambda: not a.peer("b"))
        await stop(a)

    run(scenario(), 20)


def test_peer_that_knows_the_address__is_left_to_dial():
    async def scenario():
        nodes = specs("a", "b")
        a, b = make_links("a", nodes), make_links("b", nodes)
        await a.start()
        await b.start()
        await until(lambda: a.peer("b") and b.peer("a"))
        await asyncio.sleep(1.2)
        assert [link.dialer for link in a.connections] == [None]
        assert len(b.connections) == 1
        await stop(a, b)

    run(scenario(), 20)


def test_learned_node_is_forgotten__is_no_longer_dialed(monkeypatch):
    monkeypatch.setattr(links_module, "FALLBACK_DIAL_AFTER_S", 0.02)

    async def scenario():
        nodes = specs("a", "b", "c")
        b = make_links("b", nodes[1:2])
        await b.start()
        for _ in range(2):
            b.learn([nodes[0], nodes[2]])
            assert b.links().keys() == {task.get_name() for task in b._dialers} == {"a", "c"}
            b.learn([])
            assert b.links() == {}
            await until(lambda: not b._dialers)
        await stop(b)

    run(scenario(), 20)


def test_both_dial_at_the_same_moment__one_connection_and_no_call_is_lost(monkeypatch):
    monkeypatch.setattr(links_module, "FALLBACK_DIAL_AFTER_S", 0.0)

    async def scenario():
        for turn in range(40):
            nodes = specs("a", "b")
            a, b = make_links("a", nodes), make_links("b", nodes)
            lost = []
            for links in (a, b):
                links.on_call("echo", lambda peer, body, reply: reply(200, body))
                links.on_link(lambda node_id, up, reason: up or lost.append((node_id, reason)))  # noqa: B023
            first, second = (a, b) if turn % 2 else (b, a)
            await first.start()
            await second.start()
            await until(lambda: a.peer("b") or b.peer("a"))  # noqa: B023
            calls = [a.call("b", "echo", b"1", 5_000)] if a.peer("b") else []
            calls += [b.call("a", "echo", b"1", 5_000)] if b.peer("a") else []
            assert await asyncio.gather(*calls) == [b"1"] * len(calls)
            await until(lambda: a.peer("b") and b.peer("a"))  # noqa: B023
            await asyncio.sleep(0.01)
            assert lost == []
            await stop(a, b)

    run(scenario(), 20)
