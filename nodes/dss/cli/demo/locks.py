"""The demo's locks: a wait chain, contended locks, a shared lock, a semaphore and an election.

A long import holds `catalog`, and everything that needs the catalog queues behind it:

    report-builder  holds `reports.daily`, waits for `prices`
    price-updater   holds `prices`, waits for `catalog`
    search-indexer  waits for `catalog`
    catalog-import  holds `catalog`
"""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from functools import partial
from typing import Final

from dss.cli.demo.shop import PREFIX, RANDOM, Shop, work
from dss.client import Client

Lock = Callable[[], AbstractAsyncContextManager[object]]
_BESTSELLERS: Final = ("teapot", "kettle")


async def start(shop: Shop) -> None:
    """Start the activities that acquire locks."""

    def hold(*locks: Lock, for_s: float, every_s: float, after_s: float = 0.0) -> None:
        shop.repeat(partial(_hold, shop, locks, for_s), every_s, after_s)

    importer = await shop.client("catalog-import")
    hold(_lock(importer, "catalog"), for_s=90, every_s=0)
    indexer = await shop.client("search-indexer")
    hold(_lock(indexer, "catalog"), for_s=0.5, every_s=2, after_s=1.5)
    pricer = await shop.client("price-updater")
    hold(_lock(pricer, "prices"), _lock(pricer, "catalog"), for_s=0.5, every_s=2, after_s=1)
    hold(_lock(pricer, "tax-rates"), for_s=1, every_s=60, after_s=45)
    reporter = await shop.client("report-builder")
    chain = _lock(reporter, "reports.daily"), _lock(reporter, "prices")
    hold(*chain, for_s=0.5, every_s=5, after_s=2)

    for number in (1, 2, 3):
        checkout = await shop.client(f"checkout-{number}")
        hold(partial(_stock, checkout), for_s=1.5, every_s=1)
        hold(_lock(checkout, "tax-rates", shared=True), for_s=10, every_s=1)
        gateway = partial(checkout.semaphore, f"{PREFIX}payment-gateway", limit=2, wait=None)
        hold(gateway, for_s=4, every_s=1)

    for number in (1, 2):
        scheduler = await shop.client(f"scheduler-{number}")
        hold(partial(scheduler.election, f"{PREFIX}scheduler"), for_s=60, every_s=1)
        hold(_lock(scheduler, "catalog", shared=True), for_s=0.5, every_s=10, after_s=2 + number)


def _lock(client: Client, name: str, *, shared: bool = False) -> Lock:
    return partial(client.lock, PREFIX + name, wait=None, shared=shared)


def _stock(client: Client) -> AbstractAsyncContextManager[object]:
    return _lock(client, f"stock.{RANDOM.choice(_BESTSELLERS)}")()


async def _hold(shop: Shop, locks: tuple[Lock, ...], for_s: float) -> None:
    """Acquire the locks one after another, and hold them all for about `for_s` seconds."""
    async with AsyncExitStack() as stack:
        for lock in locks:
            await stack.enter_async_context(lock())
            shop.counts["locks_acquired"] += 1
        await work(for_s)
