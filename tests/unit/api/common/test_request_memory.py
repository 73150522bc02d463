"""The limit on the bytes of a node's pending HTTP requests, for each way of sending a body."""

from __future__ import annotations

import asyncio
import gzip

import pytest
from aiohttp import web
from aiohttp.test_utils import TestClient, TestServer
from waiting import run, until

from dss.api.common.problem import problem_response
from dss.api.common.request_memory import RequestMemory
from dss.api.common.requests import read_body
from dss.base.errors import DssError

LARGE = 600_000


def plain(size):
    return {"data": bytes(size)}


def chunked(size):
    async def chunks():
        yield bytes(size // 2)
        yield bytes(size // 2)

    return {"data": chunks()}


def compressed(size):
    return {"data": gzip.compress(bytes(size)), "headers": {"Content-Encoding": "gzip"}}


@pytest.mark.parametrize("body", [plain, chunked, compressed])
def test_memory_is_used_up__only_large_bodies_are_refused_until_it_is_free(body) -> None:
    async def scenario() -> None:
        memory, stored, received = RequestMemory(LARGE), asyncio.Event(), []

        async def store(request):
            received.append(len(await read_body(request)))
            if len(received) == 1:
                await stored.wait()
            return web.Response()

        async def handle(request):
            try:
                return await memory.limit(store)(request)
            except DssError as error:
                return problem_response(error)

        app = web.Application()
        app.router.add_put("/", handle)
        async with TestClient(TestServer(app)) as client:

            async def put(size):
                async with client.put("/", **body(size)) as response:
                    return response.status

            first = asyncio.create_task(put(LARGE))
            await until(lambda: received)
            while_full = [await put(LARGE), await put(100)]
            stored.set()
            assert while_full == [429, 200]
            assert [await first, await put(LARGE)] == [200, 200]
        assert (received, memory.used) == ([LARGE, 100, LARGE], 0)

    run(scenario())
