"""Runs `dss demo`: finds the cluster, starts the activities, reports progress and cleans up."""

import argparse
import asyncio
import json
import logging
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Final

from dss.base.errors import EXIT_TRY_AGAIN
from dss.cli.common.connect import http_client, sdk_headers
from dss.cli.common.http import CliError, HttpClient, parse_node_list
from dss.cli.common.output import escape_controls
from dss.cli.common.suggestions import command
from dss.cli.demo import cache, locks, queues
from dss.cli.demo.shop import PREFIX, Shop
from dss.client import Client, DssError, LockTimeout

_REPORT_INTERVAL_S: Final = 5.0
_PROBE_TIMEOUT_S: Final = 2.0
_STOP_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP")
_INTRODUCTION: Final = f"""\
Simulating a web shop. All its locks, queues and cache keys start with "{PREFIX}".

  Locks    a long import holds "catalog", and a chain of other jobs waits for it
  Queues   some tasks in "tasks" fail and become dead letters; "warehouse-export" has a backlog
  Cache    web servers read and write products and carts through different cache nodes
"""


def demo(args: argparse.Namespace) -> int:
    """Generate traffic until a signal arrives or --seconds have passed."""
    http = http_client(args)
    response = http.request("any", "GET", "/v1/cluster")
    nodes = http.list_nodes()
    routes = _cache_routes(http, [node["url"] for node in nodes if node["role"] == "cache"])
    # The worker logs a traceback for each failed task, but these tasks fail on purpose.
    logging.getLogger("dss").addHandler(logging.NullHandler())
    asyncio.run(_run(args, http.endpoints, routes, f"{response.endpoint}/ui"))
    return 0


def _cache_routes(http: HttpClient, advertised: Sequence[str]) -> list[list[str]]:
    """Return, for each reachable cache node, endpoints that make the SDK prefer that node.

    The SDK prefers the nodes among its endpoints, and fails over to those that it discovers. Behind
    an ingress, the cache nodes have no addresses of their own, so the ingress chooses the node.
    """

    def node_at(url: str) -> str:
        with suppress(CliError):
            if response := http.get_from(url, "/v1/cluster", _PROBE_TIMEOUT_S):
                view = response.json()
                roles = {node["id"]: node["role"] for node in parse_node_list(view)}
                return str(view["node_id"]) if roles.get(view["node_id"]) == "cache" else ""
        return ""

    urls = list(dict.fromkeys([*http.endpoints, *advertised]))
    with ThreadPoolExecutor(max_workers=8) as pool:
        node_by_url = dict(zip(urls, pool.map(node_at, urls), strict=True))
    url_by_node = {node: url for url, node in reversed(node_by_url.items()) if node}
    others = [url for url in http.endpoints if not node_by_url[url]]
    if len(url_by_node) < 2:
        return [http.endpoints, http.endpoints]
    return [[url, *others] for _, url in sorted(url_by_node.items())]


async def _run(
    args: argparse.Namespace, endpoints: Sequence[str], routes: list[list[str]], console: str
) -> None:
    stop = asyncio.Event()
    with _on_stop_signal(stop.set):
        async with AsyncExitStack() as stack:
            shop = Shop(endpoints, sdk_headers(), stack)
            client = await shop.client("storefront")
            await _exclude_other_demos(client)
            try:
                await queues.Queues(shop, client, args.keep).start()
                await locks.start(shop)
                await cache.start(shop, routes)
                if not args.json:
                    ending = "keeps" if args.keep else "deletes"
                    print(f"{_INTRODUCTION}\nConsole: {console}")
                    print(f"Ctrl-C stops the demo and {ending} its data.\n", flush=True)
                await _report_until(stop, shop, args, console)
            finally:
                await shop.stop()
                if not args.keep:
                    await _clean_up(client, args)
    if not args.json:
        print(
            f"Stopped. The demo's queues and cache keys were {'kept' if args.keep else 'deleted'}."
        )


@contextmanager
def _on_stop_signal(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` on the first signal. A second signal ends the process at once."""
    loop = asyncio.get_running_loop()
    numbers = [getattr(signal, name) for name in _STOP_SIGNALS if hasattr(signal, name)]
    if hasattr(signal, "SIGHUP") and signal.getsignal(signal.SIGHUP) == signal.SIG_IGN:  # nohup
        numbers.remove(signal.SIGHUP)

    def handle(*_: object) -> None:
        for number in numbers:
            signal.signal(number, signal.SIG_DFL)
        loop.call_soon_threadsafe(stop)

    previous = {number: signal.signal(number, handle) for number in numbers}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


async def _exclude_other_demos(client: Client) -> None:
    """Hold a lock until the client closes, because two demos would delete each other's queues."""
    try:
        await client.lock(f"{PREFIX}running", wait=0).acquire()
    except LockTimeout:
        raise CliError(
            "another dss demo is running on this cluster. Stop it first. If it was killed, retry "
            "in 10 seconds",
            EXIT_TRY_AGAIN,
            "already_running",
        ) from None


async def _report_until(
    stop: asyncio.Event, shop: Shop, args: argparse.Namespace, console: str
) -> None:
    """Print the totals periodically until the demo ends. Raise the error that ends an activity."""
    began = time.monotonic()
    stopped = asyncio.create_task(stop.wait())
    if args.seconds is not None:
        asyncio.get_running_loop().call_later(args.seconds, stop.set)
    errors = 0
    while not stop.is_set():
        await asyncio.wait([stopped], timeout=_REPORT_INTERVAL_S)
        for task in shop.tasks:
            if task.done():
                task.result()
        elapsed_s, counts = round(time.monotonic() - began), shop.counts
        if args.json:
            print(json.dumps({"console": console, "seconds": elapsed_s, **counts}), flush=True)
            continue
        print(
            f"{elapsed_s:4} s   locks: {counts['locks_acquired']} acquired   "
            f"messages: {counts['messages_sent']} sent, {counts['messages_processed']} processed, "
            f"{counts['tasks_failed']} failed   "
            f"cache: {counts['cache_hits']} hits, {counts['cache_misses']} misses",
            flush=True,
        )
        if counts["errors"] > errors:
            print(
                f"         retrying after an error: {escape_controls(shop.last_error)}", flush=True
            )
            errors = counts["errors"]


async def _clean_up(client: Client, args: argparse.Namespace) -> None:
    """Delete the demo's queues and cache keys by their exact names."""
    results = await asyncio.gather(
        *(client.queue(name).delete() for name in queues.NAMES),
        client.cache.delete_many(cache.KEYS),
        return_exceptions=True,
    )
    for result in results:
        if isinstance(result, DssError):
            raise CliError(
                f"cannot delete the demo's data: {result.message}. The data expires within an "
                f"hour. To delete it sooner, run: {command(args, 'demo', '--seconds', '0')}",
                EXIT_TRY_AGAIN,
                result.code,
            )
        if isinstance(result, BaseException):
            raise result
