"""A product catalog whose web handlers cache their database queries.

Loading is single-flight: when many requests miss the same product, one instance queries the
database and the others wait for its result. Each product is tagged with its category, so a price
change for a whole category invalidates all of its products with one call.
"""

import argparse
import asyncio
import logging
import sqlite3
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

from aiohttp import web

from dss.client import Client, connect

CLIENT = web.AppKey("client", Client)
DATABASE = web.AppKey("database", Path)
SAMPLE_PRODUCTS = [("tea", "green", 500), ("tea", "black", 400), ("coffee", "espresso", 900)]

log = logging.getLogger("catalog")
routes = web.RouteTableDef()


def create_tables(database: Path) -> None:
    with closing(sqlite3.connect(database)) as connection, connection:
        connection.execute(
            "CREATE TABLE IF NOT EXISTS products "
            "(category TEXT, name TEXT, cents INTEGER, PRIMARY KEY (category, name))"
        )
        connection.executemany("INSERT OR IGNORE INTO products VALUES (?, ?, ?)", SAMPLE_PRODUCTS)


def execute(database: Path, sql: str, *parameters: object) -> list[Any]:
    """Run one statement, commit it, and return its rows."""
    with closing(sqlite3.connect(database)) as connection, connection:
        return connection.execute(sql, parameters).fetchall()


@routes.get(r"/products/{category:[a-z]{1,40}}/{name:[a-z]{1,40}}")
async def get_product(request: web.Request) -> web.Response:
    category, name = request.match_info["category"], request.match_info["name"]

    async def load() -> dict[str, Any] | None:
        log.info("querying the database for %s/%s", category, name)
        sql = "SELECT cents FROM products WHERE category = ? AND name = ?"
        rows = await asyncio.to_thread(execute, request.app[DATABASE], sql, category, name)
        return {"name": name, "cents": rows[0][0]} if rows else None  # None is not cached

    product = await request.app[CLIENT].cache.get_or_load(
        f"catalog/{category}/{name}", load, ttl=300, tags=[f"catalog/{category}"]
    )
    if product is None:
        raise web.HTTPNotFound
    return web.json_response(product)


@routes.post(r"/products/{category:[a-z]{1,40}}/discount/{percent:[0-9]{1,2}}")
async def discount_category(request: web.Request) -> web.Response:
    category, percent = request.match_info["category"], int(request.match_info["percent"])
    sql = "UPDATE products SET cents = cents * (100 - ?) / 100 WHERE category = ?"
    await asyncio.to_thread(execute, request.app[DATABASE], sql, percent, category)
    # Invalidate after the commit. Otherwise a concurrent request could cache the old price again.
    await request.app[CLIENT].cache.forget(f"catalog/{category}")
    return web.Response(status=204)


async def dss_client(app: web.Application) -> AsyncIterator[None]:
    """Keep one client open for the application's lifetime."""
    # If the cache is unavailable, reads go to the database instead of failing.
    async with connect(name="catalog", cache_on_error="miss") as app[CLIENT]:
        yield


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--port", type=int, default=8080)
    parser.add_argument("--database", type=Path, default=Path("catalog.db"))
    args = parser.parse_args()
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(message)s")
    create_tables(args.database)
    app = web.Application()
    app[DATABASE] = args.database
    app.cleanup_ctx.append(dss_client)
    app.add_routes(routes)
    web.run_app(app, host="127.0.0.1", port=args.port, access_log=None)


if __name__ == "__main__":
    main()
