"""The demo's cache traffic: one web server per cache node, so that keys differ in their MESI state.

Every server reads the product pages, which become Shared. Each server writes its own carts and
settings, which become Modified. A price change invalidates the other nodes' copies. Exclusive needs
a stored value that no node has cached, so it appears only after an eviction or a node's restart.
"""

from collections.abc import Sequence
from functools import partial
from typing import Any, Final

from dss.cli.demo.shop import PREFIX, RANDOM, Shop
from dss.client import Client

PRODUCTS: Final = (
    "teapot", "kettle", "mug", "green-tea", "black-tea", "espresso-beans", "coffee-grinder",
    "french-press", "milk-frother", "tea-strainer", "travel-mug", "filter-papers", "sugar-bowl",
    "tea-towel", "kitchen-scale", "gift-card",
)  # fmt: skip
SERVERS_MAX: Final = 3
_POPULARITY: Final = tuple(1 / rank for rank in range(1, len(PRODUCTS) + 1))
_CARTS_PER_SERVER: Final = 8
_TTL_S: Final = 300


def _product_key(product: str) -> str:
    return f"{PREFIX}product.{product}"


def _cart_key(server: int, cart: int) -> str:
    return f"{PREFIX}cart.{server}{cart:03}"


def _settings_key(server: int) -> str:
    return f"{PREFIX}settings.web-{server}"


_SERVERS: Final = range(1, SERVERS_MAX + 1)
KEYS: Final = (
    *map(_product_key, PRODUCTS),
    *map(_settings_key, _SERVERS),
    *(_cart_key(server, cart) for server in _SERVERS for cart in range(_CARTS_PER_SERVER)),
)
"""Every key that the demo can write."""


async def start(shop: Shop, routes: Sequence[Sequence[str]]) -> None:
    """Start a web server for each list of endpoints in `routes`."""
    for server, endpoints in zip(_SERVERS, routes, strict=False):
        client = await shop.client(f"web-{server}", endpoints)
        shop.repeat(partial(_view_product, shop, client), every_s=0.4)
        shop.repeat(partial(_update_cart, shop, client, server), every_s=3)
        shop.repeat(partial(_change_price, shop, client), every_s=15, after_s=5)
        settings = {"currency": "EUR", "theme": "winter-sale"}
        shop.repeat(partial(_read, shop, client, _settings_key(server), settings), every_s=3)


async def _view_product(shop: Shop, client: Client) -> None:
    [product] = RANDOM.choices(PRODUCTS, _POPULARITY)
    await _read(shop, client, _product_key(product), _page(product))


async def _change_price(shop: Shop, client: Client) -> None:
    product = RANDOM.choice(PRODUCTS)
    await _write(shop, client, _product_key(product), _page(product))


async def _update_cart(shop: Shop, client: Client, server: int) -> None:
    key = _cart_key(server, RANDOM.randrange(_CARTS_PER_SERVER))
    await _write(shop, client, key, {"items": RANDOM.sample(PRODUCTS, RANDOM.randint(1, 4))})


def _page(product: str) -> dict[str, Any]:
    return {"product": product, "price_cents": RANDOM.randrange(399, 6_000, 100)}


async def _read(shop: Shop, client: Client, key: str, value: Any) -> None:
    """Read a key, and store `value` on a miss."""
    if await client.cache.get(key) is not None:
        shop.counts["cache_hits"] += 1
    else:
        shop.counts["cache_misses"] += 1
        await _write(shop, client, key, value)


async def _write(shop: Shop, client: Client, key: str, value: Any) -> None:
    await client.cache.set(key, value, ttl=RANDOM.uniform(_TTL_S / 5, _TTL_S))
    shop.counts["cache_writes"] += 1
