"""Cache nodes with different CACHE_PEERS: only nodes that have the same list serve together."""

import asyncio
import time
from pathlib import Path

import pytest
from msgspec.structs import replace

from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import PUT
from helpers.in_process.cache_cluster import Cluster, Node
from helpers.waiting import until


class Growing(Cluster):
    """A cluster of three nodes, of which the first two do not list the third at first."""

    def __init__(self, folder: Path) -> None:
        super().__init__(3, f"sqlite://{folder}/memory.db")
        self.full = dict(self.configs)
        for name in ("cache-1", "cache-2"):
            old = self.configs[name]
            self.configs[name] = replace(old, cache_peers=old.cache_peers[:2])


def problem(node: Node) -> str:
    return node.service.readiness() or ""


async def read_with_retries(node: Node, key: str) -> CacheResult:
    """Retry on 503, which a node returns while another one takes over its keys."""
    response = await node.service.read(key)
    while response.status == 503:
        await asyncio.sleep(0.05)
        response = await node.service.read(key)
    return response


def test_third_node__serves_once_all_nodes_list_it_and_no_read_is_stale(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        made = Growing(tmp_path)
        one, two = [await made.start(name) for name in ("cache-1", "cache-2")]
        await made.ready()
        keys = [made.key_at(home) for home in made.full]
        for key in keys:
            assert (await one.service.write(key, PUT, b"old")).status == 201
            assert (await two.service.read(key)).value == b"old"
        three = await made.start("cache-3")
        await until(lambda: "CACHE_PEERS has" in problem(three))
        for key in keys:
            assert (await three.service.write(key, PUT, b"new")).status == 503
            assert (await two.service.read(key)).value == b"old"
        for name in ("cache-1", "cache-2"):
            await made.stop(name)
            made.configs[name] = made.full[name]
            await made.start(name)
            if name == "cache-1":
                await until(lambda: "on cache-2" in problem(made.nodes["cache-1"]))
                # The last node with the old list takes over the other nodes' keys.
                for key in keys:
                    assert (await read_with_retries(two, key)).value == b"old"
        await made.ready()
        for key in keys:
            assert (await three.service.write(key, PUT, b"new")).status == 200
            for node in made.nodes.values():
                assert (await node.service.read(key)).value == b"new"
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())


def test_node_started_while_unreachable__stops_serving_when_it_sees_an_older_list(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        made = Growing(tmp_path)
        one = await made.start("cache-1")
        three = made.nodes["cache-3"] = Node(made.configs["cache-3"], 2)
        await three.service.start()
        await until(lambda: not problem(one) and not problem(three))
        await three.links.start()
        await until(lambda: "on cache-1" in problem(three))
        assert (await three.service.read("key")).status == 503
        await until(lambda: not problem(one))
        assert (await read_with_retries(one, made.key_at("cache-1"))).status == 404
        two = await made.start("cache-2")
        for node in (one, two):
            node.service.set_nodes(list(made.full))
        await made.ready()
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.smoke
def test_list_changes_under_load__no_stale_read_and_no_lost_write(
    tmp_path: Path,
) -> None:
    async def main() -> None:
        made = Growing(tmp_path)
        for name in ("cache-1", "cache-2"):
            await made.start(name)
        await made.ready()
        keys = [made.key_at(home) for home in made.full]
        newest = dict.fromkeys(keys, 0)
        gaps = [0.0]
        over = False

        async def work(key: str) -> None:
            """Write through each node in turn. Every read must return that value or a newer one."""
            number = 0
            last = time.monotonic()
            while not over:
                for node in list(made.nodes.values()):
                    number += 1
                    wrote = await node.service.write(key, PUT, str(number).encode())
                    if wrote.status < 300:
                        newest[key] = number
                    for reader in list(made.nodes.values()):
                        least = newest[key]
                        read = await reader.service.read(key)
                        if read.status == 200:
                            assert int(read.value) >= least, (key, read.value, least)
                            gaps.append(time.monotonic() - last)
                            last = time.monotonic()
                    await asyncio.sleep(0.001)

        async def writes(count: int) -> None:
            """Wait for `count` more writes of each key, or for a task to fail."""
            goals = {key: number + count for key, number in newest.items()}
            await until(
                lambda: (
                    all(newest[key] >= goal for key, goal in goals.items())
                    or any(task.done() for task in working)
                )
            )

        working = [asyncio.create_task(work(key)) for key in keys]
        await writes(20)
        await made.start("cache-3")
        for pause_s, nodes in ((0.0, 3), (0.3, 2), (0.7, 3)):
            names = [f"cache-{n}" for n in range(1, nodes + 1)]
            for node in made.nodes.values():
                node.service.set_nodes(names)
                await asyncio.sleep(pause_s)
            if nodes == 2:
                await until(lambda: "stop it" in problem(made.nodes["cache-3"]))
                await made.stop("cache-3")
            await made.ready()
            if nodes == 2:
                await made.start("cache-3")
                await asyncio.sleep(0.5)  # the load continues while the lists differ
            else:
                await writes(50)
        over = True
        await asyncio.gather(*working)
        assert all(number > 100 for number in newest.values()), newest
        print(f"longest time without a read that was answered: {max(gaps):.2f} s")
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())


def test_new_node_connects_late__all_keys_are_served_in_the_meantime(tmp_path) -> None:
    async def main() -> None:
        made = Growing(tmp_path)
        for name in ("cache-1", "cache-2"):
            await made.start(name)
        await made.ready()
        for node in made.nodes.values():
            node.service.set_nodes(list(made.full))
        await asyncio.sleep(1)
        for number in range(30):
            assert (await node.service.write(f"key/{number}", PUT, b"1")).status < 300
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())


@pytest.mark.slow
def test_added_node_reaches_no_earlier_owner__takes_no_keys_until_one_connects(tmp_path) -> None:
    async def main() -> None:
        made = Growing(tmp_path)
        one, two = [await made.start(name) for name in ("cache-1", "cache-2")]
        await made.ready()
        three = made.nodes["cache-3"] = Node(made.configs["cache-3"], 3)
        await three.service.start()
        await until(lambda: "cache-1, cache-2 may still serve" in problem(three))
        assert (await one.service.write(made.key_at("cache-3"), PUT, b"v")).status == 201
        for node in (one, two):
            node.service.set_nodes(list(made.full))
        await three.links.start()
        await made.ready()
        assert (await read_with_retries(three, made.key_at("cache-3"))).value == b"v"
        for name in list(made.nodes):
            await made.stop(name)

    asyncio.run(main())
