"""A lock handle that is shared by many tasks or threads, and which hold each exit releases."""

import asyncio
import contextvars
import threading
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from dss.base.errors import Conflict
from dss.client import Client, DeadlockError, LockLost, LockTimeout, connect, sync
from helpers.fakes.cluster import FakeCluster, in_thread, run_with_fake_cluster
from helpers.waiting import until, wait_until


def test_handle_entered_by_many_tasks__they_wait_for_each_other() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        lock = client.lock("module")
        inside = most = 0
        tokens: list[int] = []

        async def work() -> None:
            nonlocal inside, most
            async with lock as held:
                inside += 1
                most = max(most, inside)
                tokens.append(held.token)
                await asyncio.sleep(0.01)
                inside -= 1

        await asyncio.gather(*(work() for _ in range(8)))
        assert most == 1
        assert sorted(set(tokens)) == tokens
        assert "free" in repr(lock)
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_one_task_enters_its_handle_twice__raises_deadlock_error() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        lock = client.lock("module", wait=None)
        async with lock:
            with pytest.raises(DeadlockError):
                async with lock:
                    raise AssertionError("not reached")
            assert fake.machine.held == 1
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_acquire_and_release_of_one_handle__behave_like_a_local_lock() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        lock = client.lock("module", wait=5)
        first = await lock.acquire()
        waiting = asyncio.create_task(lock.acquire())
        await until(lambda: fake.machine.waiting)
        await lock.release()  # any task may release it
        assert (await waiting).token > first.token
        await lock.release()
        with pytest.raises(Conflict, match="released before") as free:
            await lock.release()
        assert free.value.code == "not_holder"
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_shared_semaphore_handle__each_task_releases_its_own_permit() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        slots = client.semaphore("slots", limit=3)

        async def work(number: int) -> None:
            async with slots as held:
                await asyncio.sleep(0.01 * (number % 4))
                seen = fake.machine.describe("slots", 0)["holders"]
                assert held.token in [each["token"] for each in seen]
                assert len(seen) <= 3

        await asyncio.gather(*(work(number) for number in range(10)))
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


def test_handle_with_an_explicit_owner__no_task_cancels_the_wait_of_another() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with connect(fake.urls[0], name="other") as other, client.session() as session:
            lock = client.lock("module", session=session, owner="me")

            async def work() -> None:
                async with lock:
                    await asyncio.sleep(0.01)

            async with other.lock("module"):
                working = [asyncio.create_task(work()) for _ in range(3)]
                await until(lambda: fake.machine.waiting)
            await asyncio.gather(*working)
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


# --- threads --------------------------------------------------------------------------------------


def test_handle_entered_by_many_threads__they_wait_for_each_other() -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        lock = client.lock("module")
        inside: list[int] = []

        def work(number: int) -> None:
            with lock:
                inside.append(number)
                assert inside == [number]
                inside.remove(number)

        with ThreadPoolExecutor(6) as pool:
            list(pool.map(work, range(12)))

    in_thread(fake, scenario)
    assert fake.machine.held == 0


def test_thread_requests_a_lock_it_entered__waits_because_another_thread_may_exit_it() -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        entered = client.lock("a")
        entered.__enter__()
        with pytest.raises(DeadlockError, match="this thread holds it already"):
            client.lock("a", wait=0.2).__enter__()
        with pytest.raises(LockTimeout):
            client.lock("a", wait=0).__enter__()
        leaving = threading.Timer(0.2, entered.__exit__, (None, None, None))
        leaving.start()
        with client.lock("a"):
            leaving.join()

    in_thread(fake, scenario)
    assert fake.machine.held == 0


def test_pool_threads_shared_between_requests__no_false_deadlock() -> None:
    """A request may enter and exit a lock on different threads, as FastAPI's dependencies do.

    So two threads may each request the lock that the other one entered, without a deadlock.
    """
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        with ThreadPoolExecutor(1) as one, ThreadPoolExecutor(1) as two:
            first, second = client.lock("a"), client.lock("b")

            def call(thread: ThreadPoolExecutor, work: object, *args: object) -> object:
                return thread.submit(contextvars.copy_context().run, work, *args)

            call(one, first.__enter__).result()
            call(two, second.__enter__).result()
            third, fourth = client.lock("b"), client.lock("a")
            requesting = [call(one, third.__enter__), call(two, fourth.__enter__)]
            wait_until(
                "both wait, or one is refused",
                lambda: fake.machine.waiting >= 2 or any(each.done() for each in requesting),
            )
            with ThreadPoolExecutor(1) as three:
                call(three, first.__exit__, None, None, None).result()
                call(three, second.__exit__, None, None, None).result()
                for pending in requesting:
                    pending.result()
                call(three, third.__exit__, None, None, None).result()
                call(three, fourth.__exit__, None, None, None).result()

    in_thread(fake, scenario)
    assert fake.machine.held == 0


def test_threads_in_opposite_order__one_raises_deadlock_error() -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        both = threading.Barrier(2)

        def work(first: str, second: str) -> None:
            with client.lock(first):
                both.wait()
                with client.lock(second, wait=10):
                    pass

        with ThreadPoolExecutor(2) as pool:
            working = [pool.submit(work, "a", "b"), pool.submit(work, "b", "a")]
            errors = [each.exception() for each in working]
        assert [type(each) for each in errors if each is not None] == [DeadlockError]

    in_thread(fake, scenario)
    assert fake.machine.held == 0


# --- explicit owners and early release ---


def test_owner_named_like_a_generated_one__is_another_holder() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.lock("a"):
            for number in range(4):
                with pytest.raises(LockTimeout):
                    await client.lock("a", owner=str(number), wait=0).acquire()

    run_with_fake_cluster(scenario)


def test_handle_with_an_owner__its_tasks_enter_one_at_a_time() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        lock = client.lock("module", owner="worker-7", wait=20)
        inside: list[int] = []

        async def work(number: int) -> None:
            async with lock:
                inside.append(number)
                await asyncio.sleep(0.01)
                assert inside == [number]
                inside.clear()

        await asyncio.gather(*(work(number) for number in range(5)))
        async with lock:
            with pytest.raises(Conflict, match="entered already") as used:
                await lock.__aenter__()
            assert used.value.code == "in_use"
            waiting = client.lock("module", owner="worker-7", wait=0)
            async with waiting:  # the same owner, through another handle
                pass
            with pytest.raises(LockTimeout, match="this handle was in use"):
                await asyncio.create_task(_entered_within(lock, 0.05))
        assert fake.machine.held == 0

    run_with_fake_cluster(scenario)


async def _entered_within(lock: object, limit_s: float) -> None:
    acquisitions = lock._acquisitions  # type: ignore[attr-defined]
    acquisitions.request = msgspec.structs.replace(acquisitions.request, wait_s=limit_s)
    async with lock:  # type: ignore[attr-defined]
        raise AssertionError("not reached")


def test_released_inside_the_block__exit_does_not_release_another_tasks_hold() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        lock = client.lock("module")
        entered, leave = asyncio.Event(), asyncio.Event()

        async def another() -> None:
            async with lock as held:
                entered.set()
                await leave.wait()
                held.check()

        held = await lock.__aenter__()
        await lock.release()
        assert not held.is_safe
        other = asyncio.create_task(another())
        await entered.wait()
        with pytest.raises(Conflict) as ended:
            await lock.__aexit__(None, None, None)
        assert ended.value.code == "not_holder"
        assert fake.machine.held == 1
        leave.set()
        await other

    run_with_fake_cluster(scenario)


def test_released_through_the_handle__check_raises_lock_lost() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        lock = client.lock("module")
        held = await lock.acquire()
        await lock.release()
        with pytest.raises(LockLost, match="it was released"):
            held.check()

    run_with_fake_cluster(scenario)
