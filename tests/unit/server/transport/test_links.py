"""Tests peer links over TCP: authentication, call outcomes and connection loss."""

import asyncio
import logging
import socket
import time
from functools import partial

import msgspec
import pytest
import uvloop

from dss.base.errors import Indeterminate, Invalid, RemoteError, Unavailable
from dss.server.common import internal_limits
from dss.server.config.nodes import NodeSpec
from dss.server.transport import dialer
from dss.server.transport import link as link_module
from dss.server.transport import links as links_module
from dss.server.transport.multiplexer import PEER_WINDOW_BYTES_MIN
from dss.server.transport.wire import Cast, decode_messages, encode_frames
from helpers.in_process.links import OpenLinks
from helpers.in_process.raft_nodes import identity, make_links, specs
from helpers.processes.free_ports import free_port
from helpers.waiting import run, until

LOOPS = pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop])
"""The event loops to test. uvloop and asyncio treat writes to a closed transport differently."""


async def pair(**b_options):
    nodes = specs("a", "b")
    a, b = make_links("a", nodes), make_links("b", nodes, **b_options)
    await a.start()
    await b.start()
    return a, b


async def stop(*every):
    for links in every:
        await links.stop()
    await asyncio.sleep(0.01)


async def connected():
    a, b = await pair()
    await until(lambda: a.peer("b") and b.peer("a"))
    return a, b


@pytest.mark.parametrize(
    ("credentials", "expected"),
    [
        ({"secret": b"x" * 32}, "CLUSTER_SECRET"),
        ({"cluster": "other"}, "this is cluster 'test'"),
    ],
)
def test_dialer_with_wrong_credentials__is_refused_with_the_reason(credentials, expected):
    async def scenario():
        a, b = await pair(**credentials)
        await until(lambda: expected in b.links()["a"]["reason"])
        assert a.peer("b") is None
        assert b.peer("a") is None
        await stop(a, b)

    run(scenario())


@pytest.mark.parametrize("first", [0, 1])
def test_rolling_secret_rotation__links_stay_up_and_new_ones_connect(first):
    """The rotation works whichever node reloads the secret first. Node b is the dialer."""

    async def scenario():
        new = b"n" * 32
        both = a, b = await connected()
        assert both[first].use_secret(new)
        assert not both[first].use_secret(new)
        assert a.peer("b"), "the link stays"
        for _ in range(2):  # the second time both have it
            made = a.up["b"]
            b.up["a"].close("broken for a test")
            await until(lambda made=made: a.up.get("b") not in (None, made) and b.peer("a"))
            both[1 - first].use_secret(new)
        assert {links.identity.previous_secret for links in both} == {b"s" * 32}
        await stop(a, b)

    run(scenario())


def test_secret_before_the_previous_one__refused():
    async def scenario():
        a, b = await pair()
        await until(lambda: b.peer("a"))
        a.use_secret(b"n" * 32)
        a.use_secret(b"m" * 32)
        b.up["a"].close("broken for a test")
        await until(lambda: "CLUSTER_SECRET" in b.links()["a"]["reason"])
        await stop(a, b)

    run(scenario())


def test_unknown_node_dials__refused():
    async def scenario():
        nodes = specs("a", "z")
        a = OpenLinks(identity("a"), nodes[0], "127.0.0.1", [nodes[0]])
        z = make_links("z", nodes)
        await a.start()
        await z.start()
        await until(lambda: "in no peer list" in z.links()["a"]["reason"])
        assert z.peer("a") is None
        await stop(a, z)

    run(scenario())


def test_dialed_address_is_another_node__refused():
    async def scenario():
        nodes = specs("a", "b", "c")
        wrong = [nodes[0], NodeSpec("b", "127.0.0.1", 1, nodes[0].peer_port), nodes[2]]
        a = make_links("a", nodes)
        c = OpenLinks(identity("c"), nodes[2], "127.0.0.1", wrong)
        await a.start()
        await c.start()
        await until(lambda: "this is node 'a'" in c.links()["b"]["reason"])
        assert c.peer("b") is None
        await stop(a, c)

    run(scenario())


def test_oversized_frame__that_connection_ends():
    async def scenario():
        a, b = await connected()
        link = b.up["a"]
        link.transport.write((internal_limits.FRAME_BYTES_MAX + 1).to_bytes(4, "big"))
        await until(lambda: b.up.get("a") is not link)
        await until(lambda: b.peer("a") is not None)
        await stop(a, b)

    run(scenario())


def test_oversized_first_message__closed_before_it_is_read():
    async def scenario():
        nodes = specs("a", "b")
        a = make_links("a", nodes)
        await a.start()
        reader, writer = await asyncio.open_connection("127.0.0.1", nodes[0].peer_port)
        writer.write((1_000_000).to_bytes(4, "big"))
        assert await asyncio.wait_for(_rest(reader), 60) == b""
        writer.close()
        await stop(a)

    run(scenario())


async def _rest(reader):
    try:
        return await reader.read()
    except ConnectionResetError:
        return b""


def test_call__returns_the_result_or_the_handlers_error():
    async def scenario():
        a, b = await connected()

        def broken(peer, body, reply):
            raise KeyError("a defect")

        def refuses(peer, body, reply):
            raise Invalid("no such thing", field="x")

        a.on_call("echo", lambda peer, body, reply: reply(200, peer.node_id.encode() + body))
        a.on_call("refuses", refuses)
        a.on_call("broken", broken)
        assert await b.call("a", "echo", b"!", 1_000) == b"b!"
        with pytest.raises(RemoteError) as refused:
            await b.call("a", "refuses", b"", 1_000)
        assert (refused.value.status, refused.value.code) == (422, "invalid")
        with pytest.raises(RemoteError) as failed:
            await b.call("a", "broken", b"", 1_000)
        assert failed.value.status == 500
        assert b.peer("a") is not None, "a handler's defect must not break the link"
        with pytest.raises(RemoteError) as unknown:
            await b.call("a", "nothing", b"", 1_000)
        assert unknown.value.status == 503
        await stop(a, b)

    run(scenario())


def test_call_without_a_response__indeterminate_after_its_timeout():
    async def scenario():
        a, b = await connected()
        a.on_call("silent", lambda peer, body, reply: None)
        with pytest.raises(Indeterminate, match="in time"):
            await b.call("a", "silent", b"", 50)
        assert not b._calls
        await stop(a, b)

    run(scenario())


def test_link_breaks_during_a_call__indeterminate_then_it_reconnects():
    async def scenario():
        a, b = await connected()
        changes = []
        b.on_link(lambda node, up, reason: changes.append(up))
        a.on_call("silent", lambda peer, body, reply: a.up["b"].close("cut"))
        with pytest.raises(Indeterminate, match="broke"):
            await b.call("a", "silent", b"", 5_000)
        assert changes == [False]
        await until(lambda: changes == [False, True])
        await stop(a, b)

    run(scenario())


def test_call_without_a_link__unavailable_at_once():
    async def scenario():
        b = make_links("b", specs("a", "b"))
        with pytest.raises(Unavailable, match="cannot be reached"):
            await b.call("a", "echo", b"", 1_000)

    run(scenario())


def test_late_reply_after_the_caller_restarted__is_not_sent_to_the_new_process():
    async def scenario():
        nodes = specs("a", "b")
        a, b = make_links("a", nodes), make_links("b", nodes)
        replies = []
        a.on_call("slow", lambda peer, body, reply: replies.append(reply))
        await a.start()
        await b.start()
        await until(lambda: a.peer("b") and b.peer("a"))
        first = b.call("a", "slow", b"", 5_000)
        await until(lambda: len(replies) == 1)
        await b.stop()
        with pytest.raises(Indeterminate):
            await first
        await until(lambda: a.peer("b") is None)
        again = make_links("b", nodes)
        await again.start()
        await until(lambda: a.peer("b") and again.peer("a"))
        second = again.call("a", "slow", b"", 5_000)
        await until(lambda: len(replies) == 2)
        replies[0](200, b"for the dead process")
        replies[1](200, b"for the living one")
        assert await second == b"for the living one"
        await stop(a, again)

    run(scenario())


def test_peer_that_does_not_read__link_is_closed_and_calls_fail(monkeypatch):
    async def scenario():
        a, b = await connected()
        monkeypatch.setattr("dss.server.common.internal_limits.PEER_OUTBOX_BYTES_MAX", 1_000_000)
        a.up["b"].transport.pause_reading()
        future = b.call("a", "echo", b"", 5_000)
        for _ in range(40):
            b.cast("a", "big", bytes(1_000_000))
            b.flush()
        with pytest.raises(Indeterminate, match="is not reading"):
            await future
        assert b.dropped > 0
        await stop(a, b)

    run(scenario())


@pytest.mark.parametrize("event", ["renewal", "shutdown"])
def test_connection_ends_with_a_message_half_sent__all_messages_arrive(event, monkeypatch):
    monkeypatch.setattr(
        "dss.server.transport.multiplexer.PEER_WINDOW_BYTES_MAX", PEER_WINDOW_BYTES_MIN
    )
    monkeypatch.setattr(links_module, "DRAIN_POLLS_MAX", 1_000)

    async def scenario():
        a, b = await connected()
        bodies, received, old = [bytes(4_000_000), b"last"], [], b.up["a"]
        a.on_cast("m", lambda peer, body: received.append(body))
        for body in bodies:
            b.cast("a", "m", body)
        if event == "renewal":
            await b._renewals._dial(old, may_be_plain=True)
            assert b.up["a"] is not old
        else:
            await b.stop()
        await until(lambda: received == bodies)
        await stop(a, b)

    run(scenario())


def test_undecodable_frame__the_link_ends():
    async def scenario():
        a, b = await connected()
        link = b.up["a"]
        body = msgspec.msgpack.encode([[99, "?"]])
        link.transport.write(len(body).to_bytes(4, "big") + body)
        await until(lambda: b.up.get("a") is not link)
        await stop(a, b)

    run(scenario())


def test_bad_host_name__dialer_keeps_retrying():
    async def scenario():
        nodes = [NodeSpec("a", "x" * 70 + ".", 1, free_port()), specs("b")[0]]
        b = make_links("b", nodes)
        await b.start()
        await until(lambda: b.links()["a"]["reason"] != "not connected yet")
        assert b._dialers.is_running("a")
        await stop(b)

    run(scenario())


def test_batch_above_the_frame_limit__is_split_into_frames(monkeypatch):
    monkeypatch.setattr("dss.server.common.internal_limits.FRAME_BYTES_MAX", 1_000)
    casts = [Cast("m", bytes(300)) for _ in range(10)]
    data = encode_frames(casts)
    seen = 0
    while data:
        size = int.from_bytes(data[:4], "big")
        assert size <= 1_000
        seen += len(decode_messages(data[4 : 4 + size]))
        data = data[4 + size :]
    assert seen == 10


def test_names_that_fail_hang_and_then_resolve__dialed_each_time_and_quietly(monkeypatch, caplog):
    """A pod's name does not resolve until it runs, and DNS may be slow. Neither is an error."""

    async def scenario():
        loop = asyncio.get_running_loop()
        real, lookups = loop.getaddrinfo, []
        outcomes = [
            socket.gaierror(socket.EAI_NONAME, "Name or service not known"),
            socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"),
            asyncio.Event(),  # never set: a resolver that does not answer
        ]

        async def getaddrinfo(host, *args, **kwargs):
            if host != "a.nodes.ns.svc":
                return await real(host, *args, **kwargs)
            lookups.append(time.monotonic())
            outcome = outcomes[len(lookups) - 1] if len(lookups) <= len(outcomes) else None
            if isinstance(outcome, OSError):
                raise outcome
            if outcome is not None:
                await outcome.wait()
            return await real("127.0.0.1", *args, **kwargs)

        monkeypatch.setattr(loop, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr(dialer, "RESOLVE_TIMEOUT_S", 0.3)
        monkeypatch.setattr(links_module, "FALLBACK_DIAL_AFTER_S", 60.0)  # keep a from dialing
        nodes = specs("a", "b")
        a = make_links("a", nodes)
        named = [NodeSpec("a", "a.nodes.ns.svc", nodes[0].port, nodes[0].peer_port), nodes[1]]
        b = make_links("b", named)
        await a.start()
        await b.start()
        await until(lambda: "not known" in b.links()["a"]["reason"])
        await until(lambda: a.peer("b") and b.peer("a"))
        assert len(lookups) == 4
        assert lookups[3] - lookups[2] >= 0.3
        b.up["a"].close("the pod was replaced")
        await until(lambda: len(lookups) == 5)
        await until(lambda: b.peer("a"))
        await stop(a, b)

    with caplog.at_level(logging.INFO):
        run(scenario())
    assert {record.levelname for record in caplog.records} == {"INFO"}


def test_unresponsive_address__times_out_and_the_next_one_is_tried(monkeypatch):
    """A dead pod's address neither accepts nor refuses connections, and a name may have two."""

    async def scenario():
        loop = asyncio.get_running_loop()
        connect, tried = loop.sock_connect, []

        async def getaddrinfo(host, port, **kwargs):
            both = ("192.0.2.1", "127.0.0.1")
            return [(socket.AF_INET, 0, 0, "", (address, port)) for address in both]

        async def sock_connect(sock, address):
            tried.append(address[0])
            if address[0] == "192.0.2.1":
                await asyncio.Event().wait()
            await connect(sock, address)

        monkeypatch.setattr(dialer, "DIAL_TIMEOUT_S", 0.1)
        monkeypatch.setattr(loop, "getaddrinfo", getaddrinfo)
        monkeypatch.setattr(loop, "sock_connect", sock_connect)
        nodes = specs("a", "b")
        b = make_links("b", nodes)
        await b.start()
        await until(lambda: tried == ["192.0.2.1", "127.0.0.1"])
        await until(lambda: b.links()["a"]["reason"] == "connection refused")
        a = make_links("a", nodes)
        monkeypatch.setattr(loop, "getaddrinfo", type(loop).getaddrinfo.__get__(loop))
        await a.start()
        await until(lambda: b.peer("a"))
        await stop(a, b)

    run(scenario())


@LOOPS
def test_event_loop_stalls_while_connecting__dial_timeout_does_not_close_the_link(
    monkeypatch, loop
):
    """A node that starts with a lot of data can block its loop for longer than the dial timeout."""

    async def scenario():
        monkeypatch.setattr(dialer, "DIAL_TIMEOUT_S", 0.05)
        made, links_made = link_module.Link.connection_made, []

        def connection_made(link, transport):
            made(link, transport)
            if link.dialer:
                links_made.append(link)
                time.sleep(0.1)

        monkeypatch.setattr(link_module.Link, "connection_made", connection_made)
        a, b = await connected()
        await asyncio.sleep(0.1)
        assert links_made == [b.up["a"]]
        await stop(a, b)

    run(scenario(), loop_factory=loop)


@LOOPS
def test_transport_closed_without_notification__link_closes_and_send_does_not_raise(
    monkeypatch, loop
):
    """When cancelled late, uvloop's create_connection closes the transport with no callback."""

    async def scenario():
        a, b = await connected()
        made, links_made = link_module.Link.connection_made, []

        def connection_made(link, transport):
            made(link, transport)
            if link.dialer:
                links_made.append(link)
                dial.cancel()

        monkeypatch.setattr(link_module.Link, "connection_made", connection_made)
        factory = partial(link_module.Link, b, "a")
        dial = asyncio.ensure_future(
            asyncio.get_running_loop().create_connection(factory, "127.0.0.1", a._me.peer_port)
        )
        await asyncio.wait([dial])
        assert dial.cancelled()
        (link,) = links_made
        link.outbox.append(Cast("m", b"too late"))
        link.flush()
        await link.closed
        link.outbox.append(Cast("m", b"later still"))
        link.flush()
        assert b.peer("a"), "the other link has nothing to do with it"
        await stop(a, b)

    run(scenario(), loop_factory=loop)


@LOOPS
def test_peer_resets_the_connection_during_a_write__send_does_not_raise(loop):
    async def scenario():
        a, b = await connected()
        link = b.up["a"]
        a.up["b"].transport.pause_reading()
        call = b.call("a", "echo", b"", 5_000)
        while not link.multiplexer.queued_bytes:
            b.cast("a", "big", bytes(1_000_000))
            b.flush()
        a.up["b"].close("reset for a test")
        while not link.closed.done():
            b.cast("a", "big", bytes(1_000))
            b.flush()
            await asyncio.sleep(0)
        with pytest.raises(Indeterminate, match="link to a broke"):
            await call
        await until(lambda: a.peer("b") and b.peer("a"))
        await stop(a, b)

    run(scenario(), loop_factory=loop)


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="Linux only")
def test_established_links__the_kernel_finds_a_vanished_peer_within_five_seconds():
    async def scenario():
        a, b = await connected()
        for link in (a.up["b"], b.up["a"]):
            sock = link.transport.get_extra_info("socket")
            assert sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 5_000
            idle, every, count = (
                sock.getsockopt(socket.IPPROTO_TCP, option)
                for option in (socket.TCP_KEEPIDLE, socket.TCP_KEEPINTVL, socket.TCP_KEEPCNT)
            )
            assert idle + every * count <= 5
        await stop(a, b)

    run(scenario())
