"""Redaction of session ids from everyone but their client and administrators; incremental reads."""

import asyncio
from hashlib import sha256

import pytest

from dss.server.api.common.auth import Guard
from dss.server.api.locks.stream import LockStream
from dss.server.config.nodes import TokenSpec
from dss.server.core.locks.commands import Acquire
from dss.server.core.locks.history import HISTORY_PER_LOCK_MAX
from dss.server.core.locks.machine import LockMachine
from dss.server.core.locks.views import list_in_steps
from dss.server.services.locks.redaction import redact_result
from dss.server.services.locks.service import LockService
from helpers.clients.packed_commands import acquire, create, requests_of
from helpers.fakes.lock_dependencies import FakeConsensus, ListSink
from helpers.fakes.transport import FakeTransport
from helpers.in_process.lock_machine import World, sid
from helpers.in_process.lock_server import get, post, server, session_of
from helpers.waiting import until

TOKENS = [
    TokenSpec(name, sha256(name.encode()).hexdigest(), role)
    for name, role in (("ops", "admin"), ("app", "client"))
]


@pytest.mark.parametrize("token", ["", "app", "ops"])
def test_http__other_clients_see_a_short_id_and_an_administrator_the_full_id(token):
    async def run():
        guard = Guard(TOKENS) if token else None
        async with asyncio.timeout(60), server(guard) as (consensus, http, _):
            if token:
                http.headers["Authorization"] = f"Bearer {token}"
            one, two = await session_of(http), await session_of(http)
            await post(http, "/v1/locks/a/acquire", {"session": one})
            request = {"session": two, "owner": "task", "wait_ms": 900}
            waiting = asyncio.create_task(post(http, "/v1/locks/a/acquire", request))
            await until(lambda: consensus.lock_machine.waiting)
            whole = token == "ops"
            for path in ("/v1/locks/a", "/v1/locks/a/explain"):
                _, found = await get(http, path)
                [holder], [waiter] = found["holders"], found["waiters"]
                assert holder["session"] == (one if whole else one[:8])
                assert holder["owner"] == (one if whole else "")
                assert waiter["session"] == (two if whole else two[:8])
                assert waiter["owner"] == "task"
                assert whole or one not in str(found)
            for path in ("/v1/locks", "/v1/locks/a/history"):
                assert one not in str(await get(http, path))
            status, mine = await get(http, f"/v1/sessions/{one}")
            assert (status, mine["session"]) == (200, one), "the full id gives access"
            await post(http, "/v1/locks/a/cancel", {"session": two, "owner": "task"})
            await waiting

    asyncio.run(run())


def deadlocked():
    """Deadlock sessions 1 and 2 on locks `a` and `b`, with session 2 as the victim."""
    world = World(sessions=2)
    world.token(1, "a")
    world.token(2, "b")
    world.wait(1, "b")
    return world, Acquire(sid(2), "a", "exclusive", 5_000, seq=1)


def test_deadlock__its_cycle_is_redacted_and_the_stored_result_is_unchanged():
    world, send_request = deadlocked()
    world.do(send_request)
    wake = world.wakes()[world.index]
    status, body = redact_result((wake.status, wake.body))
    assert (status, body["code"]) == (409, "deadlock")
    assert [(step["session"], step["owner"]) for step in body["cycle"]] == [
        (sid(2)[:8], ""),
        (sid(1)[:8], ""),
    ]
    assert sid(1) not in str(body)
    assert world.do(send_request) == (wake.status, wake.body)
    assert wake.body["cycle"][1]["session"] == sid(1)
    assert redact_result((200, {"cycle": 1})) == (200, {"cycle": 1})


def test_stream__deadlocks_and_descriptions_show_short_ids():
    async def scenario():
        service = LockService(FakeConsensus(), FakeTransport(), read_timeout_ms=50)
        sink = ListSink()
        stream = LockStream(service, sink)
        stream.submit(
            requests_of([create(1, 1), create(2, 2), acquire(3, 1), acquire(4, 2, "b")]), None
        )
        stream.submit(
            requests_of([acquire(5, 1, "b", wait_ms=5_000), acquire(6, 2, wait_ms=5_000)]), None
        )
        assert sink.responses[6][1]["code"] == "deadlock"
        assert sid(1) not in str(sink.responses[6])
        stream.submit(requests_of([[7, "get", {"name": "a"}], [8, "explain", {"name": "b"}]]), None)
        await asyncio.sleep(0.01)
        assert sink.responses[7][1]["holders"][0]["session"] == sid(1)[:8]
        assert sid(2) not in str(sink.responses[8])
        await service.stop()

    asyncio.run(scenario())


def test_self_deadlock_by_http__shows_its_own_short_id():
    async def run():
        async with asyncio.timeout(60), server() as (_, http, _app):
            me = await session_of(http)
            await post(http, "/v1/locks/a/acquire", {"session": me})
            status, problem = await post(
                http, "/v1/locks/a/acquire", {"session": me, "mode": "shared"}
            )
            assert (status, problem["code"]) == (409, "deadlock")
            assert problem["cycle"] == [{"session": me[:8], "owner": "", "name": "a"}]

    asyncio.run(run())


# --- reads in steps -----------------------------------------------------------------------


def test_list_in_steps__includes_every_lock_held_throughout(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.views.LIST_STEP_NAMES", 3)
    monkeypatch.setattr("dss.server.core.locks.views.LIST_STEP_ITEMS", 2)
    world = World(sessions=1)
    tokens = {f"{at:02d}": world.token(1, f"{at:02d}") for at in reversed(range(10))}
    steps = list_in_steps(world.machine, "", 4, "", 0)
    assert [next(steps), next(steps)] == [None, None]
    world.release(1, tokens["02"], "02")
    world.token(1, "00a")
    *between, page = steps
    assert between == [None] * 5, "three steps to scan, two to describe"
    assert [item["name"] for item in page["items"]] == ["00", "01", "03", "04"]
    assert page["next"] == "04"
    rest = world.machine.list("", 100, page["next"], 0)
    assert [item["name"] for item in rest["items"]] == [f"{at:02d}" for at in range(5, 10)]
    assert rest["next"] is None
    assert world.machine.list("9", 5, "", 0) == {"items": [], "next": None}
    assert LockMachine().list("", 5, "", 0) == {"items": [], "next": None}


def test_lazily_indexed_history__matches_a_full_scan(monkeypatch):
    monkeypatch.setattr("dss.server.core.locks.history.HISTORY_MAX", 60)
    world = World(sessions=1)
    for at in range(200):
        name = f"{at % 7}"
        world.release(1, world.token(1, name), name)
        if at % 11 == 0:
            for each in range(8):
                ended = [
                    hold for hold in world.machine.ended_holds.rows() if hold.name == f"{each}"
                ]
                found = world.machine.ended_holds.for_lock(f"{each}")
                assert list(found) == ended[-HISTORY_PER_LOCK_MAX:]
        if at == 100:
            world.reload()


def test_many_reads_in_one_message__yield_to_the_event_loop(monkeypatch):
    monkeypatch.setattr("dss.server.services.locks.reads.TIME_SLICE_S", 0.0)

    async def scenario():
        service, sink = LockService(FakeConsensus(), FakeTransport()), ListSink()
        service.submit_stream(sink, requests_of([create(1, 1), acquire(2, 1)]))
        reads = [[rid, "verify", {"name": "a", "token": 1}] for rid in range(10, 30)]
        service.submit_stream(sink, requests_of([*reads, [30, "list", {}]]))
        iterations = 0
        while 30 not in sink.responses:
            iterations += 1
            await asyncio.sleep(0)
        assert iterations > 20
        assert sink.responses[29] == (200, {"valid": True, "newest": 1})
        assert sink.responses[30][1]["items"][0]["name"] == "a"
        await service.stop()

    asyncio.run(scenario())
