"""Lock requests of one session that name no `owner`, over HTTP and the stream."""

import asyncio

from dss.base.levels import UNNAMED_HOLDS_LEVEL
from helpers.clients.packed_commands import pack
from helpers.in_process.lock_server import get, keyed, post, responses, scenario, session_of
from helpers.waiting import until

ACQUIRE, RELEASE, UPGRADE = (f"/v1/locks/a/{op}" for op in ("acquire", "release", "upgrade"))
ALREADY_HELD = (409, "already_held")


async def start(consensus, http):
    """Raise the feature level, and return the body of a request that is willing to wait."""
    consensus.lock_machine.set_level(0, 0, UNNAMED_HOLDS_LEVEL)
    return {"session": await session_of(http), "wait_ms": 30_000}


async def outcome(http, path, body):
    status, response = await post(http, path, body)
    return status, response.get("code")


async def release(http, body, grant):
    return await outcome(http, RELEASE, {"session": body["session"], "token": grant["token"]})


async def tokens(http):
    return [holder["token"] for holder in (await get(http, "/v1/locks/a"))[1]["holders"]]


@scenario
async def test_second_exclusive_acquire__is_refused_at_once_without_the_token(consensus, http, app):
    body = await start(consensus, http)
    _, first = await post(http, ACQUIRE, body)
    status, problem = await post(http, ACQUIRE, body)
    assert (status, problem["code"]) == ALREADY_HELD
    assert "`owner`" in problem["detail"]
    assert "token" not in problem
    assert await outcome(http, "/v1/locks:acquire", body | {"locks": ["b", "a"]}) == ALREADY_HELD
    async with http.ws_connect("/v1/locks:stream") as ws:
        await ws.send_bytes(pack([[1, "acquire", body | {"name": "a"}]]))
        status, problem = (await responses(ws, 1))[1]
        assert (status, problem["code"]) == ALREADY_HELD
    assert await release(http, body, first) == (200, None)
    assert consensus.lock_machine.locks == 0


@scenario
async def test_retry_with_the_same_key__gets_the_first_grant(consensus, http, app):
    body = await start(consensus, http)
    first = await keyed(http, ACQUIRE, body, "k")
    assert await keyed(http, ACQUIRE, body, "k") == first
    assert (await keyed(http, ACQUIRE, body, "another"))[1]["code"] == "already_held"
    await release(http, body, first[1])
    assert await tokens(http) == []


@scenario
async def test_second_acquire_while_the_first_waits__only_one_is_granted(consensus, http, app):
    body = await start(consensus, http)
    other = {"session": await session_of(http)}
    _, held = await post(http, ACQUIRE, other)
    first = asyncio.create_task(outcome(http, ACQUIRE, body))
    await until(lambda: consensus.lock_machine.waiting)
    second = asyncio.create_task(outcome(http, ACQUIRE, body))
    assert await first == (409, "superseded")
    await release(http, other, held)
    assert await second == (200, None)


@scenario
async def test_named_owner__reenters_and_excludes_the_unnamed(consensus, http, app):
    body = await start(consensus, http)
    _, first = await post(http, ACQUIRE, body | {"owner": "main"})
    _, second = await post(http, ACQUIRE, body | {"owner": "main"})
    assert first["token"] == second["token"]
    assert await outcome(http, ACQUIRE, body | {"wait_ms": 0}) == (409, "lock_timeout")
    assert await release(http, body, first) == (409, "not_holder")


@scenario
async def test_two_readers__a_repeated_release_leaves_the_other_its_hold(consensus, http, app):
    body = await start(consensus, http) | {"mode": "shared"}
    _, first = await post(http, ACQUIRE, body)
    _, second = await post(http, ACQUIRE, body)
    assert await release(http, body, first) == (200, None)
    assert await release(http, body, first) == (409, "not_holder")
    assert await tokens(http) == [second["token"]]
    assert await outcome(http, ACQUIRE, body | {"mode": "exclusive"}) == ALREADY_HELD
    assert await release(http, body, second) == (200, None)


@scenario
async def test_upgrade_beside_another_reader_of_the_session__is_refused(consensus, http, app):
    body = await start(consensus, http)
    _, first = await post(http, ACQUIRE, body | {"mode": "shared"})
    _, second = await post(http, ACQUIRE, body | {"mode": "shared"})
    for grant in (first, second):
        assert await outcome(http, UPGRADE, body | {"token": grant["token"]}) == ALREADY_HELD
    await release(http, body, second)
    assert await outcome(http, UPGRADE, body | {"token": first["token"]}) == (200, None)


@scenario
async def test_semaphore__each_acquire_takes_permits_up_to_the_limit(consensus, http, app):
    body = await start(consensus, http) | {"mode": "semaphore", "limit": 2}
    _, first = await post(http, ACQUIRE, body)
    assert await outcome(http, ACQUIRE, body) == (200, None)
    assert await outcome(http, ACQUIRE, body) == ALREADY_HELD
    await release(http, body, first)
    assert await outcome(http, ACQUIRE, body) == (200, None)
    assert (await get(http, "/v1/locks/a"))[1]["permits_used"] == 2


@scenario
async def test_owner_has_the_name_of_the_next_unnamed_hold__it_is_kept(consensus, http, app):
    body = await start(consensus, http) | {"mode": "shared"}
    await post(http, ACQUIRE, body)
    await post(http, ACQUIRE, body | {"owner": "(unnamed 3)"})
    assert await outcome(http, ACQUIRE, body) == ALREADY_HELD
    assert await tokens(http) == [1, 2]


@scenario
async def test_reentry_from_a_lower_level__needs_both_releases_afterwards(consensus, http, app):
    body = {"session": await session_of(http)}
    _, first = await post(http, ACQUIRE, body | {"mode": "shared"})
    _, second = await post(http, ACQUIRE, body | {"mode": "shared"})
    assert first["token"] == second["token"]
    consensus.lock_machine.set_level(0, 0, UNNAMED_HOLDS_LEVEL)
    assert await outcome(http, UPGRADE, body | {"token": first["token"]}) == ALREADY_HELD
    await release(http, body, first)
    assert await tokens(http) == [first["token"]]
    await release(http, body, first)
    assert await tokens(http) == []
