"""Typical user programs against real nodes.

They cover many locks, long waits, a module-level lock, and locks that a web framework acquires in
one thread and releases in another.
"""

import asyncio
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
import uvicorn
from fastapi import Depends, FastAPI

from dss.base.limits import SEQUENCE_WINDOW
from dss.client import LockLost, connect, sync
from dss.client.locks.wait_slots import SESSION_WAITS
from helpers.processes.dss_up import Cluster, request
from helpers.waiting import wait_until


@pytest.mark.slow
@pytest.mark.smoke
def test_standby_service__its_other_locks_work_while_it_campaigns(cluster: Cluster) -> None:
    with (
        sync.connect(cluster.url("lock-1"), name="leader") as leader,
        sync.connect(cluster.url("lock-2"), name="service") as service,
        ThreadPoolExecutor(9) as threads,
    ):
        election = leader.election("scheduler")
        election.campaign()
        standing_by = threads.submit(service.election("scheduler").campaign)

        def work(number: int) -> None:
            with service.lock(f"orders/{number % 8}"):
                pass

        list(threads.map(work, range(SEQUENCE_WINDOW)))
        with leader.locks([f"orders/{number}" for number in range(8)], wait=0):
            pass  # all of them were released
        assert not standing_by.done()
        election.resign()
        standing_by.result(30).check()


@pytest.mark.slow
@pytest.mark.smoke
def test_thousands_of_locks_and_waits__all_granted_and_all_free_again(cluster: Cluster) -> None:
    async def scenario() -> None:
        async with (
            connect(cluster.url("lock-1"), name="first") as first,
            connect(cluster.url("lock-2"), name="second") as second,
        ):
            names = [f"partition/{n}" for n in range(2 * SEQUENCE_WINDOW)]
            first_locks = [first.lock(name) for name in names]
            await asyncio.gather(*(each.acquire() for each in first_locks))
            second_locks = [second.lock(name, wait=None) for name in names]
            waiting = [asyncio.create_task(each.acquire()) for each in second_locks]

            async def work(number: int) -> None:
                for _ in range(SESSION_WAITS // 8):
                    async with second.lock(f"short/{number % 3}", wait=60):
                        pass

            await asyncio.gather(*map(work, range(8)))
            assert not any(task.done() for task in waiting)
            await asyncio.gather(*(each.release() for each in first_locks))
            await asyncio.gather(*waiting)
            await asyncio.gather(*(each.release() for each in second_locks))
            async with first.lock("partition/0", wait=0), first.lock("partition/2000", wait=0):
                pass

    asyncio.run(asyncio.wait_for(scenario(), 120))


@pytest.fixture
def shop(cluster: Cluster) -> Iterator[str]:
    """A FastAPI service whose requests hold their order's lock."""
    client = sync.connect(cluster.url("lock-3"), name="shop")
    app = FastAPI()
    shipping: dict[int, int] = {}

    def order_lock(order: int) -> Iterator[sync.Held]:
        with client.lock(f"order/{order}", wait=60) as held:
            yield held

    @app.post("/orders/{order}")
    async def ship(order: int, held: Any = Depends(order_lock)) -> dict[str, int]:  # noqa: B008
        assert shipping.setdefault(order, held.token) == held.token
        await asyncio.sleep(0.01)
        del shipping[order]
        return {"token": held.token}

    server = uvicorn.Server(uvicorn.Config(app, port=0, ws="none", log_level="critical"))
    thread = threading.Thread(target=server.run)
    thread.start()
    wait_until("the service listens", lambda: server.started, 30)
    yield f"http://127.0.0.1:{server.servers[0].sockets[0].getsockname()[1]}"
    server.should_exit = True
    thread.join()
    client.close()


@pytest.mark.slow
@pytest.mark.smoke
def test_lock_in_a_web_service__requests_for_one_order_are_serialized(shop: str) -> None:
    def ship(number: int) -> int:
        return request("POST", f"{shop}/orders/{number % 3}").status

    with ThreadPoolExecutor(12) as pool:
        assert set(pool.map(ship, range(60))) == {200}


def test_module_level_lock__threads_exclude_each_other(cluster: Cluster) -> None:
    with sync.connect(cluster.url("lock-1")) as client:
        lock = client.lock("module", wait=60)
        tokens: list[int] = []

        def work(_: int) -> None:
            with lock as held:
                tokens.append(held.token)

        with ThreadPoolExecutor(8) as pool:
            list(pool.map(work, range(40)))
        assert len(set(tokens)) == 40
        assert tokens == sorted(tokens)


def test_lock_broken_inside_its_block__the_block_ends_with_lock_lost(cluster: Cluster) -> None:
    def break_it(name: str) -> None:
        assert request("DELETE", f"{cluster.url('lock-2')}/v1/locks/{name}").status == 200

    async def in_a_task() -> None:
        async with connect(cluster.url("lock-1")) as client, client.lock("taken"):
            await asyncio.to_thread(break_it, "taken")

    with pytest.raises(LockLost):
        asyncio.run(in_a_task())
    with sync.connect(cluster.url("lock-1")) as client:
        with pytest.raises(LockLost), client.lock("taken"):
            break_it("taken")
        with client.lock("taken", wait=0):
            pass
