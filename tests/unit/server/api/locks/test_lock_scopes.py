"""Scoped tokens on a lock node: what they see of other locks, and how they are revoked."""

import asyncio
import time
from datetime import UTC, datetime

import aiohttp
import pytest

from dss.client import Forbidden, connect
from dss.server.api.common.auth import Guard
from dss.server.api.locks.stream import OPERATIONS
from dss.server.core.locks.commands import SessionEnd
from helpers.clients.raw_stream import RawStream
from helpers.in_process.lock_machine import sid
from helpers.in_process.lock_server import events_of, get, keyed, post, server, session_of, unpack
from helpers.inputs.token_specs import audit_lines, bearer_of, secret_of, token_spec
from helpers.waiting import run, until

OPS = token_spec("ops", role="admin")
TEAM = token_spec("team", "a-", "c-")
_open = []


def run_with_server(scenario, *specs):
    async def main():
        guard = Guard([OPS, *specs])
        async with server(guard) as (consensus, http, _):
            http.headers.update(bearer_of("ops"))
            await scenario(guard, consensus.lock_machine, http)
            while _open:
                await _open.pop().close()

    run(main())


async def open_stream(http):
    _open.append(await http.ws_connect("/v1/locks:stream"))
    return RawStream(_open[-1])


def test_listing__pages_through_exactly_the_allowed_locks():
    async def scenario(guard, machine, http):
        session = await session_of(http)
        for name in ("a-1", "a-2", "a-3", "b-1", "b-2", "c-1", "d-1"):
            await post(http, f"/v1/locks/{name}/acquire", {"session": session})
        http.headers.update(bearer_of("team"))
        _, first = await get(http, "/v1/locks?limit=2")
        stream = await open_stream(http)
        _, last = await stream.one("list", limit=2, cursor=first["next"], within=[""])
        names = [item["name"] for item in first["items"] + last["items"]]
        assert (names, last["next"]) == (["a-1", "a-2", "a-3", "c-1"], None)
        held, free = [await get(http, f"/v1/locks?cursor=b-{number}") for number in (1, 9)]
        assert held[0] == free[0] == 422

    run_with_server(scenario, TEAM)


def test_events_waits_explanations_and_deadlocks__never_name_another_lock():
    async def scenario(guard, machine, http):
        ops = await open_stream(http)
        http.headers.update(bearer_of("team"))
        team = await open_stream(http)
        one, two = {"session": sid(1)}, {"session": sid(2)}
        await ops.one("session.create", **one)
        await ops.one("session.create", **two)
        await ops.one("acquire", name="hidden", **two)
        await ops.one("acquire", name="a-1", **one)
        await ops.send(("acquire", {"name": "hidden", "wait_ms": 9_000, **one}))
        await until(lambda: machine.waiting)
        assert "hidden" in str([await ops.one("waits")])
        assert "hidden" in str(await ops.one("explain", name="a-1"))
        wait = {"wait_ms": 9_000, **two}
        seen = [
            await team.one("acquire", name="a-1", **wait),
            await post(http, "/v1/locks/a-1/acquire", wait),
            await team.one("waits"),
            await get(http, "/v1/locks:waits"),
            await team.one("explain", name="a-1"),
            await get(http, "/v1/locks/a-1/explain"),
        ]
        assert [status for status, _ in seen] == [409, 409, 200, 200, 200, 200]
        assert [step["name"] for step in seen[0][1]["cycle"]] == ["a-1", ""]
        async with events_of(http, "?since=0") as events:
            assert (await events.next())[2]["name"] == "a-1"
        await team.send(("events", {"since": 0}))
        [(_, pushed)] = await team.take([0])
        assert {event["name"] for event in pushed["events"]} == {"a-1"}
        assert "hidden" not in str(seen)
        await ops.one("session.end", **one)

    run_with_server(scenario, TEAM)


@pytest.mark.parametrize("key", ["k", 128 * "k"])
def test_session_ids_of_others__leak_neither_by_idempotency_key_nor_to_a_scoped_admin(key):
    async def scenario(guard, machine, http):
        _, theirs = await keyed(http, "/v1/sessions", {}, key)
        await post(http, "/v1/locks/a-1/acquire", {"session": theirs["session"]})
        http.headers.update(bearer_of("lead"))
        mine = await keyed(http, "/v1/sessions", {}, key)
        assert mine == await keyed(http, "/v1/sessions", {}, key)
        assert theirs["session"] not in str([mine, await get(http, "/v1/locks/a-1")])

    run_with_server(scenario, token_spec("lead", "a-", role="admin"))


def test_idempotency_key__of_a_scoped_token_never_equals_that_of_another_client():
    async def scenario(guard, machine, http):
        _, theirs = await keyed(http, "/v1/sessions", {}, "team:start")
        http.headers.update(bearer_of("team"))
        _, mine = await keyed(http, "/v1/sessions", {}, "start")
        assert mine["session"] != theirs["session"]

    run_with_server(scenario, TEAM)


def test_operation_without_a_declaration__is_denied_only_to_scoped_tokens(monkeypatch):
    monkeypatch.delitem(OPERATIONS, "get")

    async def scenario(guard, machine, http):
        assert (await (await open_stream(http)).one("get", name="a-1"))[0] == 200
        http.headers.update(bearer_of("team"))
        assert (await (await open_stream(http)).one("get", name="a-1"))[0] == 403

    run_with_server(scenario, TEAM)


async def open_everything(http, machine):
    """Open a stream, an event stream and a long wait with the token `team`."""
    holder = await session_of(http)
    await post(http, "/v1/locks/a-1/acquire", {"session": holder})
    http.headers.update(bearer_of("team"))
    wait = {"session": await session_of(http), "wait_ms": 9_000}
    stream, events = await open_stream(http), await http.get("/v1/locks:events")
    waiting = asyncio.create_task(post(http, "/v1/locks/a-1/acquire", wait))
    await until(lambda: machine.waiting)
    return holder, stream, events, waiting


@pytest.mark.parametrize(
    ("before", "after", "reason"),
    [
        (TEAM, None, "removed"),
        (TEAM, token_spec("team", "a-"), "narrowed"),
        (TEAM, token_spec("team", "a-", "c-", actions=["lock.read"]), "narrowed"),
        (token_spec("team"), token_spec("team", ""), "narrowed"),
        (token_spec("team"), token_spec("team", role="viewer"), "narrowed"),
        (token_spec("team", until="2999-01-01T00:00:00Z"), "expire", "expired"),
    ],
)
def test_lost_right__closes_the_streams_and_waits_of_that_token(
    caplog, monkeypatch, before, after, reason
):
    caplog.set_level("INFO", logger="dss.audit")

    async def scenario(guard, machine, http):
        bystander = await open_stream(http)
        holder, stream, events, waiting = await open_everything(http, machine)
        if after == "expire":
            with monkeypatch.context() as patch:
                patch.setattr(time, "time", datetime(2999, 1, 1, tzinfo=UTC).timestamp)
                guard.close_expired()
        else:
            guard.replace([OPS, after] if after else [OPS])
        assert (await stream.ws.receive()).data == 1008
        with pytest.raises(aiohttp.ClientPayloadError):
            await events.read()
        with pytest.raises(aiohttp.ClientConnectionError):
            await waiting
        assert (await bystander.one("session.end", session=holder))[0] == 200

    run_with_server(scenario, before)
    closed = {"by": "team", "reason": reason, "count": 3}
    assert audit_lines(caplog) == [("connections_closed", closed)]
    assert "ERROR" not in [record.levelname for record in caplog.records]


@pytest.mark.parametrize("is_granted", [False, True])
def test_sdk_wait_for_a_lost_name__leaves_neither_a_waiter_nor_a_holder(is_granted):
    async def scenario(guard, machine, http):
        holder = await session_of(http)
        await post(http, "/v1/locks/c-1/acquire", {"session": holder})
        async with (
            connect(str(http._base_url), token=secret_of("team")) as client,
            client.lock("a-1"),
        ):
            waiting = asyncio.create_task(client.lock("c-1", wait=20).acquire())
            await until(lambda: machine.waiting)
            guard.replace([OPS, token_spec("team", "a-")])
            if is_granted:  # before the client can reconnect
                machine.apply(machine._index + 1, machine._now_ms, [SessionEnd(holder)])
                assert (machine.held, machine.waiting) == (2, 0)
            with pytest.raises(Forbidden):
                await waiting
            await post(http, f"/v1/sessions/{holder}", method="DELETE")
            await until(lambda: not machine.is_held("c-1"))
            assert machine.is_held("a-1")

    run_with_server(scenario, TEAM)


@pytest.mark.parametrize(
    "after",
    [
        token_spec("team", "a", "b", "c", until="2999-01-01T00:00:00Z"),
        token_spec("team", role="admin"),
    ],
)
def test_gained_right__keeps_the_connections_and_applies_to_them(after):
    async def scenario(guard, machine, http):
        holder, stream, events, waiting = await open_everything(http, machine)
        assert (await stream.one("get", name="b-1"))[0] == 403
        guard.replace([OPS, after])
        assert (await stream.one("get", name="b-1"))[0] == 200
        await stream.one("session.end", session=holder)
        assert (await waiting)[0] == 200
        await events.content.readuntil(b"event: released")
        events.close()

    run_with_server(scenario, TEAM)


@pytest.mark.parametrize("after", [token_spec("team", "a-", "b-", "c-"), token_spec("team")])
@pytest.mark.parametrize("transport", ["sse", "websocket"])
def test_gained_prefix__an_open_subscription_gets_its_events(transport, after):
    async def scenario(guard, machine, http):
        session = await session_of(http)
        http.headers.update(bearer_of("team"))
        stream = await open_stream(http)
        async with events_of(http, "") as events:
            await stream.one("events")
            guard.replace([OPS, after])
            for name in ("b-1", "a-1"):
                await post(http, f"/v1/locks/{name}/acquire", {"session": session})
            if transport == "sse":
                first = (await events.next())[2]
            else:
                [(_, _, pushed), *_] = unpack((await stream.ws.receive(timeout=5)).data)
                first = pushed["events"][0]
            assert first["name"] == "b-1"

    run_with_server(scenario, TEAM)
