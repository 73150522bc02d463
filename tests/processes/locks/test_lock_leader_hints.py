"""A lock client follows the Raft leader to another node, and no lock or request notices."""

import asyncio
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

from dss.base.ids import LOCK_GROUP
from dss.client import connect, sync
from dss.client.transport import lock_router
from helpers.processes.dss_up import Cluster, request
from helpers.waiting import until, wait_until


def transfer_leadership(cluster: Cluster) -> str:
    """Make another lock node the leader, and return its URL."""
    target = next(name for name in cluster.names("lock") if name != cluster.lock_leader())

    def leads() -> bool:
        url = f"{cluster.url(cluster.lock_leader())}/v1/raft/transfer"
        request("POST", url, {"group_id": LOCK_GROUP, "to": target})
        return cluster.lock_leader() == target

    wait_until(f"{target} leads", leads, 30)
    return cluster.url(target)


def test_leader_changes_twice_under_load__asyncio_client_follows_and_keeps_its_lock(
    cluster, monkeypatch
):
    monkeypatch.setattr(lock_router, "MOVE_INTERVAL_S", 0.1)

    async def scenario():
        async with connect(cluster.url("lock-1")) as client:
            stream, done = client._locks.channel.stream, asyncio.Event()

            async def cycle(name):
                while not done.is_set():
                    async with client.lock(name, wait=30):
                        pass

            async with client.lock("hints/kept", ttl=30) as kept, asyncio.TaskGroup() as tasks:
                for number in range(8):
                    tasks.create_task(cycle(f"hints/{number}"))
                for _ in range(2):
                    url = await asyncio.to_thread(transfer_leadership, cluster)
                    await until(lambda url=url: stream.endpoint == url, 30)
                done.set()
                kept.check()

    asyncio.run(scenario())


def test_leader_changes_while_threads_contend__blocking_client_follows_and_excludes(cluster):
    done, inside, tokens = threading.Event(), threading.Lock(), []

    def contend():
        while not done.is_set():
            with client.lock("hints/contended", wait=30) as held:
                assert inside.acquire(blocking=False), "two threads hold the lock"
                tokens.append(held.token)
                inside.release()

    with sync.connect(cluster.url("lock-1")) as client, ThreadPoolExecutor(4) as threads:
        contenders = [threads.submit(contend) for _ in range(4)]
        try:
            wait_until("the threads use the lock", lambda: len(tokens) > 20, 30)
            stream = client._loop.client._locks.channel.stream
            url = transfer_leadership(cluster)
            wait_until("the client uses the leader", lambda: stream.endpoint == url, 30)
            before = len(tokens)
            wait_until("the threads continue", lambda: len(tokens) > before + 20, 30)
        finally:
            done.set()
        for contender in contenders:
            contender.result()
    assert all(earlier < later for earlier, later in itertools.pairwise(tokens))
