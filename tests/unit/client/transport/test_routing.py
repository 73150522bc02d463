"""The rules of the lock and queue routing policies. test_detours.py covers the cache's."""

from unittest.mock import AsyncMock, Mock

import pytest

from dss.base.errors import Indeterminate, NoQuorum, Unavailable
from dss.client.clock import clock_s
from dss.client.transport.channel import Channel
from dss.client.transport.routing import (
    ROTATE_AFTER_S,
    UPLOAD_BYTES_MIN,
    LockRouting,
    QueueRouting,
)
from helpers.instant_timers import instant

ARGS = {"queue": "jobs"}


def transport(outcome):
    """Return a transport that always raises `outcome`, or responds with it as the body."""
    error = outcome if isinstance(outcome, Exception) else None
    request = AsyncMock(return_value=(200, outcome), side_effect=error)
    return Mock(request=request, no_websockets=False)


def queue_channel(outcome):
    """Return a channel whose default node has `outcome`, and whose spare node `b` works."""
    stream = transport(outcome)
    router = Mock(request=stream.request, stream_for=lambda *_: stream)
    spare = transport("spare")
    spares = Mock(next_after=AsyncMock(return_value=spare), node_of={spare: "b"}.get)
    return Channel(QueueRouting(stream, router, spares), transport("http"), Mock())


@pytest.mark.parametrize("error", [NoQuorum("no leader"), Unavailable("down")])
@instant
async def test_queue_node_keeps_refusing__another_node_serves_the_retry_and_is_preferred(error):
    channel = queue_channel(error)
    started_s = clock_s()
    assert await channel.call_unchecked("ack", ARGS) == (200, "spare")
    assert clock_s() - started_s >= ROTATE_AFTER_S
    channel.policy.interceptor.prefer.assert_called_once_with(ARGS, "b")


@instant
async def test_queue_responses_keep_getting_lost__the_retries_stay_on_the_stream():
    with pytest.raises(Indeterminate):
        await queue_channel(Indeterminate("lost")).call_unchecked("ack", ARGS)


@pytest.mark.parametrize(
    ("op", "args", "backlog_bytes", "expected"),
    [
        ("extend", ARGS, UPLOAD_BYTES_MIN + 1, "http"),
        ("extend", ARGS, UPLOAD_BYTES_MIN, "stream"),
        ("extend", {**ARGS, "started": True}, UPLOAD_BYTES_MIN + 1, "stream"),
        ("ack", ARGS, UPLOAD_BYTES_MIN + 1, "stream"),
    ],
)
@instant
async def test_large_upload__only_a_plain_extension_overtakes_it(op, args, backlog_bytes, expected):
    channel = queue_channel("stream")
    channel.stream.backlog_bytes = backlog_bytes
    assert await channel.call_unchecked(op, args) == (200, expected)


@pytest.mark.parametrize(("kind", "is_probed"), [(NoQuorum, True), (Unavailable, False)])
@instant
async def test_lock_node_refuses__it_is_probed_only_if_it_has_no_quorum(kind, is_probed):
    stream = transport(kind("refused"))
    channel = Channel(LockRouting(stream), Mock(), Mock())
    with pytest.raises(kind):
        await channel.call_unchecked("get", {}, lambda *_: False)
    assert stream.link.watchdog.on_no_quorum.called == is_probed


def test_lock_command_has_a_number__it_does_not_wait_for_the_congestion_window():
    policy = LockRouting(Mock())
    assert policy.may_wait({"name": "orders"})
    assert not policy.may_wait({"name": "orders", "seq": 1})
