"""The taskiq application of `benchmarks.tasks`, on Redis Streams with results in the same Redis."""

import os
from typing import Any

from taskiq_redis import RedisAsyncResultBackend, RedisStreamBroker

URL_VARIABLE = "BENCH_REDIS_URL"


def adding_task(url: str) -> Any:
    """Return the task whose result the caller awaits, on a new broker."""
    backend: Any = RedisAsyncResultBackend(url, result_ex_time=3_600)
    broker = RedisStreamBroker(url).with_result_backend(backend)

    @broker.task("add")
    async def add(first: int, second: int) -> int:
        return first + second

    return add


def worker_broker() -> Any:
    """Return the broker for `taskiq worker`."""
    return adding_task(os.environ[URL_VARIABLE]).broker
