"""The demo's queues: steady traffic, a worker with failing tasks, delayed messages and a backlog.

Every queue has limits and every message has a TTL, so the data stays bounded even if a user pauses
a queue in the console.
"""

import asyncio
import itertools
import math
import time
from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from dss.cli.demo.cache import PRODUCTS
from dss.cli.demo.shop import PREFIX, RANDOM, Shop, work
from dss.client import Client, NewMessage, NotFound, Worker

_SETTINGS: Final[dict[str, dict[str, Any]]] = {
    "orders": {"ordered": True},
    "tasks": {},
    "page-views": {"partitions": 3},
    "cart-reminders": {},
    "warehouse-export": {},
}
NAMES: Final = tuple(PREFIX + name for name in _SETTINGS)
_LIMITS: Final[dict[str, Any]] = {"max_length": 10_000, "max_dead_letters": 200}
_TTL_S: Final = 900
_EXPIRES_S: Final = 3_600
"""How long the queues outlive a demo that was killed before it could delete them."""
_BACKLOG: Final = 240
_FAULT_S: Final = 5.0
"""How long a transient fault affects an order. The fault outlasts the task's retries, so the task
becomes a dead letter, but it is over by the time that a user redrives the task.
"""


class PaymentDeclined(Exception):
    """The simulated payment gateway refused a charge."""


_TASKS: Final = ("charge_card", "send_receipt", "print_label")
_FAULTS: Final[dict[tuple[str, int], tuple[type[Exception], str]]] = {
    ("charge_card", 1): (TimeoutError, "the payment gateway did not respond within 10 s"),
    ("send_receipt", 2): (ConnectionRefusedError, "smtp.shop.example:587 refused the connection"),
    ("print_label", 3): (ConnectionError, "the carrier's API returned 503 Service Unavailable"),
    ("charge_card", 4): (PaymentDeclined, "insufficient funds"),
    ("print_label", 5): (ValueError, "the shipping address has no postal code"),
    ("charge_card", 14): (TimeoutError, "the payment gateway did not respond within 10 s"),
    ("send_receipt", 22): (ConnectionRefusedError, "smtp.shop.example:587 refused the connection"),
    ("charge_card", 31): (TimeoutError, "the payment gateway did not respond within 10 s"),
}
"""The error of each failing task, by task name and order number modulo _FAULT_CYCLE. A ValueError
is permanent, and the other errors are transient.
"""
_FAULT_CYCLE: Final = 40


class Queues:
    """The shop's producers and consumers.

    Args:
        keep: True if the queues must outlive the demo, so that they get no expiry.
    """

    def __init__(self, shop: Shop, producer: Client, keep: bool) -> None:
        self._shop = shop
        self._producer = producer
        self._expires_s = None if keep else _EXPIRES_S
        self._order_numbers = itertools.count(10_001)
        self._worker = Worker(queue=f"{PREFIX}tasks", concurrency=4, grace=1)

    async def start(self) -> None:
        """Create the queues, and start the producers and consumers."""
        shop = self._shop
        await asyncio.gather(*(self._create(name) for name in _SETTINGS))
        backlog = await self._producer.queue(f"{PREFIX}warehouse-export").stats()
        await self._export_stock(max(0, _BACKLOG - backlog["ready"]))
        await self._place_orders(6)

        shop.repeat(lambda: self._place_orders(1), every_s=1.5)
        shop.repeat(self._record_page_views, every_s=1)
        shop.repeat(self._schedule_reminder, every_s=4)
        shop.repeat(lambda: self._export_stock(2), every_s=2)
        for consumer, name, prefetch, work_s in (
            ("order-service", "orders", 1, 0.2),
            ("analytics", "page-views", 32, 0.0),
            ("mailer", "cart-reminders", 1, 0.2),
            ("warehouse-sync", "warehouse-export", 1, 2.5),
        ):
            client = await shop.client(consumer)
            shop.repeat(partial(self._consume, client, name, prefetch, work_s), every_s=1)

        self._worker.client = await shop.client("task-worker")
        for name in _TASKS:
            self._register(name)
        shop.repeat(partial(self._worker.run, signals=False), every_s=1)

    async def _create(self, name: str) -> None:
        queue = self._producer.queue(PREFIX + name)
        await queue.create(**_SETTINGS[name], **_LIMITS, expires=self._expires_s)

    async def _send(self, name: str, messages: Sequence[NewMessage]) -> None:
        try:
            await self._producer.queue(PREFIX + name).send_many(messages)
        except NotFound:  # a user has deleted the queue
            await self._create(name)
        else:
            self._shop.counts["messages_sent"] += len(messages)

    async def _place_orders(self, count: int) -> None:
        """Send new orders, and the tasks that fulfil each of them."""
        orders, tasks = [], []
        for number in itertools.islice(self._order_numbers, count):
            customer = f"customer-{RANDOM.randrange(100, 140)}"
            headers = {"source": RANDOM.choice(("web", "web", "app")), "customer": customer}
            items = RANDOM.sample(PRODUCTS, RANDOM.randint(1, 3))
            order = {"order": number, "items": items, "total_cents": RANDOM.randrange(500, 20_000)}
            orders.append(NewMessage(order, key=customer, headers=headers, ttl=_TTL_S))
            for task in _TASKS:
                call = {"task": task, "kwargs": {"order": number, "placed_at": int(time.time())}}
                tasks.append(NewMessage(call, key=f"order-{number}", headers=headers, ttl=_TTL_S))
        await self._send("orders", orders)
        await self._send("tasks", tasks)

    async def _record_page_views(self) -> None:
        """Send a batch whose size rises and falls over three minutes, so that the charts move."""
        count = round(5 + 4 * math.sin(time.monotonic() * math.tau / 180))
        paths = [f"/products/{product}" for product in RANDOM.choices(PRODUCTS, k=count)]
        await self._send("page-views", [NewMessage({"path": path}, ttl=60) for path in paths])

    async def _schedule_reminder(self) -> None:
        body = {"cart": RANDOM.randrange(5_000, 9_000), "template": "abandoned-cart"}
        reminder = NewMessage(body, delay=RANDOM.randint(30, 180), ttl=_TTL_S)
        await self._send("cart-reminders", [reminder])

    async def _export_stock(self, count: int) -> None:
        """Send to the queue whose consumer is too slow. The messages' TTL caps the backlog."""
        changes = [
            NewMessage({"product": product, "change": RANDOM.randint(-5, -1)}, ttl=_TTL_S)
            for product in RANDOM.choices(PRODUCTS, k=count)
        ]
        await self._send("warehouse-export", changes)

    async def _consume(self, client: Client, name: str, prefetch: int, work_s: float) -> None:
        async with client.queue(PREFIX + name).consume(prefetch) as messages:
            async for _ in messages:
                await work(work_s)
                self._shop.counts["messages_processed"] += 1

    def _register(self, name: str) -> None:
        @self._worker.task(name, retries=2, pause=0.3)
        async def fulfil(order: int, placed_at: int) -> None:
            await work(0.1)
            if error := fault(name, order, age_s=time.time() - placed_at):
                self._shop.counts["tasks_failed"] += 1
                raise error
            self._shop.counts["messages_processed"] += 1


def fault(task: str, order: int, age_s: float) -> Exception | None:
    """Return the error that `task` raises for an order of this age, or None if it succeeds."""
    kind, reason = _FAULTS.get((task, order % _FAULT_CYCLE), (None, ""))
    if kind is None or (kind is not ValueError and age_s > _FAULT_S):
        return None
    return kind(reason)
