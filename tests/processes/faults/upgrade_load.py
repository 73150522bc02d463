"""A program that uses all three services during an upgrade, with the SDK of either release.

Usage: upgrade_load.py ENDPOINTS NAME TOKEN_FILE. For each line of input, it waits until every
workload has made progress, and prints a line. The line `tasks` first adds a worker and its caller.
At the end of its input, it checks that no confirmed write or result was lost. A violation ends it
with a traceback.
"""

import asyncio
import itertools
import sys
from collections import Counter
from contextlib import suppress
from pathlib import Path

from dss.client import (
    Indeterminate,
    LockTimeout,
    NoQuorum,
    Overloaded,
    Unavailable,
    Worker,
    connect,
)

TRANSIENT = (Indeterminate, LockTimeout, NoQuorum, Overloaded, Unavailable)
TTL_S = 120
TIMEOUT_S = 120
INTERVAL_S = 0.02
STEPS_PER_LINE = 10
RESULT_TTL_S = 3600


async def double(number: int) -> int:
    return 2 * number


class Load:
    def __init__(self, client, name, token_file):
        self.client, self.name, self.token_file = client, name, token_file
        self.jobs, self.backlog = client.queue(f"{name}-jobs"), client.queue(f"{name}-backlog")
        self.steps = (self.lock, self.send, self.receive, self.write, self.increment)
        self.attempted, self.succeeded = Counter(), Counter()
        self.sent, self.received, self.acked, self.written = set(), set(), set(), {}
        self.worker = Worker(client, queue=f"{name}-tasks")
        self.double = self.worker.task("double", result_ttl=RESULT_TTL_S)(double)
        self.task_numbers = {}
        self.count = 0
        self.is_running = True

    async def lock(self, number):
        async with self.client.lock("contended", ttl=TTL_S) as held:
            assert int(self.token_file.read_text()) < held.token, "a fencing token did not increase"
            self.token_file.write_text(str(held.token))
            await asyncio.sleep(INTERVAL_S)
            assert int(self.token_file.read_text()) == held.token, "a lock had two holders"

    async def send(self, number):
        for queue in (self.jobs, self.backlog):  # The backlog is consumed only after the upgrade.
            body = f"{queue.name}/{number}"
            await queue.send(body)
            self.sent.add(body)

    async def receive(self, number):
        await self.consume(self.jobs)

    async def consume(self, queue):
        if messages := await queue.receive(100, wait=0.2):
            bodies = {message.body for message in messages}
            assert not bodies & self.acked, "a message was delivered after its ack"
            self.received |= bodies
            await queue.ack(*messages)
            self.acked |= bodies

    async def write(self, number):
        key = f"{self.name}/{number}"
        await self.client.cache.set(key, number)
        self.written[key] = number

    async def increment(self, number):
        before, self.count = self.count, await self.client.cache.incr(self.name)
        assert before < self.count <= number, "an increment was lost or repeated"

    async def call(self, number):
        task_id = await self.double.send(number)
        self.task_numbers[task_id] = number
        await self.check_result(task_id)

    async def check_result(self, task_id):
        result = await self.double.result(task_id, wait=TIMEOUT_S)
        assert result == 2 * self.task_numbers[task_id], f"{task_id} has another task's result"

    async def repeat(self, step):
        for number in itertools.takewhile(lambda _: self.is_running, itertools.count(1)):
            self.attempted[step] += 1
            with suppress(*TRANSIENT):
                await step(number)
                self.succeeded[step] += 1
            await asyncio.sleep(INTERVAL_S)

    async def wait_for_progress(self):
        target = self.succeeded + Counter(self.steps * STEPS_PER_LINE)
        while target - self.succeeded:  # noqa: ASYNC110
            await asyncio.sleep(INTERVAL_S)

    async def verify(self):
        for key, value in self.written.items():
            assert await self.client.cache.get(key) == value, f"{key} was lost"
        for task_id in self.task_numbers:
            await self.check_result(task_id)
        with suppress(TimeoutError):
            async with asyncio.timeout(TIMEOUT_S):
                while self.sent - self.received:
                    await asyncio.gather(self.consume(self.jobs), self.consume(self.backlog))
        assert self.sent <= self.received, f"lost messages: {self.sent - self.received}"


async def main(endpoints, name, token_file):
    # Leaving the lock's block raises LockLost unless the lock has survived the whole upgrade.
    async with connect(endpoints) as client, client.lock(name, ttl=TTL_S) as held, held.guard():
        load = Load(client, name, Path(token_file))
        for queue in (load.jobs, load.backlog):
            await queue.create(partitions=3)
        lines = asyncio.StreamReader()
        protocol = asyncio.StreamReaderProtocol(lines)
        await asyncio.get_running_loop().connect_read_pipe(lambda: protocol, sys.stdin)
        async with asyncio.TaskGroup() as workers:
            async with asyncio.TaskGroup() as tasks:
                for step in load.steps:
                    tasks.create_task(load.repeat(step))
                async for line in lines:
                    if line == b"tasks\n":
                        workers.create_task(load.worker.run(signals=False))
                        load.steps += (load.call,)
                        tasks.create_task(load.repeat(load.call))
                    await asyncio.wait_for(load.wait_for_progress(), TIMEOUT_S)
                    print("progress", flush=True)
                load.is_running = False
            await load.verify()
            load.worker.stop()
    print(name, *(f"{s.__name__} {load.succeeded[s]}/{load.attempted[s]}" for s in load.steps))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
