"""A reconnecting client adds little load, because all clients of a node reconnect together."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from dss.client.transport import connector, health
from dss.client.transport.discovery import LATE_REFRESH_S, Nodes
from dss.client.transport.stream import Stream
from helpers.instant_timers import instant

URLS = [f"http://127.0.0.1:{port}" for port in (1, 2, 3)]


async def discovered():
    listed = [{"id": url, "role": "lock", "url": url} for url in URLS]
    nodes = Nodes(Mock(closed=False), URLS)
    nodes._get_all = AsyncMock(
        return_value={url: {"node_id": url, "nodes": listed} for url in URLS}
    )
    await nodes.refresh()
    nodes._get_all.reset_mock()
    return nodes


@instant
async def test_lock_node_fails__its_clients_spread_and_postpone_their_discovery():
    clients = [await discovered() for _ in range(40)]
    for nodes in clients:
        nodes.health["lock"].avoid(URLS[0])
    assert {(await nodes.locks_to_connect())[0] for nodes in clients} == set(URLS[1:])
    assert not any(nodes._get_all.called for nodes in clients)
    await clients[0].locks_to_connect()
    assert clients[0]._get_all.called
    await asyncio.sleep(LATE_REFRESH_S[1] + 1)
    assert all(nodes._get_all.called for nodes in clients)


@instant
async def test_nodes_are_too_busy_for_handshakes__a_search_sends_one_to_each(monkeypatch):
    handshakes, open_websocket = [], connector.open_websocket

    async def hang(http, url, *others):
        if url not in URLS:  # The thread of an earlier test's client is reconnecting.
            return await open_websocket(http, url, *others)
        handshakes.append(url)
        return await asyncio.Event().wait()

    monkeypatch.setattr(connector, "open_websocket", hang)
    search = connector.Connector(await discovered(), "lock", "", {}, int, None)
    assert await search.connect(URLS * 3) is None
    assert handshakes == URLS


@pytest.mark.parametrize(("handshake_s", "is_spared"), [(0.01, False), (0.3, True)])
@instant
async def test_slow_reconnect__probes_and_searches_are_postponed(
    monkeypatch, handshake_s, is_spared
):
    loop, ends = asyncio.get_running_loop(), []

    async def open_to_node_that_only_pongs(*_):
        await asyncio.sleep(handshake_s)
        end = Mock(loop=loop, closed=loop.create_future(), unsent_bytes=0, is_in_message=False)
        end.is_sending = lambda: False
        end.ping = lambda _: setattr(end, "last_read_s", loop.time())
        end.close = end.closed.set_result
        ends.append(end)
        return Mock(end=end, installation="", has_admission=False)

    monkeypatch.setattr(connector, "open_websocket", open_to_node_that_only_pongs)
    stream = Stream(URLS, nodes=await discovered())
    stream.notify("session.keepalive", {"session": "s"})
    await asyncio.sleep(0.4)
    ends.pop().close(1006)
    await asyncio.sleep(0.1)
    stream.notify("session.keepalive", {"session": "s"})
    await asyncio.sleep(3)
    assert (len(ends) == ends[0].send.call_count == 1) == is_spared
    await asyncio.sleep(health.BUSY_S)
    assert len(ends) > 1
    await stream.close()
