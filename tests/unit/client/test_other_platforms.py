"""Both clients work without the names that macOS and Windows lack."""

import asyncio
import os
import subprocess

import pytest

from dss.client import Client
from helpers.fakes.cluster import FakeCluster, run_with_fake_cluster
from helpers.fakes.other_platforms import python_on

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

PROGRAM = """
import asyncio, time
import dss.guards
from dss.base.clock import boottime_ms
from dss.client import clock_s, connect, sync
from dss.client.clock import now_s

assert not hasattr(time, "CLOCK_BOOTTIME")
assert boottime_ms() / 1000 <= clock_s() <= now_s()

async def main():
    async with connect() as client, client.lock("a") as held:
        await client.cache.set("k", "v")
        await client.queue("q").send("hello")
        print(held.is_safe)

asyncio.run(main())
with sync.connect() as client, client.lock("a") as held:
    print(held.is_safe, client.cache.get("k"), client.queue("q").receive()[0].body)
"""


@pytest.mark.parametrize("platform", ["macos", "windows"])
def test_platform_names_removed__locks_queues_and_cache_work(platform: str) -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        done = await asyncio.to_thread(
            subprocess.run,
            [*python_on(platform), "-c", PROGRAM],
            env={**os.environ, "DSS_ENDPOINTS": ",".join(fake.urls)},
            capture_output=True, text=True, timeout=120,
        )  # fmt: skip
        assert (done.stdout, done.stderr) == ("True\nTrue v hello\n", "")

    run_with_fake_cluster(scenario)
