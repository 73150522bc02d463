"""A grant to a disconnected client is released, unless a retry of the request can still get it."""

import asyncio

import aiohttp
import pytest

from dss.base.tasks import TaskSet
from dss.server.api.locks import operations as api
from dss.server.api.locks.stream import LockStream
from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Release,
    Upgrade,
)
from dss.server.services.locks import disconnects
from dss.server.services.locks.disconnects import releases_for
from dss.server.services.locks.service import LockService
from helpers.clients.packed_commands import acquire, create, requests_of
from helpers.fakes.lock_dependencies import FakeConsensus, ListSink
from helpers.fakes.transport import FakeTransport
from helpers.in_process.lock_machine import sid
from helpers.in_process.lock_server import keyed, post, server, session_of
from helpers.waiting import run, until


@pytest.fixture(autouse=True)
def short_grace_period(monkeypatch):
    monkeypatch.setattr(disconnects, "RECONNECT_GRACE_MS", 50)
    monkeypatch.setattr(api, "DISCONNECT_POLL_INTERVAL_S", 0.02)


async def hang_up_while_waiting(http, consensus, path, body, key=""):
    """Send a request, disconnect while it waits, and let the node notice the disconnect."""
    async with aiohttp.ClientSession(http._base_url) as other:
        send_request = keyed(other, path, body, key) if key else post(other, path, body)
        request = asyncio.create_task(send_request)
        await until(lambda: consensus.lock_machine.waiting)
        request.cancel()
        with pytest.raises(asyncio.CancelledError):
            await request


def run_with_server(test):
    async def inside():
        async with server() as (consensus, http, _):
            await test(consensus, http)

    run(inside())


@pytest.mark.parametrize("dedup", ["plain", "key", "seq"])
def test_granted_after_its_client_disconnected__is_released_unless_a_retry_may_come(dedup):
    async def test(consensus, http):
        one, two = await session_of(http), await session_of(http)
        _, held = await post(http, "/v1/locks/a/acquire", {"session": one})
        body = {"session": two, "wait_ms": 30_000} | ({"seq": 1} if dedup == "seq" else {})
        key = "k" if dedup == "key" else ""
        await hang_up_while_waiting(http, consensus, "/v1/locks/a/acquire", body, key)
        # The lock is granted before the grace period ends and the wait is cancelled.
        await post(http, "/v1/locks/a/release", {"session": one, "token": held["token"]})
        assert consensus.lock_machine.held == 1
        if dedup == "plain":
            await until(lambda: not consensus.lock_machine.held)
            return
        await asyncio.sleep(0.3)
        assert consensus.lock_machine.held == 1
        again = await keyed(http, "/v1/locks/a/acquire", body, key or "x" * (dedup != "seq"))
        assert again[0] == 200
        assert consensus.lock_machine.describe("a", 0)["holders"][0]["count"] == 1

    run_with_server(test)


def test_client_reacquires_before_the_cleanup__its_new_hold_stays():
    async def test(consensus, http):
        one, two = await session_of(http), await session_of(http)
        _, held = await post(http, "/v1/locks/a/acquire", {"session": one})
        body = {"session": two, "wait_ms": 30_000}
        await hang_up_while_waiting(http, consensus, "/v1/locks/a/acquire", body)
        await post(http, "/v1/locks/a/release", {"session": one, "token": held["token"]})
        status, mine = await post(http, "/v1/locks/a/acquire", body)
        assert status == 200
        lock = consensus.lock_machine.find_lock("a")
        await until(lambda: next(iter(lock.holders.values())).count == 1)
        released = {"session": two, "token": mine["token"]}
        assert (await post(http, "/v1/locks/a/release", released))[0] == 200
        assert consensus.lock_machine.held == 0

    run_with_server(test)


def test_undelivered_multi_lock_grant__all_locks_are_released():
    async def test(consensus, http):
        one, two = await session_of(http), await session_of(http)
        _, held = await post(http, "/v1/locks/a/acquire", {"session": one})
        body = {"session": two, "locks": ["a", "b"], "wait_ms": 30_000}
        await hang_up_while_waiting(http, consensus, "/v1/locks:acquire", body)
        await post(http, "/v1/locks/a/release", {"session": one, "token": held["token"]})
        assert consensus.lock_machine.held == 2
        await until(lambda: not consensus.lock_machine.held)

    run_with_server(test)


def test_undelivered_upgrade__stays_with_its_session():
    async def test(consensus, http):
        one, two = await session_of(http), await session_of(http)
        shared = {"mode": "shared"}
        _, first = await post(http, "/v1/locks/a/acquire", {"session": one, **shared})
        _, second = await post(http, "/v1/locks/a/acquire", {"session": two, **shared})
        body = {"session": two, "token": second["token"], "wait_ms": 30_000}
        await hang_up_while_waiting(http, consensus, "/v1/locks/a/upgrade", body)
        await post(http, "/v1/locks/a/release", {"session": one, "token": first["token"]})
        assert consensus.lock_machine.find_lock("a").mode == "exclusive"
        await asyncio.sleep(3 * disconnects.RECONNECT_GRACE_MS / 1_000)
        assert consensus.lock_machine.find_lock("a").mode == "exclusive"

    run_with_server(test)


def test_immediate_grant_to_a_disconnected_client__is_released():
    async def test(consensus, http):
        me = await session_of(http)
        consensus.held = []
        async with aiohttp.ClientSession(http._base_url) as other:
            request = asyncio.create_task(post(other, "/v1/locks/a/acquire", {"session": me}))
            await until(lambda: consensus.held)
            request.cancel()
        await asyncio.sleep(0.05)
        consensus.release_held()
        assert consensus.lock_machine.held == 1
        await until(lambda: not consensus.lock_machine.held)

    run_with_server(test)


def test_releases_for__undo_the_grant_and_nothing_else():
    me = sid(1)
    granted = {"token": 7}
    assert releases_for(Acquire(me, "a", owner="o"), granted) == [Release(me, "a", 7, "o")]
    assert releases_for(Upgrade(me, "a", 5), granted) == [], "a reconnected client may rely on it"
    confirmed = Acquire(me, "a", owner="o", confirm_ms=5_000)
    assert releases_for(confirmed, granted) == [], "it expires by itself unless confirmed"
    many = {"locks": [{"name": "a", "token": 7}, {"name": "b", "token": 8}]}
    wanted = AcquireMany(me, ["a", "b"])
    assert releases_for(wanted, many) == [Release(me, "a", 7), Release(me, "b", 8)]


@pytest.mark.parametrize("seq", [0, 1])
def test_stream_breaks_before_its_grant__it_is_released_unless_it_has_a_seq(seq):
    async def scenario():
        consensus = FakeConsensus()
        service = LockService(consensus, FakeTransport(), read_timeout_ms=50)
        holder, stream = ListSink(), LockStream(service, ListSink())
        service.submit_stream(holder, requests_of([create(1, 1), acquire(2, 1), create(3, 2)]))
        stream.submit(requests_of([acquire(4, 2, wait_ms=30_000, seq=seq)]), None)
        stream.end()
        token = holder.responses[2][1]["token"]
        release = {"session": sid(1), "name": "a", "token": token}
        service.submit_stream(holder, requests_of([[5, "release", release]]))
        assert consensus.lock_machine.held == 1
        await asyncio.sleep(0.15)
        assert consensus.lock_machine.held == seq
        await service.stop()

    asyncio.run(scenario())


def test_release_without_a_quorum__is_retried(monkeypatch):
    monkeypatch.setattr(disconnects, "RELEASE_BACKOFF_S", (0.0, 0.01, 0.01))
    tried = []

    async def write(command, key):
        tried.append((command, key))
        return (503, {}) if len(tried) == 1 else (504, {}) if len(tried) == 2 else (200, {})

    async def scenario():
        gone = disconnects.DisconnectCleanup(FakeConsensus(), write, TaskSet())
        gone.on_undelivered_grant(Acquire(sid(1), "a"), {"token": 3})
        await asyncio.sleep(0.2)

    asyncio.run(scenario())
    [first, *others] = tried
    assert first[0] == Release(sid(1), "a", 3)
    assert others == [first, first], "retries use one key, so it is executed once"
    assert len(first[1]) == 32
