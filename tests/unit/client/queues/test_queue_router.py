"""The SDK sends a queue's requests to the node that leads the queue's partition."""

import asyncio

import pytest

from dss.base.ids import partition_group
from dss.client import connect
from dss.client.transport.discovery import Nodes
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import until


@pytest.fixture
def urls(monkeypatch):
    """The URL that discovery reports for each node id."""
    known = {}

    async def url_of(self, node_id):
        return known.get(node_id)

    monkeypatch.setattr(Nodes, "url_of", url_of)
    return known


async def create(setting, client, urls):
    """Create a queue. Return it, and a function that makes a node its leader."""
    urls.update({f"queue-{number}": url for number, url in enumerate(setting.urls, 1)})
    queue = client.queue("jobs")
    await queue.create()
    (partition,) = (await setting.services[0].get("jobs")).layout
    return queue, lambda node: setting.world.lead(partition_group(partition), f"queue-{node}")


async def is_served_by(setting, queue, node):
    def sent():
        counts = setting.services[node - 1].counts.get("jobs")
        return counts.sent if counts else 0

    before = sent()
    await queue.send("x")
    return sent() > before


def test_leader_changes__requests_follow_it(urls):
    async def scenario(setting):
        async with connect(setting.urls[0]) as client:
            queue, lead = await create(setting, client, urls)
            for node in (2, 3, 1):
                lead(node)
                await until(lambda node=node: is_served_by(setting, queue, node))
            assert (await queue.settings())["partitions"] == 1

    run_with_queue_servers(scenario)


def test_leader_stops_serving_clients__requests_return_to_the_first_node(urls):
    async def scenario(setting):
        async with connect(setting.urls[0]) as client:
            queue, lead = await create(setting, client, urls)
            lead(2)
            await until(lambda: is_served_by(setting, queue, 2))
            await setting.runners[1].cleanup()
            assert [await is_served_by(setting, queue, 1) for _ in range(5)] == [True] * 5

    run_with_queue_servers(scenario)


def test_pipelined_sends__keep_their_order_while_the_route_changes(urls):
    async def scenario(setting):
        async with connect(setting.urls[0]) as client:
            queue, lead = await create(setting, client, urls)
            lead(2)
            first, released = setting.services[0], asyncio.Event()
            send = first.send

            async def delayed(*args):
                await released.wait()
                return await send(*args)

            first.send = delayed
            sends = [asyncio.create_task(queue.send(0))]
            await until(lambda: client._queues.policy.interceptor._held)
            sends.append(asyncio.create_task(queue.send(1)))
            await asyncio.sleep(0.05)
            released.set()
            await asyncio.gather(*sends)
            assert [message.body for message in await queue.receive(2)] == [0, 1]
            assert setting.services[1].counts["jobs"].sent == 1

    run_with_queue_servers(scenario)


def test_dedup_ids_as_dramatiq_sends_them__are_received_in_the_order_of_sending(urls):
    async def scenario(setting):
        async with connect(setting.urls[0]) as client:
            queue, lead = await create(setting, client, urls)
            lead(3)
            for number in range(80):
                await queue.send(number, dedup_id=f"message-{number}")
            assert [(await queue.receive())[0].body for _ in range(80)] == list(range(80))

    run_with_queue_servers(scenario)
