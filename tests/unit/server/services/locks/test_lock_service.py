import asyncio

import pytest

from dss.base.errors import Invalid, NoQuorum
from dss.server.core.locks.commands import (
    Acquire,
    GetLock,
    GetSession,
    ListLocks,
    Release,
    SessionCreate,
    SessionEnd,
    SessionKeepalive,
)
from dss.server.observe.metrics import Registry
from dss.server.services.locks import disconnects as disconnects_module
from dss.server.services.locks.service import LockService, register_metrics
from helpers.clients.packed_commands import acquire, create, pack, requests_of
from helpers.fakes.lock_dependencies import FakeConsensus, ListSink
from helpers.fakes.transport import FakeTransport
from helpers.in_process.lock_machine import sid


def service(consensus=None, transport=None):
    return LockService(consensus or FakeConsensus(), transport or FakeTransport())


# --- streams ------------------------------------------------------------------------------


def test_message_of_valid_writes__is_proposed_without_reencoding():
    consensus, sink = FakeConsensus(), ListSink()
    items = [create(5, 1), acquire(9, 1)]
    service(consensus).submit_stream(sink, requests_of(items), payload := pack(items))
    assert consensus.submitted == [payload[1:]]
    assert sink.responses[5] == (201, {"session": sid(1), "ttl_ms": 10_000})
    assert sink.responses[9][1]["token"] == 1
    assert len(sink.flushed) == 1


def test_invalid_items__are_rejected_individually_and_the_valid_ones_proposed():
    consensus, sink = FakeConsensus(), ListSink()
    items = [
        create(1, 1),
        acquire(2, 1, wait_ms=99_999),
        [3, "nonsense", {}],
        [4, "expire_sessions", {"sessions": []}],
        acquire(5, 1, name="a//b"),
        [6, "acquire", "not a map"],
        acquire(7, 1),
    ]
    service(consensus).submit_stream(sink, requests_of(items))
    responses = sink.responses
    assert [responses[rid][0] for rid in range(1, 8)] == [201, 422, 422, 422, 422, 422, 200]
    assert "wait_ms" in responses[2][1]["message"]
    assert "unknown op" in responses[4][1]["message"]
    [items_logged] = consensus.submitted
    assert b"nonsense" not in items_logged
    assert b"expire" not in items_logged


def test_message_of_only_invalid_items__nothing_is_submitted():
    consensus, sink = FakeConsensus(), ListSink()
    service(consensus).submit_stream(sink, requests_of([[1, "nonsense", {}]]))
    assert consensus.submitted == []
    assert sink.responses[1][0] == 422


def test_session_created_without_an_id__gets_one_of_128_bits():
    consensus, sink = FakeConsensus(), ListSink()
    message = [[1, "session.create", {}], [2, "session.create", {"ttl_ms": 500}]]
    service(consensus).submit_stream(sink, requests_of(message))
    first, second = sink.responses[1][1], sink.responses[2][1]
    assert len(bytes.fromhex(first["session"])) == 16
    assert first["session"] != second["session"]
    assert second["ttl_ms"] == 500


def test_waiting_acquire__completes_when_the_lock_is_released_elsewhere():
    consensus = FakeConsensus()
    locks = service(consensus)
    first, second = ListSink(), ListSink()
    locks.submit_stream(first, requests_of([create(1, 1), acquire(2, 1)]))
    locks.submit_stream(second, requests_of([create(1, 2), acquire(2, 2, wait_ms=5_000)]))
    assert 2 not in second.responses
    args = {"session": sid(1), "name": "a", "token": first.responses[2][1]["token"]}
    locks.submit_stream(first, requests_of([[3, "release", args]]))
    assert second.responses[2][1]["token"] == 2


def test_reads_in_a_message__one_round_for_all_of_them():
    async def scenario():
        consensus, sink = FakeConsensus(), ListSink()
        locks = service(consensus)
        locks.submit_stream(sink, requests_of([create(1, 1), acquire(2, 1)]))
        message = [
            [3, "get", {"name": "a"}],
            [4, "list", {}],
            [5, "session.get", {"session": sid(1)}],
            [6, "session.get", {"session": sid(2)}],
            [7, "session.keepalive", {"session": sid(1)}],
        ]
        locks.submit_stream(sink, requests_of(message))
        await asyncio.sleep(0.01)
        responses = sink.responses
        assert responses[3][1]["state"] == "held"
        assert [item["name"] for item in responses[4][1]["items"]] == ["a"]
        assert responses[5][1]["held"] == 1
        assert responses[6][0] == 404
        assert responses[7][0] == 200
        assert consensus.reads == 1

    asyncio.run(scenario())


# --- reads on other nodes -----------------------------------------------------------------


def pair():
    """A leader (lock-1) and a follower that share one machine."""
    leader = FakeConsensus(leader="lock-1")
    follower = FakeConsensus(leader.lock_machine, leader="other")
    one = FakeTransport()
    two = FakeTransport(reach={"other": one}.get)
    return leader, follower, service(leader, one), service(follower, two), two


def test_read_on_a_follower__is_forwarded_to_the_leader():
    async def scenario():
        leader, _, at_leader, at_follower, _ = pair()
        await at_leader.start()
        status, body = await at_leader.write(SessionCreate(1_000, "me"))
        assert status == 201
        await at_leader.write(Acquire(body["session"], "a"))
        status, found = await at_follower.read(GetLock("a"))
        assert status == 200
        assert found["holders"][0]["label"] == "me"
        assert leader.reads == 1

    asyncio.run(scenario())


def test_read_while_the_leader_changes__succeeds_once_there_is_one():
    async def scenario():
        leader, follower, at_leader, at_follower, transport = pair()
        await at_leader.start()
        leader.leader = None
        follower.leader = None
        read = asyncio.ensure_future(at_follower.read(GetLock("a")))
        await asyncio.sleep(0.06)
        follower.leader = "other"  # the follower learns of the leader before it is ready
        await asyncio.sleep(0.06)
        assert not read.done()
        assert transport.called
        leader.leader = "lock-1"
        assert (await read)[1]["state"] == "free"

    asyncio.run(scenario())


@pytest.mark.parametrize("leader", [None, "unreachable"])
def test_read_without_a_leader__no_quorum_within_the_timeout(leader):
    async def scenario():
        consensus = FakeConsensus(leader=leader)
        locks = LockService(consensus, FakeTransport(), read_timeout_ms=100)
        with pytest.raises(NoQuorum) as raised:
            async with asyncio.timeout(60):
                await locks.read(GetLock("a"))
        assert raised.value.retry_after_ms == 100
        sink = ListSink()
        locks.submit_stream(
            sink, requests_of([[1, "get", {"name": "a"}], [2, "get", {"name": "b"}]])
        )
        await asyncio.sleep(0.2)
        assert [sink.responses[rid][0] for rid in (1, 2)] == [503, 503]

    asyncio.run(scenario())


def test_stop__cancels_reads_in_flight():
    async def scenario():
        locks = LockService(FakeConsensus(leader=None), FakeTransport(), read_timeout_ms=60_000)
        locks.submit_stream(ListSink(), requests_of([[1, "get", {"name": "a"}]]))
        await asyncio.sleep(0)
        await locks.stop()
        assert len(asyncio.all_tasks()) == 1

    asyncio.run(scenario())


# --- single requests, status and metrics --------------------------------------------------


def test_single_requests__a_whole_session_lifecycle():
    async def scenario():
        locks = service()
        _, session = await locks.write(SessionCreate(5_000))
        name = session["session"]
        _, held = await locks.write(Acquire(name, "a"))
        assert (await locks.write(SessionKeepalive(name)))[0] == 200
        assert (await locks.read(GetSession(name)))[1]["held"] == 1
        assert (await locks.read(ListLocks()))[1]["items"][0]["token"] == held["token"]
        assert await locks.write(Release(name, "a", held["token"])) == (200, {})
        assert await locks.write(SessionEnd(name)) == (200, {})
        assert (await locks.write(SessionKeepalive(name)))[1]["code"] == "session_expired"

    asyncio.run(scenario())


@pytest.mark.parametrize("session", ["", "x" * 129, "\ud800"])
def test_command_that_a_follower_could_not_decode__never_reaches_the_log(session):
    async def scenario():
        consensus = FakeConsensus()
        with pytest.raises(Invalid):
            await service(consensus).write(SessionKeepalive(session))
        assert consensus.submitted == []

    asyncio.run(scenario())


def test_readiness_and_status__say_what_is_missing():
    consensus = FakeConsensus(leader=None)
    locks = service(consensus)
    assert locks.readiness() is None  # does not need a leader
    consensus.leader = "lock-1"
    assert locks.readiness() is None
    assert locks.status()["sessions"] == 0
    consensus.bootstrapped = False
    assert "bootstrapped" in (locks.readiness() or "")
    assert locks.status() == {"leader": None}


def test_metrics__count_what_was_applied():
    consensus, registry = FakeConsensus(), Registry()
    locks = service(consensus)
    register_metrics(registry, locks)
    sink = ListSink()
    locks.submit_stream(
        sink, requests_of([create(1, 1), create(2, 2), acquire(3, 1), acquire(4, 2)])
    )
    text = registry.render().decode()
    assert "dss_lock_grants_total 1.0" in text
    assert "dss_lock_timeouts_total 1.0" in text
    assert "dss_lock_sessions 2.0" in text
    consensus.bootstrapped = False
    assert "dss_lock_sessions 2.0" not in registry.render().decode()


# --- disconnects and shutdown -------------------------------------------------------------


def waiting(consensus, sink, locks, **more):
    """Make session 1 hold `a` and session 2 wait for it, as request 4."""
    items = [create(1, 1), acquire(2, 1), create(3, 2), acquire(4, 2, wait_ms=30_000, **more)]
    locks.submit_stream(sink, requests_of(items))
    assert consensus.lock_machine.waiting == 1


def test_node_stops__its_waits_get_503_stopping_and_none_remains():
    async def scenario():
        consensus, sink = FakeConsensus(), ListSink()
        locks = service(consensus)
        waiting(consensus, sink, locks)
        await locks.end_waits()
        status, body = sink.responses[4]
        assert (status, body["code"], body["waiting"]) == (503, "stopping", True)
        assert consensus.lock_machine.waiting == 0
        assert not consensus.waits

    asyncio.run(scenario())


def test_node_stops_without_a_quorum__gives_up_in_time():
    async def scenario():
        consensus, sink = FakeConsensus(), ListSink()
        locks = LockService(consensus, FakeTransport(), read_timeout_ms=50)
        waiting(consensus, sink, locks)
        consensus.held = []
        async with asyncio.timeout(60):
            await locks.end_waits()
        assert 4 not in sink.responses

    asyncio.run(scenario())


@pytest.mark.parametrize("comes_back", [True, False])
def test_stream_breaks__the_wait_ends_unless_another_node_took_it_over(comes_back, monkeypatch):
    monkeypatch.setattr(disconnects_module, "RECONNECT_GRACE_MS", 20)

    async def scenario():
        consensus, sink = FakeConsensus(), ListSink()
        locks = service(consensus)
        unanswered = sink.tracked_waits
        waiting(consensus, sink, locks, seq=1)
        if comes_back:  # before this node notices that the stream is broken
            locks.submit_stream(ListSink(), requests_of([acquire(1, 2, wait_ms=30_000, seq=1)]))
        consensus.now_ms = 500
        locks.stream_ended(sink, unanswered)
        await asyncio.sleep(0.05)
        assert consensus.lock_machine.waiting == (1 if comes_back else 0)

    asyncio.run(scenario())
