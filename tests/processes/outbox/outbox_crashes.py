"""The sender and the relay of `test_outbox_crashes.py`. Each kills itself at a given step.

    python outbox_crashes.py sender|relay API URL QUEUE NAME STEP COUNT

The process dies when it reaches STEP for the COUNT-th time.
"""

import asyncio
import os
import random
import signal
import sys
from contextlib import suppress

from outbox_lab import Abort, DjangoSender, SqlAlchemySender

from dss.client import Worker, connect
from dss.client.worker.outbox import forwarding, reader, relay, table

SENDER_STEPS = ("before send", "after send", "in savepoint", "before commit", "after commit")
RELAY_STEPS = (
    "after read", "before send", "during send", "after send", "before update", "after update",
)  # fmt: skip


class Crash:
    def __init__(self, step, count):
        self._step, self._left = step, count

    def reach(self, step):
        if step == self._step:
            self._left -= 1
            if not self._left:
                os.kill(os.getpid(), signal.SIGKILL)


async def send_until_killed(sender, task, name, crash):
    """Insert an order with each task. The transactions stay open for random times."""
    rng, numbers = random.Random(name), iter(range(10**9))

    async def add(session):
        order = f"{name}/{next(numbers):06}"
        await sender.add_order(session, order)
        crash.reach("before send")
        await sender.send(session, task.with_options(key=name), order)
        crash.reach("after send")

    while True:
        with suppress(Abort):
            async with sender.transaction() as session:
                await add(session)
                for _ in range(rng.randrange(3)):
                    with suppress(Abort):
                        async with sender.savepoint(session):
                            await add(session)
                            crash.reach("in savepoint")
                            if rng.random() < 0.5:
                                raise Abort
                await asyncio.sleep(rng.choice([0, 0.01, 0.15]))
                if rng.random() < 0.25:
                    raise Abort
                crash.reach("before commit")
            crash.reach("after commit")
        await asyncio.sleep(0.01)


def add_relay_steps(crash):
    due, send, mark_sent = reader.Reader.due, forwarding._send_batch, table.Table.mark_sent

    async def read(*args):
        if rows := await due(*args):
            crash.reach("after read")
        return rows

    async def send_batch(*args):
        crash.reach("before send")
        asyncio.get_running_loop().call_later(0.001, crash.reach, "during send")
        await send(*args)
        crash.reach("after send")

    async def update(*args, **options):
        crash.reach("before update")
        count = await mark_sent(*args, **options)
        crash.reach("after update")
        return count

    async def lead_without_election(self):
        self._become("leader")

    reader.Reader.due, forwarding._send_batch, table.Table.mark_sent = read, send_batch, update
    # The worst case: several relays believe that they lead, and read the same small batches.
    relay.Relay._campaign = lead_without_election
    table.BATCH_ROWS = reader.BATCH_ROWS = 3


async def main(role, api, url, queue, name, step, count):
    crash = Crash(step, int(count))
    worker = Worker(queue=f"{queue}-workers")
    task = worker.task("ship")(lambda order: None).with_options(queue=queue)
    sender = (DjangoSender if api == "django" else SqlAlchemySender)(worker, url)
    if role == "sender":
        await send_until_killed(sender, task, name, crash)
    add_relay_steps(crash)
    async with connect() as worker.client:
        await worker.run()


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
