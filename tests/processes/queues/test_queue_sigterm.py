"""A queue node's graceful shutdown (SIGTERM) leaves no message leased to nobody."""

import asyncio
import signal

import aiohttp
import pytest

from dss.client import connect
from helpers.processes.nodes import NodeProcesses
from tools.cluster.http import metric

pytestmark = pytest.mark.slow

MESSAGES = 400
DUE_WITHIN_S = 2.0
"""Longer than a shutdown, so that messages become visible during each of its steps."""


async def poll_with_sdk(client, urls):
    return [message.body for message in await client.queue("jobs").receive(1, wait=30)]


async def poll_over_http(session, urls):
    for url in urls:
        async with session.post(f"{url}/v1/queues/jobs/receive", json={"wait_ms": 30_000}) as reply:
            body = await reply.json()
        if reply.status == 200:
            return [message["body"] for message in body["messages"]]
        assert (reply.status, body["code"]) == (503, "stopping")
    raise AssertionError("every node refused the poll")


def http_session(urls):
    return aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0))


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize(
    ("open_client", "poll"), [(connect, poll_with_sdk), (http_session, poll_over_http)]
)
def test_messages_become_due_throughout_a_shutdown__the_waiting_polls_get_them_all(
    tmp_path, open_client, poll
):
    def all_polls_wait():
        return metric(nodes.url("queue-1"), "dss_queue_waiting_receives") >= MESSAGES

    async def scenario():
        urls = nodes.urls("queue")
        async with connect(urls[1]) as producer, open_client(urls[:1]) as consumer:
            jobs = producer.queue("jobs")
            # Every node leads a partition, so the SDK stays at the first node.
            await jobs.create(partitions=6, visibility=600)
            polls = asyncio.gather(*(poll(consumer, urls) for _ in range(MESSAGES)))
            await asyncio.to_thread(nodes.until, all_polls_wait, "all polls wait", 20)
            await asyncio.gather(
                *(jobs.send(n, delay=0.5 + DUE_WITHIN_S * n / MESSAGES) for n in range(MESSAGES))
            )
            nodes.send(["queue-1"], signal.SIGTERM)
            return [body for bodies in await polls for body in bodies]

    nodes = NodeProcesses(tmp_path, (1, 3, 0), {"PARTITIONS": "6"})
    try:
        nodes.start()
        assert sorted(asyncio.run(scenario())) == list(range(MESSAGES))
    finally:
        nodes.stop()
