"""One session with many concurrent locks and long waits, against the real lock state machine."""

import asyncio

import pytest

from dss.base.limits import SEQUENCE_WINDOW
from dss.client import Client, DeadlockError, LockTimeout, connect
from dss.client.locks import wait_slots as slots_module
from dss.client.locks.wait_slots import SESSION_WAITS
from helpers.fakes.cluster import FakeCluster, run_with_fake_cluster
from helpers.waiting import until


@pytest.mark.slow
@pytest.mark.smoke
def test_election_standby__does_not_block_other_locks_of_its_session() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="leader") as leader:
            election = leader.election("job")
            await election.campaign()
            standing_by = asyncio.create_task(client.election("job").campaign())
            await until(lambda: fake.machine.waiting == 1)
            for _ in range(SEQUENCE_WINDOW):
                async with client.lock("a", wait=0):
                    pass
            assert fake.ops.count("acquire") < 1.1 * SEQUENCE_WINDOW
            await election.resign()
            assert (await standing_by).is_safe
        assert fake.ops.count("session.create") == 2

    run_with_fake_cluster(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_thousands_at_once__all_are_granted_and_released() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        handles = [client.lock(f"many/{n}", wait=0) for n in range(2 * SEQUENCE_WINDOW)]
        await asyncio.gather(*(each.acquire() for each in handles))
        assert fake.machine.held == len(handles)
        await asyncio.gather(*(each.release() for each in handles))
        assert fake.machine.held == 0
        assert fake.ops.count("acquire") == fake.ops.count("release") == len(handles)
        assert fake.ops.count("session.create") == 1

    run_with_fake_cluster(scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_more_waits_than_slots__short_locks_proceed_and_all_are_granted() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="holder") as holder, client.session() as session:
            names = [f"busy/{n}" for n in range(2 * SESSION_WAITS)]
            theirs = [holder.lock(name) for name in names]
            await asyncio.gather(*(each.acquire() for each in theirs))
            mine = [client.lock(name, wait=None, session=session) for name in names]
            waiting = [asyncio.create_task(each.acquire()) for each in mine]
            await until(lambda: fake.machine.waiting == SESSION_WAITS)
            for n in range(SEQUENCE_WINDOW // 4):
                async with client.lock(f"short/{n}", session=session):
                    pass
            assert fake.machine.waiting == SESSION_WAITS
            # Waits without a slot get their lock by polling, and the others through the wait queue.
            await asyncio.gather(*(each.release() for each in reversed(theirs)))
            await asyncio.gather(*waiting)
            assert fake.machine.held == len(names)
            await asyncio.gather(*(each.release() for each in mine))
            assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


@pytest.fixture
def few_wait_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow a session three waits that could move to another session, and five waits in total."""
    monkeypatch.setattr(slots_module, "MOVABLE_WAITS", 3)
    monkeypatch.setattr(slots_module, "SESSION_WAITS", 5)


def test_no_free_wait_slot__the_wait_uses_another_session(few_wait_slots: None) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="other") as other:
            async with other.lock("a"):
                waiting = [asyncio.create_task(client.lock("a").acquire()) for _ in range(10)]
                await until(lambda: fake.machine.waiting == 10)
                assert fake.machine.sessions == 1 + 4
                async with client.lock("b"):  # a free lock needs no wait slot
                    assert fake.machine.sessions == 1 + 4
            for granted in asyncio.as_completed(waiting):
                held = await granted
                await held._locks.release(held)
            await until(lambda: fake.machine.sessions == 1 + 1)  # the extra sessions are ended

    run_with_fake_cluster(scenario)


def test_no_free_wait_slot__deadlocks_are_still_detected(few_wait_slots: None) -> None:
    """A task waits in the session that holds its locks, so the nodes can see the cycle."""

    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="other") as other, other.lock("busy"):
            standbys = [client.lock("busy", wait=None) for _ in range(3)]
            waiting = [asyncio.create_task(each.acquire()) for each in standbys]
            await until(lambda: fake.machine.waiting == 3)
            both = asyncio.Barrier(2)

            async def work(first: str, second: str) -> None:
                async with client.lock(first):
                    await both.wait()
                    async with client.lock(second, wait=None):
                        pass

            errors = await asyncio.gather(work("a", "b"), work("b", "a"), return_exceptions=True)
            assert [type(each) for each in errors if each is not None] == [DeadlockError]
            for each in waiting:
                each.cancel()
            await asyncio.gather(*waiting, return_exceptions=True)

    run_with_fake_cluster(scenario)


def test_no_free_wait_slot_in_an_explicit_session__polls_until_the_lock_is_free(
    few_wait_slots: None,
) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="other") as other, client.session() as session:
            async with other.lock("busy"):
                standbys = [
                    asyncio.create_task(client.lock("busy", wait=None, session=session).acquire())
                    for _ in range(5)
                ]
                await until(lambda: fake.machine.waiting == 5)
                with pytest.raises(LockTimeout):
                    await client.lock("busy", wait=0.1, session=session).acquire()
                async with other.lock("brief"):
                    last = asyncio.create_task(
                        client.lock("brief", wait=None, session=session).acquire()
                    )
                    await asyncio.sleep(0.1)
                    assert fake.machine.waiting == 5
                assert (await last).is_safe
            assert fake.machine.sessions == 2
            for each in standbys:
                each.cancel()
            await asyncio.gather(*standbys, return_exceptions=True)

    run_with_fake_cluster(scenario)
