"""The wait-for graph, the list of contended locks, and the record of a force-release."""

import msgspec

from dss.server.common.internal_limits import WAITERS_SHOWN_MAX
from helpers.in_process.lock_machine import sid
from helpers.in_process.lock_server import create, get, post, responses, scenario, session_of
from helpers.waiting import until


def acquire(rid, name, number, **args):
    return [rid, "acquire", {"name": name, "session": sid(number), "wait_ms": 20_000, **args}]


async def send(ws, *requests):
    await ws.send_bytes(msgspec.msgpack.encode(requests))


@scenario
async def test_chain_of_waits__is_linked_by_ids_that_hide_the_sessions(consensus, http, app):
    async with http.ws_connect("/v1/locks:stream") as ws:
        held = [acquire(4, "a", 1), acquire(5, "b", 2), acquire(6, "quiet", 1)]
        await send(ws, create(1, 1), create(2, 2), create(3, 3), *held)
        await responses(ws, 6)
        await send(ws, acquire(7, "a", 2), acquire(8, "b", 3))
        await until(lambda: consensus.lock_machine.waiting == 2)
        _, graph = await get(http, "/v1/locks:waits")
        _, page = await get(http, "/v1/locks?waiting=true")
    first, second = graph["edges"]
    assert (first["lock"], second["lock"], graph["truncated"]) == ("a", "b", False)
    assert second["holder_id"] == first["waiter_id"]
    assert len({first["holder_id"], first["waiter_id"], second["waiter_id"]}) == 3
    assert not any(sid(number) in str(graph) for number in (1, 2, 3))
    assert [item["name"] for item in page["items"]] == ["a", "b"]


@scenario
async def test_crowded_lock__is_truncated_without_hiding_other_locks(consensus, http, app):
    async with http.ws_connect("/v1/locks:stream") as ws:
        await send(ws, create(1, 1), create(2, 2), acquire(3, "hot", 1), acquire(4, "other", 1))
        await responses(ws, 4)
        crowd = [acquire(10 + n, "hot", 2, owner=f"task {n}") for n in range(WAITERS_SHOWN_MAX + 1)]
        await send(ws, *crowd, acquire(5, "other", 2))
        await until(lambda: consensus.lock_machine.waiting == len(crowd) + 1)
        _, graph = await get(http, "/v1/locks:waits")
    assert [edge["lock"] for edge in graph["edges"]] == ["hot"] * WAITERS_SHOWN_MAX + ["other"]
    assert graph["truncated"]


@scenario
async def test_force_release__its_caller_and_reason_are_in_the_history(consensus, http, app):
    await post(http, "/v1/locks/a/acquire", {"session": await session_of(http)})
    await post(http, "/v1/locks/a?reason=stuck", method="DELETE")
    _, history = await get(http, "/v1/locks/a/history")
    assert history["items"][0]["ended"] == "broken by 127.0.0.1: stuck"
