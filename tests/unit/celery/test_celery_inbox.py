"""When a Celery worker's inbox sends its acknowledgements, and how it decodes a message."""

import asyncio
from datetime import UTC, datetime
from itertools import product
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

pytest.importorskip("celery", reason="the extra `celery` is not installed")

from kombu.utils import json

from dss.celery import envelope, inbox
from dss.celery.inbox import LINGER_S, Consumer, Delivery, Inbox, Window

POOL_SIZE = 2


class BusyWorker:
    """An inbox whose consumer waits for capacity, while `queued` tasks wait for the pool."""

    def __init__(self, limit: int, queued: int, *, is_stopping: bool = False) -> None:
        self.inbox = Inbox(Mock(), Mock(), Mock(), Mock(), 15.0, Mock())
        self.inbox._worker = Mock(
            free_slots=lambda: -queued, pool_size=lambda: POOL_SIZE, is_stopping=lambda: is_stopping
        )
        self.inbox._blocked = 1
        self.subscription = Mock(limits={})
        self.consumer = Consumer("q", Window(limit), False, Mock(), runs_tasks=True)

    async def ack(self) -> int:
        """Acknowledge a task, and return how many acknowledgements have been sent so far."""
        delivery = Delivery(self.consumer, self.subscription, Mock(body_bytes=b""))
        window = self.consumer.window
        if not self.inbox._outcomes:  # A receive has filled the window since the last flush.
            window.unsettled = {Mock() for _ in range(window.limit)}
        self.inbox.settle(delivery, "ack")
        await asyncio.sleep(0)
        return self.subscription.ack.call_count


@pytest.mark.parametrize(
    ("limit", "queued", "is_stopping"), list(product((0, 2, 8), (0, 1, 2, 6), (False, True)))
)
def test_acks_of_a_busy_worker__wait_only_while_every_slot_has_its_next_task(
    monkeypatch: pytest.MonkeyPatch, limit: int, queued: int, is_stopping: bool
) -> None:
    monkeypatch.setattr(inbox, "LINGER_S", 3_600)

    async def scenario() -> list[int]:
        worker = BusyWorker(limit, queued, is_stopping=is_stopping)
        return [await worker.ack() for _ in range(8)]

    batch = max(1, limit // 2) if queued >= POOL_SIZE and not is_stopping else 1
    assert asyncio.run(scenario()) == [count // batch * batch for count in range(1, 9)]


@pytest.mark.parametrize(
    ("queued", "is_stopping", "sent_at_once"), [(0, False, 1), (1, False, 0), (1, True, 1)]
)
def test_ack_of_an_at_most_once_task__waits_for_the_start_of_a_queued_task(
    monkeypatch: pytest.MonkeyPatch, queued: int, is_stopping: bool, sent_at_once: int
) -> None:
    monkeypatch.setattr(inbox, "LINGER_S", 3_600)

    async def scenario() -> None:
        worker = BusyWorker(limit=2, queued=queued, is_stopping=is_stopping)
        subscription = worker.subscription
        subscription.spawn = asyncio.create_task
        ended, following = [
            Delivery(worker.consumer, subscription, Mock(body_bytes=b""), is_at_most_once=True)
            for _ in range(2)
        ]
        acks_at_start: asyncio.Future[int] = asyncio.Future()
        subscription.start = AsyncMock(
            side_effect=lambda *_, **__: acks_at_start.set_result(subscription.ack.call_count)
        )
        worker.inbox.settle(ended, "ack")
        await asyncio.sleep(0)
        assert subscription.ack.call_count == sent_at_once
        worker.inbox.start_soon(following, Mock())
        assert await acks_at_start == 1

    asyncio.run(scenario())


@pytest.mark.parametrize("gap_s", [0, LINGER_S / 3, 0.9 * LINGER_S, 3 * LINGER_S])
@pytest.mark.parametrize("count", [1, 5, 11])
def test_waiting_acks__are_sent_when_the_linger_ends(gap_s: float, count: int) -> None:
    async def scenario() -> None:
        worker = BusyWorker(limit=8, queued=6)
        for _ in range(count):
            await asyncio.sleep(gap_s)
            await worker.ack()
        await asyncio.sleep(1.5 * LINGER_S)
        assert worker.subscription.ack.call_count == count

    asyncio.run(scenario())


@pytest.mark.parametrize(
    "value",
    [
        "text", "\ud800", 2**70, 0.1, float("inf"), None, [{"a": 1}], b"\xff",
        datetime(2027, 1, 1, tzinfo=UTC), {"__type__": "alone"},
    ],
    ids=ascii,
)  # fmt: skip
def test_header__is_decoded_as_kombu_encoded_it(value: Any) -> None:
    head = json.dumps([None, None, {"header": value}, {}, {}])
    decoded = envelope.decode(f"{head}\nbody".encode()).headers["header"]
    assert (type(decoded), decoded) == (type(value), value)
