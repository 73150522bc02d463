"""A FastAPI application with a worker in its web process."""

import asyncio
import os
import sys
from typing import Annotated, Any

from fastapi import Depends, FastAPI

from dss.client import Client, Worker, cached

NAME = os.environ.get("SITE_NAME", "asgi-site")
worker = Worker(queue=NAME, grace=600)
app = FastAPI(lifespan=worker.lifespan(run=True))


@worker.task("double", result_ttl=60)
def double(number: int) -> int:
    return 2 * number


@worker.task("linger", retries=0)
async def linger(seconds: float) -> None:
    """Run until `seconds` after the worker's shutdown has begun."""
    print("task started", file=sys.stderr, flush=True)
    while not worker._stop_requested:  # noqa: ASYNC110 (a flag has no event to await)
        await asyncio.sleep(0.01)
    print("task is draining", file=sys.stderr, flush=True)
    await asyncio.sleep(seconds)
    print("task finished", file=sys.stderr, flush=True)


@cached(NAME + "/{number}", ttl=60)
async def square(number: int) -> int:
    return number * number


@app.get("/async")
async def async_handler(client: Annotated[Client, Depends(worker.connected)]) -> Any:
    async with client.lock(NAME, wait=60):
        return [await double.result(await double.send(1)), await square(3)]


@app.get("/def")
def def_handler() -> Any:
    ids = [double.send_blocking(1), *worker.send_many_blocking([double.prepare(2)])]
    return [double.result(message_id) for message_id in ids]


@app.get("/send")
async def send() -> str:
    return await double.send(1)


@app.get("/linger")
async def start_lingering(seconds: float) -> str:
    return await linger.send(seconds)


@app.get("/pid")
async def pid() -> int:
    return os.getpid()
