"""Identifying a lock's holder over HTTP, and force-releasing the lock from that holder only."""

from dss.base.client_identity import PROCESS_HEADER
from helpers.in_process.lock_server import get, keyed, post, scenario, session_of


@scenario
async def test_break__ends_only_the_named_hold_and_its_keepalive_says_so(consensus, http, app):
    stuck, healthy = await session_of(http, "stuck"), await session_of(http, "healthy")
    await post(http, "/v1/locks/a/acquire", {"session": stuck})
    body = {"tokens": [1], "reason": "hangs"}
    first = await keyed(http, "/v1/locks/a/break", body, "key")
    assert first == (200, {"broken": [{"holder": "stuck", "token": 1, "held_ms": 0}]})
    await post(http, "/v1/locks/a/acquire", {"session": healthy})
    assert await keyed(http, "/v1/locks/a/break", body, "key") == first
    assert (await post(http, "/v1/locks/a/break", body))[1]["code"] == "holder_changed"
    for bad in ({}, {"tokens": []}, {"tokens": [0]}, {"token": 2}, {"tokens": [2] * 101}):
        assert (await post(http, "/v1/locks/a/break", bad))[0] == 422
    assert (await post(http, "/v1/locks/a?token=1", method="DELETE"))[0] == 422
    assert (await get(http, "/v1/locks/a"))[1]["token"] == 2
    _, alive = await post(http, f"/v1/sessions/{stuck}/keepalive")
    assert alive["revoked"] == [{"name": "a", "token": 1}]


@scenario
async def test_process_header__is_bounded_and_recorded(consensus, http, app):
    async def process_of_new_holder(name, header):
        async with http.post("/v1/sessions", headers={PROCESS_HEADER: header}) as response:
            session = (await response.json())["session"]
        await post(http, f"/v1/locks/{name}/acquire", {"session": session})
        return (await get(http, f"/v1/locks?prefix={name}"))[1]["items"][0]["process"]

    assert await process_of_new_holder("b", "w%C3%BC:2") == "wü:2"
    assert await process_of_new_holder("c", "%FF" * 500) == "\ufffd" * 128
