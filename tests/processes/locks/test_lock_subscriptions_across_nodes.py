"""Lock event subscriptions on real nodes, across a leader crash and when switching nodes."""

import asyncio
import threading
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing
from typing import Any

import aiohttp
import msgspec
import pytest

from helpers.clients.lock_requests import events, newest, session
from helpers.processes.dss_up import Cluster, request
from helpers.waiting import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

Event = dict[str, Any]


class Load(threading.Thread):
    """A thread that acquires and releases one lock after another, rotating over the given nodes."""

    def __init__(self, urls: list[str], prefix: str) -> None:
        super().__init__(daemon=True)
        self.tokens: dict[str, int] = {}
        """The token of each lock whose acquire and release were both acknowledged, by name."""
        self._urls, self._prefix = urls, prefix
        self._sessions = [session(url) for url in urls]
        self._stopped = threading.Event()

    def run(self) -> None:
        number = 0
        while not self._stopped.is_set():
            at = number % len(self._urls)
            name = f"{self._prefix}{number}"
            path = f"{self._urls[at]}/v1/locks/{name}"
            body = {"session": self._sessions[at]}
            got = request("POST", f"{path}/acquire", body, timeout=10)
            if got.status == 200:
                release_body = body | {"token": got.body["token"]}
                if request("POST", f"{path}/release", release_body, timeout=10).status == 200:
                    self.tokens[name] = got.body["token"]
            number += 1

    def end(self) -> None:
        self._stopped.set()
        self.join(30)
        assert not self.is_alive()


class Subscriber:
    """A subscriber that can switch nodes. It keeps the events received and the index to resume
    from.
    """

    def __init__(self, prefix: str, since: int) -> None:
        self.prefix, self.index = prefix, since
        self.received: list[Event] = []

    async def follow(self, url: str, enough: Callable[[], bool]) -> None:
        """Receive events from `url` until `enough()` is true, and then disconnect mid-stream."""
        while not enough():
            async with aclosing(self._pushes(url)) as pushes:
                async for event, batch in pushes:
                    if event == "events_end":
                        break
                    self.received += batch
                    if enough():
                        return

    async def _pushes(self, url: str) -> AsyncGenerator[tuple[str, list[Event]]]:
        args = {"prefix": self.prefix, "since": self.index}
        async with (
            aiohttp.ClientSession() as http,
            http.ws_connect(f"{url}/v1/locks:stream") as stream,
        ):
            await stream.send_bytes(msgspec.msgpack.encode([[1, "events", args]]))
            while True:
                message = await stream.receive_bytes(timeout=20)
                for number, status, body in msgspec.msgpack.decode(message):
                    if status == 503:  # the node does not know the new leader yet
                        await asyncio.sleep(0.1)
                        return
                    assert status == 200, body
                    if number:
                        assert body == {"subscription": 1, "index": self.index}
                        continue
                    self.index = body["index"]
                    yield body["event"], body.get("events", [])


def test_subscription_across_a_leader_crash__resumes_without_gaps_or_duplicates(
    cluster: Cluster,
) -> None:
    leader = cluster.lock_leader()
    one, other = (cluster.url(name) for name in cluster.names("lock") if name != leader)
    since = max(newest(url) for url in (one, other))
    load = Load([one, other], "es-")
    subscriber = Subscriber("es-", since)

    def kill() -> None:
        cluster.kill(leader)
        wait_until("a new leader is elected", lambda: cluster.lock_leader() != leader, 30)

    async def scenario() -> None:
        await subscriber.follow(one, lambda: len(subscriber.received) >= 20)
        killing = asyncio.create_task(asyncio.to_thread(kill))
        await subscriber.follow(one, killing.done)
        await killing
        seen = len(subscriber.received)
        await subscriber.follow(other, lambda: len(subscriber.received) >= seen + 20)
        await subscriber.follow(one, lambda: len(subscriber.received) >= seen + 40)
        await asyncio.to_thread(load.end)
        last = max(load.tokens.values())
        await subscriber.follow(
            other,
            lambda: any(
                event["event"] == "released" and event["token"] == last
                for event in subscriber.received
            ),
        )

    load.start()
    asyncio.run(asyncio.wait_for(scenario(), 90))
    assert not any(event["event"] == "gap" for event in subscriber.received)
    numbers = [event["index"] for event in subscriber.received]
    assert numbers == sorted(set(numbers)), "an event was delivered twice"
    received = [(event["event"], event["name"], event["token"]) for event in subscriber.received]
    for name, token in load.tokens.items():
        assert ("granted", name, token) in received
        assert ("released", name, token) in received
    without_age = [event | {"ago_ms": 0} for event in subscriber.received]
    for url in (one, other):
        by_sse = events(url, "es-", since, len(numbers))
        assert [event | {"ago_ms": 0} for event in by_sse] == without_age
