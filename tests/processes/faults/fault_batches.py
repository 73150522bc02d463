"""Checks batched queue messages under faults: none is lost, altered or delivered after its ack."""

import asyncio
import contextlib
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from itertools import count, islice

from dss.client import DssError, sync

LEASE_S = 2.0


class BatchWorkload:
    """A workload that sends, receives and acks messages in batches.

    It runs from the start of the `with` block until `finish()`. The batch sizes differ on purpose:
    a receive request gets only part of a sent batch, and an ack covers only some of the received
    messages.
    """

    def __init__(self, url, name):
        self._client = sync.connect(url)
        self._queue = self._client.queue(name)
        self._queue.create(visibility=LEASE_S, max_deliveries=1_000)
        self._sent, self._received, self._acked = {}, {}, set()
        self._stopped = threading.Event()
        self._pool = ThreadPoolExecutor(1)

    def __enter__(self):
        self._future = self._pool.submit(self._run)
        return self

    def __exit__(self, *error):
        self._stopped.set()
        self._pool.shutdown()
        self._client.close()

    def _run(self):
        numbers = count()
        while not self._stopped.wait(0.1 if self._sent else 0.001):
            for one in self._queue.send_many(islice(numbers, 40), check=False):
                if one.ok:
                    self._sent[one.id] = one.item
            self._client.run(partial(self._send_concurrently, list(islice(numbers, 10))))
            self._receive_and_ack(46)

    async def _send_concurrently(self, bodies, client):
        """Send each body from its own task, so that the SDK batches them automatically."""

        async def send(body):
            with contextlib.suppress(DssError):
                self._sent[await client.queue(self._queue.name).send(body)] = body

        await asyncio.gather(*map(send, bodies))

    def _receive_and_ack(self, max_messages):
        lease_end_s = time.monotonic() + LEASE_S  # after expiry, a retried ack always succeeds
        with contextlib.suppress(DssError):
            messages = self._queue.receive(max_messages)
            for one in messages:
                assert one.id not in self._acked, f"{one} was delivered after its ack"
                assert self._received.setdefault(one.id, one.body) == one.body
            for part in (messages[12:], messages[:12]):
                results = self._queue.ack(*part, check=False)
                if time.monotonic() < lease_end_s:
                    self._acked.update(one.item.id for one in results if one.ok)

    def finish(self, within_s):
        """Stop sending, and check that every sent message arrives. The cluster must be healthy."""
        self._stopped.set()
        self._future.result(within_s)
        end_s = time.monotonic() + within_s
        while lost := self._sent.items() - self._received.items():
            assert time.monotonic() < end_s, f"{len(lost)} are lost, such as {min(lost)}"
            self._receive_and_ack(1_000)
            time.sleep(0.05)
        assert self._sent
