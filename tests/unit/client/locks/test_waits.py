"""Long waits and deadlock detection, against the real lock state machine."""

import asyncio
from collections.abc import Coroutine
from typing import Any

import pytest

from dss.base.errors import NoQuorum
from dss.client import Client, DeadlockError, Held, LockLost, LockTimeout, connect
from helpers.fakes.cluster import FakeCluster, run_with_fake_cluster
from helpers.waiting import until

STOPPING = (503, {"code": "stopping", "message": "this node stops", "retry_after_ms": 20})
FORBIDDEN = (403, {"code": "forbidden", "message": "the token does not allow this lock"})


@pytest.fixture
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    """Limit each wait at the server to 0.4 s, so that longer waits must be renewed."""
    monkeypatch.setattr("dss.client.locks.wait.WAIT_MS_MAX", 400)
    monkeypatch.setattr("dss.client.locks.wait.RENEW_AFTER_S", 0.2)


def test_wait_beyond_the_server_limit__keeps_its_position(short_waits: None) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        order: list[int] = []

        async def take(number: int) -> None:
            async with client.lock("a", wait=None):
                order.append(number)

        holder = client.lock("a")
        await holder.acquire()
        tasks = []
        for number in range(3):
            tasks.append(asyncio.create_task(take(number)))
            await asyncio.sleep(0.15)  # shorter than one wait, so that the renewals interleave
        await asyncio.sleep(1.0)
        assert fake.ops.count("acquire") > 10
        assert fake.machine.waiting == 3
        await holder.release()
        await asyncio.gather(*tasks)
        assert order == [0, 1, 2]
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_long_wait__times_out_and_leaves_the_wait_queue(short_waits: None) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        holder = client.lock("a")
        await holder.acquire()
        loop = asyncio.get_running_loop()
        before = loop.time()
        with pytest.raises(LockTimeout):
            await client.lock("a", wait=0.9).acquire()
        assert 0.8 < loop.time() - before < 2
        assert fake.machine.waiting == 0
        await holder.release()

    run_with_fake_cluster(scenario)


def test_wait_renewed_just_as_it_is_granted__counts_once(short_waits: None) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        holder = await client.lock("a").acquire()
        waiting = asyncio.create_task(client.lock("a", wait=5).acquire())
        await asyncio.sleep(0.1)
        fake.delay_responses = True  # the grant's response is late
        release = {"session": holder.session.id, "name": "a", "token": holder.token,
                   "owner": holder.owner}  # fmt: skip
        fake.apply([fake.command("release", release)])
        await fake.wake()
        await asyncio.sleep(0.3)  # the renewed wait briefly holds the lock a second time
        await fake.send_delayed_responses()
        held = await waiting
        assert [hold["token"] for hold in fake.machine.describe("a", 0)["holders"]] == [held.token]
        async with client.lock("b"):
            pass
        await held._locks.release(held)
        assert not fake.machine.describe("a", 0)["holders"]

    run_with_fake_cluster(scenario)


def test_long_upgrade__keeps_its_position(short_waits: None) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        reader = client.rwlock("a").read()
        await reader.acquire()
        async with client.rwlock("a").read() as mine:
            upgrading = asyncio.create_task(mine.upgrade(wait=5))
            await asyncio.sleep(0.7)
            assert fake.ops.count("upgrade") > 2
            await reader.release()
            assert await upgrading == mine.token
            assert mine.mode == "exclusive"
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_cancelled_long_wait__is_undone(short_waits: None) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        holder = client.lock("a")
        await holder.acquire()
        waiting = asyncio.create_task(client.lock("a", wait=None).acquire())
        await asyncio.sleep(0.5)
        waiting.cancel()
        with pytest.raises(asyncio.CancelledError):
            await waiting
        await asyncio.sleep(0.2)
        assert fake.machine.waiting == 0
        await holder.release()
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_node_shuts_down__its_waiters_retry_and_are_granted() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        holder = client.lock("a")
        await holder.acquire()
        fake.refusals = [STOPPING] * 3
        waiting = asyncio.create_task(client.lock("a", wait=5).acquire())
        await asyncio.sleep(0.3)
        assert fake.machine.waiting == 1
        await holder.release()
        assert (await waiting).is_safe

    run_with_fake_cluster(scenario)


def test_wait_times_out_without_quorum__leaves_no_waiter_behind() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        holder = client.lock("a")
        await holder.acquire()
        fake.refusals = [(503, {"code": "no_quorum", "message": "x", "retry_after_ms": 100})] * 8
        with pytest.raises(NoQuorum):
            await client.lock("a", wait=0.3).acquire()
        await asyncio.sleep(2)
        assert fake.machine.waiting == 0
        await holder.release()
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


async def cancel_after_the_grant(
    fake: FakeCluster, work: Coroutine[Any, Any, Any], refusals: list[Any]
) -> None:
    """Cancel `work` before its grant arrives. The next lock commands get `refusals`."""
    grants, fake.delay_responses = fake.machine.grants, True
    task = asyncio.create_task(work)
    await until(lambda: fake.machine.grants > grants)
    fake.delay_responses, fake.refusals = False, refusals
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


@pytest.mark.parametrize("owner", ["", "general path"])
def test_cancelled_try_whose_retries_are_refused__is_released_later(
    owner: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.session() as session:
            handle = client.lock("a", wait=0, session=session, owner=owner)
            await cancel_after_the_grant(fake, handle.acquire(), [STOPPING] * 6)
            await until(lambda: not session.uses)
            assert (fake.refusals, fake.machine.grants, fake.machine.held) == ([], 1, 0)

    monkeypatch.setattr("dss.client.locks.wait.CANCEL_INTERVAL_S", 0.05)
    monkeypatch.setattr("dss.client.locks.sessions.RESOLVE_S", 0.0)
    run_with_fake_cluster(scenario)


@pytest.mark.parametrize("owner", ["", "general path"])
def test_cancelled_acquire_whose_retry_is_denied__is_released(owner: str) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.session() as session:
            handle = client.lock("a", session=session, owner=owner)
            await cancel_after_the_grant(fake, handle.acquire(), [FORBIDDEN] * 2)
            await until(lambda: not session.uses)
            assert (fake.refusals, fake.machine.grants, fake.machine.held) == ([], 1, 0)

    run_with_fake_cluster(scenario)


def test_cancelled_upgrade_is_granted_as_the_block_ends__the_new_token_is_released() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def work() -> None:
            async with client.lock("a", shared=True) as held:
                await cancel_after_the_grant(fake, held.upgrade(), [])
                holds.append(held)
                raise TimeoutError

        holds: list[Held] = []
        with pytest.raises(TimeoutError):
            await work()
        await until(lambda: not holds[0].changing)
        assert (fake.machine.held, holds[0].session.holders) == (0, {})

    run_with_fake_cluster(scenario)


@pytest.mark.parametrize("then", ["release", "downgrade", "upgrade"])
def test_cancelled_upgrade_is_granted__the_next_command_uses_the_new_token(then: str) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.lock("a", shared=True) as held:
            await cancel_after_the_grant(fake, held.upgrade(), [])
            if then != "release":
                await getattr(held, then)()
        assert (fake.machine.held, held.session.holders, held.session.uses) == (0, {}, {})

    run_with_fake_cluster(scenario)


def test_lock_is_revoked_after_a_cancelled_upgrade__the_release_raises_lock_lost() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        handle = client.lock("a", shared=True)
        held = await handle.acquire()
        await cancel_after_the_grant(fake, held.upgrade(), [])
        token = fake.machine.describe("a", 0)["holders"][0]["token"]
        args = {"session": held.session.id, "name": "a", "token": token, "owner": held.owner}
        fake.apply([fake.command("release", args)])
        with pytest.raises(LockLost, match="revoked"):
            await handle.release()

    run_with_fake_cluster(scenario)


# --- deadlocks ------------------------------------------------------------------------------------


def test_two_tasks_in_opposite_order__one_raises_deadlock_error() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="other") as other:
            done: list[str] = []
            both = asyncio.Barrier(2)

            async def work(who: Client, first: str, second: str) -> None:
                async with who.lock(first, wait=10):
                    await both.wait()
                    async with who.lock(second, wait=10):
                        done.append(first)

            for another in (client, other):  # within one client, then between two
                done.clear()
                results = await asyncio.gather(
                    work(client, "a", "b"), work(another, "b", "a"), return_exceptions=True
                )
                (error,) = [each for each in results if each is not None]
                assert isinstance(error, DeadlockError)
                assert {step["name"] for step in error.cycle} == {"a", "b"}
                assert len(done) == 1
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_deadlock_victim__succeeds_after_releasing_and_retrying() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        done: list[str] = []

        async def work(first: str, second: str) -> None:
            while True:
                try:
                    async with client.lock(first, wait=10):
                        await asyncio.sleep(0.05)
                        async with client.lock(second, wait=10):
                            done.append(first)
                            return
                except DeadlockError:
                    continue

        async with asyncio.timeout(60):
            await asyncio.gather(work("a", "b"), work("b", "c"), work("c", "a"))
        assert sorted(done) == ["a", "b", "c"]

    run_with_fake_cluster(scenario)


def test_task_that_would_wait_for_itself__raises_at_once() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.lock("a"):
            with pytest.raises(DeadlockError, match="this task holds it already") as caught:
                async with client.lock("a", wait=None):
                    raise AssertionError("not reached")
            assert caught.value.cycle[0]["name"] == "a"
            with pytest.raises(LockTimeout):
                async with client.lock("a", wait=0):
                    raise AssertionError("not reached")
            with pytest.raises(DeadlockError):
                async with client.locks(["b", "a"]):
                    raise AssertionError("not reached")
            async with client.lock("b"):
                pass
        async with client.lock("a"), client.semaphore("s", limit=2), client.semaphore("s", limit=2):
            pass
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_permits_taken_by_one_task_for_others__are_counted_each() -> None:
    """A dispatcher acquires the permits, and the workers that it starts release them."""

    async def scenario(fake: FakeCluster, client: Client) -> None:
        running = most = 0

        async def work(permit: Any) -> None:
            nonlocal running, most
            running += 1
            most = max(most, running)
            await asyncio.sleep(0.05)
            running -= 1
            await permit.release()

        async with asyncio.TaskGroup() as tasks:
            for _ in range(8):
                permit = client.semaphore("pool", limit=3, wait=5)
                await permit.acquire()
                tasks.create_task(work(permit))
        assert most == 3
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_lock_lost_inside_its_block__can_be_entered_again() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.session() as session:
            outer = client.lock("a", session=session)
            held = await outer.__aenter__()
            fake.apply([fake.command("session.end", {"session": session.id})])
            session.lose("gone")
            assert not held.is_safe
            async with client.lock("a", wait=1) as again:
                assert again.token > held.token

    run_with_fake_cluster(scenario)
