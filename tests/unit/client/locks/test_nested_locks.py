"""Re-entering a read lock or semaphore raises DeadlockError only if the wait could never end."""

import asyncio
import gc
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest

from dss.client import Client, DeadlockError, LockHandle, LockTimeout, connect, sync
from helpers.fakes.cluster import FakeCluster, in_thread, run_with_fake_cluster
from helpers.waiting import until, wait_until


async def enter(handle: LockHandle) -> None:
    async with handle:
        pass


@pytest.mark.parametrize("wait", [None, 30])
def test_nested_read_behind_a_writer__raises_and_the_writer_proceeds(wait: float | None) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        lock = client.rwlock("a", wait=wait)
        async with lock.read() as outer:
            await enter(lock.read())  # no writer waits yet
            writer = asyncio.create_task(enter(lock.write()))
            await until(lambda: fake.machine.waiting)
            with pytest.raises(DeadlockError, match="nested entry") as raised:
                await enter(lock.read())
            assert [step["name"] for step in raised.value.cycle] == ["a", "a"]
            assert outer.is_safe
            assert not writer.done()
        await writer
        await until(lambda: not fake.machine.held and not fake.machine.waiting)

    run_with_fake_cluster(scenario)


@pytest.mark.parametrize(("limit", "outer", "inner"), [(1, 1, 1), (3, 2, 2), (3, 1, 3)])
def test_own_permits_leave_too_few__raises(limit: int, outer: int, inner: int) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.semaphore("s", limit=limit, permits=outer):
            with pytest.raises(DeadlockError, match="for itself"):
                await enter(client.semaphore("s", limit=limit, permits=inner, wait=None))
            with pytest.raises(LockTimeout):
                await enter(client.semaphore("s", limit=limit, permits=inner, wait=0))

    run_with_fake_cluster(scenario)


def test_third_entry_of_two_permits__raises() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        permit = client.semaphore("s", limit=2, wait=None)
        async with permit, permit:
            with pytest.raises(DeadlockError):
                await enter(permit)

    run_with_fake_cluster(scenario)


def test_two_clients_hold_one_permit_each_and_want_another__exactly_one_raises() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def twice(each: Client) -> None:
            async with each.semaphore("s", limit=2):
                await both_inside.wait()
                await enter(each.semaphore("s", limit=2, wait=None))

        both_inside = asyncio.Barrier(2)
        async with connect(fake.urls[0]) as other:
            ends = await asyncio.gather(twice(client), twice(other), return_exceptions=True)
        assert {type(end) for end in ends} == {DeadlockError, type(None)}

    run_with_fake_cluster(scenario)


def test_nested_permit_behind_a_waiter_for_all_permits__raises() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async with client.semaphore("s", limit=3):
            large = asyncio.create_task(enter(client.semaphore("s", limit=3, permits=3, wait=None)))
            await until(lambda: fake.machine.waiting)
            with pytest.raises(DeadlockError):
                await enter(client.semaphore("s", limit=3, wait=None))
        await large

    run_with_fake_cluster(scenario)


def test_nested_permit_that_another_holder_can_release__keeps_waiting() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def release_later() -> None:
            await until(lambda: fake.ops.count("get") >= 8)
            await other.release()

        other = client.semaphore("s", limit=2)
        await other.acquire()
        async with client.semaphore("s", limit=2):
            with pytest.raises(LockTimeout):
                await enter(client.semaphore("s", limit=2, wait=0.2))
            releasing = asyncio.create_task(release_later())
            await enter(client.semaphore("s", limit=2, wait=None))
            await releasing

    run_with_fake_cluster(scenario)


@pytest.mark.parametrize("wait", [None, 1])
def test_nested_read_of_a_thread_behind_a_writer__raises(wait: float | None) -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        def write() -> None:
            with client.rwlock("a", wait=None).write():
                pass

        with ThreadPoolExecutor(1) as pool, client.rwlock("a").read():
            writer = pool.submit(write)
            wait_until("the writer waits", lambda: fake.machine.waiting)
            with pytest.raises(DeadlockError), client.rwlock("a", wait=wait).read():
                pass
        writer.result()

    in_thread(fake, scenario)


def test_handle_is_garbage_collected__warns_only_while_its_lock_is_held() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        with warnings.catch_warnings(record=True) as caught:
            warnings.filterwarnings("always", "lock .* is still held", ResourceWarning)
            await enter(client.lock("released"))
            async with client.session() as session:
                ended = client.lock("ended", session=session)
                await ended.acquire()
            del ended
            held = await client.lock("dropped").acquire()
            gc.collect()
        assert [(w.category, str(w.message)[:14]) for w in caught] == [
            (ResourceWarning, 'lock "dropped"')
        ]
        assert held.is_safe

    run_with_fake_cluster(scenario)
