"""Relays a worker's outboxes in a test, so that their tasks count as the worker's own."""

from typing import Any

from dss.client import Client
from dss.client.worker.base import WorkerBase
from dss.client.worker.outbox.relay import Relay


class OutboxMonitor:
    """Empties the outboxes during one run. Create it in the test's own thread."""

    def __init__(self, worker: WorkerBase[Any]) -> None:
        self._outboxes = worker._outboxes
        self._errors: list[str] = []
        for outbox in self._outboxes:
            outbox._check_committed()

    async def drain(self, client: Client) -> list[str]:
        """Relay the committed rows, and describe those that are left."""
        left = []
        self._errors = []
        for outbox in self._outboxes:
            relay = Relay(outbox, client)
            try:
                pending, errors = await relay.drain()
            finally:
                await relay.close()
            self._errors += errors
            if pending:
                left.append(f"{pending} in the outbox{relay.cause()}")
        return left

    def check(self) -> None:
        """Raise AssertionError if the last `drain` has found rows that their queues refuse."""
        if self._errors:
            raise AssertionError(
                "tasks could not be relayed from the outbox; pass check=False to allow that. Their "
                f"rows have these errors: {self._errors}"
            )
