"""The backoff, time limits and outcomes of retried requests, on scripted transports."""

import math
from asyncio import sleep
from unittest.mock import AsyncMock, Mock

import pytest

from dss.base.errors import Forbidden, Indeterminate, Invalid, Unavailable
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.transport import channel as channels
from dss.client.transport.channel import HTTP_FALLBACK_S, CallTimeoutError, Channel
from dss.client.transport.operations import Operation
from dss.client.transport.retries import RETRY_S, Retries
from dss.client.transport.routing import RoutingPolicy
from helpers.instant_timers import instant

READ, WRITE = Operation("GET", "/", idempotent=True), Operation("POST", "/")
DOWN, LOST, OK = Unavailable("down"), Indeterminate("lost"), (200, {})
DENIED = 403, {"code": "forbidden", "message": "denied"}


def new_channel(*outcomes, affinity=None):
    stream = Mock(request=AsyncMock(side_effect=outcomes), no_websockets=False, closed=False)
    http = Mock(request=AsyncMock(return_value=(200, "http")))
    policy = RoutingPolicy("cache", stream)
    return Channel(policy, http, affinity or Mock(is_direct_call=lambda: False))


@pytest.mark.parametrize(("args", "limit_s"), [({}, RETRY_S), ({"wait_ms": 600_000}, 600)])
@instant
async def test_retries__back_off_until_the_default_limit_or_the_end_of_the_wait(args, limit_s):
    retries = Retries(READ, args, clock_s(), None)
    assert [retries.delay_after(error) for error in (DOWN, LOST, DOWN)] == [0.01, 0.02, 0.04]
    await sleep(limit_s - 0.1)
    retries.delay_after(DOWN)
    with pytest.raises(Indeterminate):
        retries.delay_after(DOWN)


@instant
async def test_retried_long_poll__waits_only_for_its_remaining_time():
    read, write = (Retries(op, {"wait_ms": 60_000}, clock_s(), None) for op in (READ, WRITE))
    await sleep(40)
    assert read.arguments()["wait_ms"] == pytest.approx(20_000, abs=2)
    await sleep(40)
    assert (read.arguments(), write.arguments()) == ({"wait_ms": 0}, {"wait_ms": 60_000})


@pytest.mark.parametrize(
    ("args", "errors", "restarts"),
    [({}, [LOST], True), ({"request_id": 1}, [LOST], False), ({}, [DOWN, LOST], False)],
)
def test_first_response_is_lost__the_budget_restarts_without_a_request_id(args, errors, restarts):
    should_retry = Mock()
    retries = Retries(READ, args, 0, should_retry)
    for error in errors:
        retries.delay_after(error)
    assert (should_retry.call_args.args[1] > 0) == restarts


def test_retried_write_is_lost__the_policy_is_notified_but_cannot_retry():
    should_retry = Mock()
    retries = Retries(WRITE, {}, 0, should_retry)
    retries.delay_after(DOWN)
    with pytest.raises(Indeterminate):
        retries.delay_after(LOST)
    should_retry.assert_called_with(LOST, 0, math.inf)


@pytest.mark.parametrize(
    ("error", "deletes", "status", "expected"),
    [
        (LOST, True, 404, OK),
        (DOWN, True, 404, (404, "body")),
        (LOST, False, 404, (404, "body")),
        (LOST, True, 400, (400, "body")),
        (LOST, True, 200, (200, "BODY")),
    ],
)
def test_response__is_adjusted_only_after_an_unknown_outcome(error, deletes, status, expected):
    retries = Retries(READ._replace(deletes=deletes, adjust_retried=str.upper), {}, 0, None)
    retries.delay_after(error)
    assert retries.adjusted((status, "body")) == expected


@instant
async def test_retry_is_refused__an_earlier_write_may_still_have_happened():
    with pytest.raises(Indeterminate):
        await new_channel(LOST, DENIED).call("incr", {"request_id": 1})
    with pytest.raises(Forbidden):
        await new_channel(DOWN, DENIED).call("incr", {"request_id": 1})
    with pytest.raises(Forbidden):
        await new_channel(LOST, DENIED).call("get", {})


@instant
async def test_time_limit__covers_all_attempts():
    channel, started_s = new_channel(*[DOWN] * 20), clock_s()
    for timeout_s, attempts in ((0, 0), (0.5, 6)):
        with pytest.raises(CallTimeoutError):
            await channel.call("get", {}, timeout_s=timeout_s)
        assert channel.stream.request.call_count == attempts
    assert clock_s() - started_s == pytest.approx(0.5, abs=0.01)


@instant
async def test_websocket_is_refused__http_is_used_for_a_while():
    channel = new_channel(DOWN, OK)
    channel.stream.no_websockets = True
    for wait_s, uses_http in ((0, True), (HTTP_FALLBACK_S - 1, True), (2, False)):
        await sleep(wait_s)
        assert await channel.call("get", {}) == ((200, "http") if uses_http else OK)
        assert (channel.submit_to_stream("get", {}) is None) == uses_http


@pytest.mark.parametrize(
    ("op", "outcome", "timeout_s", "expected", "needs_loop"),
    [
        ("get", (200, "direct"), 9, (200, "direct"), False),
        ("get", (404, {}), 9, (404, {}), False),
        ("get", (400, {"code": "invalid", "message": ""}), 9, Invalid, True),
        ("get", None, 9, OK, True),
        ("get", LOST, 9, OK, True),
        ("get", LOST, 0, CallTimeoutError, False),
        ("incr", LOST, 9, Indeterminate, False),
    ],
)
@instant
async def test_direct_call__moves_to_the_loop_only_if_it_is_unresolved(
    op, outcome, timeout_s, expected, needs_loop, monkeypatch
):
    monkeypatch.setattr(channels, "in_direct_call", lambda: True)
    monkeypatch.setattr(channels, "to_io_thread", AsyncMock())
    channel = new_channel(OK)
    channel.direct = Mock(request=lambda *_: outcome)
    try:
        result = await channel.call(op, {}, accept=[404], timeout_s=timeout_s)
    except Exception as error:
        result = type(error)
    assert (result, channels.to_io_thread.called) == (expected, needs_loop)


@instant
async def test_close__waits_for_background_work_and_later_calls_are_refused():
    channel, started_s = new_channel(affinity=Mock(check=Mock(side_effect=Closed))), clock_s()
    channel.stream.close = AsyncMock()
    channel.run_in_background(sleep(2))
    await channel.close()
    assert (round(clock_s() - started_s), channel.stream.close.called) == (2, True)
    for call in (channel.check_caller, lambda: channel.submit_to_stream("get", {})):
        with pytest.raises(Closed):
            call()
