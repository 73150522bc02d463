"""The products and their stock. A real shop would keep both in its database."""

from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from django.core.cache import cache

from dss.client import Indeterminate, sync

FULL = 100
"""How many items of each product the shelf holds."""

client = sync.connect(name="shop")


class SoldOut(Exception):
    """The shelf has too few items of a product."""


def load_prices() -> dict[str, int]:
    """Return the prices in cents. This stands for a slow query."""
    return {"tea": 500, "coffee": 900}


def prices() -> dict[str, int]:
    """Return the cached prices. On a miss, one process loads them while the others wait."""
    found: dict[str, int] = cache.get_or_set("prices", load_prices, 60)
    return found


def levels() -> dict[str, int]:
    """Return the number of items of each product."""
    found: dict[str, int] = cache.get("stock", dict.fromkeys(prices(), FULL))
    return found


@contextmanager
def _changing() -> Iterator[dict[str, int]]:
    """Yield the stock levels and store them afterwards, while other processes wait."""
    with client.lock("shop/stock", wait=15) as held:
        stock = levels()
        yield stock
        held.check()
        try:
            cache.set("stock", stock, None)
        except Indeterminate:  # A cache node has failed. Storing the same value twice is harmless.
            held.check()
            cache.set("stock", stock, None)


def take(products: list[str]) -> None:
    """Take all of these products from the shelf, or raise SoldOut and take none."""
    with _changing() as stock:
        for product, count in Counter(products).items():
            if stock[product] < count:
                raise SoldOut(product)
            stock[product] -= count


def refill() -> None:
    """Fill the shelf."""
    with _changing() as stock:
        stock.update(dict.fromkeys(stock, FULL))
