"""A release completes even if its caller is cancelled, and reports a lock that was lost."""

import asyncio
import logging
import threading
from typing import Any

import pytest

from dss.base.errors import Conflict, Forbidden, NoQuorum
from dss.client import Client, LockLost, connect, sync
from helpers.fakes.cluster import FakeCluster, in_thread, run_with_fake_cluster
from helpers.waiting import until, wait_until

NO_QUORUM = (503, {"code": "no_quorum", "message": "electing", "retry_after_ms": 20})


def test_timeout_during_release__the_task_can_reacquire_at_once() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        for _ in range(20):
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(None) as limit, client.lock("a"):
                    limit.reschedule(0)  # expires at the next await, which is the release
            async with client.lock("a", wait=5):
                pass
        assert fake.machine.held == 0
        assert fake.ops.count("session.create") == 1

    run_with_fake_cluster(scenario)


def test_release_still_in_flight__causes_no_false_deadlock() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def other() -> None:
            async with client.lock("b"):
                entered.set()
                async with client.lock("a"):  # waits for the first task's release
                    pass

        async def work() -> None:
            async with asyncio.timeout(None) as limit, client.lock("a"):
                waiting.append(asyncio.create_task(other()))
                await entered.wait()
                await until(lambda: fake.machine.waiting)
                fake.refusals = [NO_QUORUM]
                limit.reschedule(asyncio.get_running_loop().time() + 0.005)

        entered = asyncio.Event()
        waiting: list[asyncio.Task[None]] = []
        with pytest.raises(TimeoutError):
            await work()
        assert fake.machine.held == 2
        async with client.lock("b"):
            pass
        await waiting[0]
        assert fake.machine.deadlocks == 0
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_cancelled_during_release__locks_are_freed_and_the_session_continues() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="other") as other, client.lock("stays"):

            async def work() -> None:
                async with client.locks(["a", "b", "c"]):
                    fake.refusals = [NO_QUORUM] * 3

            working = asyncio.create_task(work())
            await until(lambda: not fake.refusals and fake.machine.held == 4)
            working.cancel()
            with pytest.raises(asyncio.CancelledError):
                await working
            async with other.locks(["a", "b", "c"]):
                assert fake.ops.count("session.create") == 2

    run_with_fake_cluster(scenario)


def test_release_times_out_without_quorum__completes_when_quorum_returns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss.client.locks.manager.RELEASE_S", 0.1)

    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.session() as session, client.lock("stays", session=session):
            held = client.lock("a", session=session)
            await held.acquire()
            fake.refusals = [NO_QUORUM] * 1_000
            with pytest.raises(NoQuorum):
                await held.release()
            assert fake.machine.held == 2
            fake.refusals = []
            await until(lambda: fake.machine.held == 1)

    run_with_fake_cluster(scenario)


def test_one_of_several_locks_was_lost__the_others_are_still_released() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def work() -> None:
            async with client.locks(["a", "b", "c"]):
                fake.apply([fake.command("break", {"name": "a"})])
                assert fake.machine.held == 2

        with pytest.raises(LockLost):
            await work()
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


# --- leaving a block whose lock was lost ---


def lose(fake: FakeCluster, code: str, held: Any) -> None:
    if code == "not_holder":
        fake.apply([fake.command("break", {"name": held.name})])
    else:
        session = held.session.id if hasattr(held, "session") else held.session_id
        fake.apply([fake.command("session.end", {"session": session})])


@pytest.mark.parametrize("code", ["not_holder", "session_expired"])
def test_lock_lost_and_block_ends_normally__raises_lock_lost_with_the_nodes_code(code: str) -> None:
    fake = FakeCluster()

    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def work(error: Exception | None) -> None:
            async with client.lock("a") as held:
                lose(fake, code, held)
                if error is not None:
                    raise error

        with pytest.raises(LockLost) as lost:
            await work(None)
        assert isinstance(lost.value, Conflict)
        assert lost.value.code == code
        with pytest.raises(ValueError, match="the body's own"):
            await work(ValueError("the body's own"))

    def blocking(client: sync.Client) -> None:
        with pytest.raises(LockLost) as lost, client.lock("a") as held:
            lose(fake, code, held)
        assert lost.value.code == code

    run_with_fake_cluster(scenario)
    in_thread(fake, blocking)


def test_lease_not_confirmed_in_time__the_block_raises_lock_lost(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss.client.locks.manager.RELEASE_S", 0.1)

    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def work() -> None:
            async with client.lock("a", ttl=0.3) as held:
                fake.refusals = [NO_QUORUM] * 1_000
                await held.until_lost()

        with pytest.raises(LockLost, match="no lock node has confirmed") as lost:
            await work()
        assert isinstance(lost.value.__cause__, NoQuorum)
        fake.refusals = []

    run_with_fake_cluster(scenario)


def test_on_lost_callback_fails__is_logged(caplog: pytest.LogCaptureFixture) -> None:
    fake = FakeCluster()
    called = threading.Event()

    def stop_the_work() -> None:
        called.set()
        raise RuntimeError("cannot stop it")

    def scenario(client: sync.Client) -> None:
        def work() -> None:
            with client.lock("a", ttl=0.3) as held, held.guard(on_lost=stop_the_work):
                lose(fake, "session_expired", held)
                assert called.wait(10)
                wait_until("the failure is logged", lambda: caplog.records)

        with pytest.raises(LockLost):
            work()

    with caplog.at_level(logging.ERROR, "dss.client"):
        in_thread(fake, scenario)
    (record,) = [each for each in caplog.records if each.name == "dss.client"]
    assert "lock 'a' is lost" in record.getMessage()
    assert record.exc_info is not None
    assert "cannot stop it" in str(record.exc_info[1])


@pytest.mark.parametrize("inner_is_released", [False, True])
def test_reentrant_lock_is_revoked__the_outer_hold_is_lost_too(inner_is_released: bool) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.session() as session:
            handles = [client.lock("a", session=session, owner="me") for _ in range(2)]
            outer, inner = [await handle.acquire() for handle in handles]
            if inner_is_released:
                await handles[1].release()
            assert outer.is_safe
            event = {"event": "lock_lost", "session": session.id, "reason": "broken"}
            client._locks.pool.pushed(event | {"name": "a", "token": outer.token})
            assert (outer.is_safe, inner.is_safe, session.holders) == (False, False, {})

    run_with_fake_cluster(scenario)


def test_reentrant_acquire_is_denied__the_outer_hold_stays() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.session() as session, client.lock("a", session=session, owner="me"):
            inner = client.lock("a", session=session, owner="me")
            async with inner:
                pass
            fake.refusals = [(403, {"code": "forbidden", "message": "the token was narrowed"})]
            with pytest.raises(Forbidden):
                await inner.acquire()
            await until(lambda: session.uses == {"me": 1})
            assert fake.machine.held == 1
        assert not session.holders

    run_with_fake_cluster(scenario)
