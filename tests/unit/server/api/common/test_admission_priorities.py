"""Overload neither drops, reorders nor holds up the requests that keep or end a lease."""

import asyncio
import math
from unittest.mock import Mock

import msgspec
import pytest

from dss.base.limits import MIB
from dss.client.transport.link import Link
from dss.client.transport.stream import UNSENT_BYTES_MAX, Stream
from dss.server.api.common.stream_admission import StreamFlow, urgent_names
from dss.server.api.http_server import connections
from dss.server.api.http_server.http_admission import urgent_paths
from dss.server.api.locks.operations import ROUTES
from dss.server.services.admission.control import AdmissionControl
from helpers.instant_timers import instant


def new_flow(admission):
    connection = Mock()
    transport = Mock(is_closing=lambda: False)
    return StreamFlow(admission, transport, Mock(), connection, urgent_names(ROUTES)), connection


async def executed_after_waiting(*ops):
    admission = AdmissionControl()
    admission.try_start = lambda _: False
    flow, connection = new_flow(admission)
    flow.submit([(number, op, msgspec.Raw(b"\x80")) for number, op in enumerate(ops, 1)], b"")
    await asyncio.sleep(0.1)
    return [op for call in connection.execute.call_args_list for _, op, _ in call.args[0]]


@instant
async def test_cancel_waits__it_keeps_its_position():
    ops = ["cancel", "acquire", "cancel", "session.create"]
    assert await executed_after_waiting(*ops) == ops


@instant
async def test_stream_is_at_its_limit__a_cancel_is_still_executed(monkeypatch):
    monkeypatch.setattr("dss.server.api.common.stream_admission.STREAM_IN_FLIGHT_MAX", 1)
    assert await executed_after_waiting("acquire", "get", "cancel") == ["acquire", "cancel"]


@instant
async def test_many_backlog_reports__do_not_delay_a_request():
    admission = AdmissionControl()
    flow, connection = new_flow(admission)
    connection.respond = lambda request_id, *_: flow._forget(request_id)
    for number, op in enumerate(["backlog"] * 200 + ["set"], 1):
        flow.submit([(number, op, msgspec.Raw(b"\x80"))], b"")
    assert connection.execute.call_count == 1


@instant
async def test_backlog_of_a_client_changes__small_changes_are_reported_once_per_second():
    link, reports = Link("cache", "", Mock(), [], Mock()), []
    link.usable_until_s, link._send = math.inf, lambda report: reports.append(report[1]["unsent"])
    for unsent in (100, 200, 5, 6, 4, 7, 3, 2, 0, 0, 0, 0, 0, 0, 0, 0):
        link.report_backlog(unsent)
        await asyncio.sleep(0.26)
    assert reports == [100, 200, 5, 3, 0]


@instant
async def test_slow_uploads_were_resumed_first__the_others_resume_once_memory_is_free():
    admission = AdmissionControl(16 * MIB)
    large, *slow = [new_flow(admission)[0] for _ in range(20)]
    admission.memory.note_upload(large, 4 * MIB)
    assert not any(admission.memory.note_upload(flow, 70_000) for flow in slow)
    await asyncio.sleep(0.05)
    assert not slow[-1].transport.resume_reading.called
    admission.memory.end_upload(large)
    await asyncio.sleep(0.05)
    assert all(flow.transport.resume_reading.called for flow in slow)


@instant
async def test_urgent_requests_overtake_in_a_congested_client__they_keep_their_own_order():
    stream = Stream([])
    end = stream._end = Mock(loop=asyncio.get_running_loop(), unsent_bytes=3 * UNSENT_BYTES_MAX)
    stream.link = Mock(end=end, usable_until_s=math.inf)
    for op in ("send", "extend", "nack", "ack"):
        stream.submit(op, {})
        await asyncio.sleep(0)
    assert [op for op, _ in stream.pending()] == ["extend", "nack", "ack", "send"]


@pytest.mark.parametrize(
    ("op", "is_shedding", "is_dropped"),
    [("acquire", True, True), ("release", True, False), ("acquire", False, False)],
)
@instant
async def test_half_closed_connection__only_a_sheddable_request_is_dropped(
    monkeypatch, op, is_shedding, is_dropped
):
    monkeypatch.setattr(connections, "has_hung_up", lambda _: True)
    admission, tracker = AdmissionControl(), connections.Connections(Mock(), 1)
    tracker.screen.add("/v1/locks/{name}", admission, urgent_paths(ROUTES))
    admission.overload.is_shedding = is_shedding
    request = f"POST /v1/locks/a/{op} HTTP/1.1\r\n\r\n".encode()
    assert tracker.refuses(Mock(recv=lambda *_: request)) == is_dropped


@instant
async def test_many_connections_are_shed__one_iteration_responds_to_only_a_part():
    admission = AdmissionControl()
    admission.try_start = admission._has_capacity = lambda *_: False
    flows, connections = zip(*(new_flow(admission) for _ in range(500)), strict=True)
    for flow in flows:
        flow.submit([(number, "set", msgspec.Raw(b"\x80")) for number in range(1, 11)], b"")
    refused = [0]
    while refused[-1] < len(flows):
        admission._shed(math.inf)
        refused.append(sum(connection.respond.called for connection in connections))
        assert 0 < refused[-1] - refused[-2] <= 200
