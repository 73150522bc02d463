"""Run a scenario with SDK clients of two real cache nodes, all in this process."""

import asyncio
import math
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from dss.client import Client, connect, sync
from helpers.in_process.cache_cluster import cluster
from helpers.in_process.cache_http import http
from helpers.waiting import run


def run_with_cache_clients(
    folder: Path, scenario: Callable[[Client, Client], Awaitable[None]], *, over_http: bool = False
) -> None:
    """Run `scenario` with two clients, each connected to a different cache node.

    With `over_http`, the clients use plain HTTP, as they do behind a proxy that blocks WebSockets.
    """

    async def main() -> None:
        async with (
            cluster(folder) as servers,
            http(servers) as (_, one, two),
            connect(str(one(""))) as first,
            connect(str(two(""))) as second,
        ):
            if over_http:
                for client in (first, second):
                    client.cache._requests.channel._http_until_s = math.inf
            await scenario(first, second)

    run(main(), 120)


def run_blocking(folder: Path, scenario: Callable[[sync.Client], Any]) -> None:
    """Run `scenario` in a thread, with a blocking client connected to the first cache node."""

    def blocking(url: str) -> None:
        with sync.connect(url) as client:
            scenario(client)

    async def main() -> None:
        async with cluster(folder) as servers, http(servers) as (_, one, _two):
            await asyncio.to_thread(blocking, str(one("")))

    asyncio.run(main())
