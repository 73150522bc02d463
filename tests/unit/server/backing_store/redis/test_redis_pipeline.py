"""The Redis pipeline against a scripted server, for replies that a real Redis rarely sends."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from redis.asyncio import Connection
from redis.exceptions import ConnectionError as RedisConnectionError
from redis.exceptions import NoScriptError

from dss.server.backing_store.redis.pipeline import TIMED_OUT, Pipeline
from helpers.waiting import run


@asynccontextmanager
async def connected(timeout_s=30.0):
    """Yield a pipeline, and the writer through which the test plays the server."""
    accepted = asyncio.get_running_loop().create_future()

    async def serve(reader, writer):
        accepted.set_result(writer)

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        connection = Connection(host="127.0.0.1", port=server.sockets[0].getsockname()[1])
        await connection._connect()  # without redis-py's handshake
        pipeline, writer = Pipeline(connection, timeout_s), await accepted
        try:
            yield pipeline, writer
        finally:
            writer.close()
            await pipeline.close("closed", nowait=False)


def send(pipeline, count):
    done = asyncio.get_running_loop().create_future()
    pipeline.send([("PING",)] * count, lambda *outcome: done.set_result(outcome))
    return done


def test_replies_arrive_byte_by_byte__falsy_values_and_errors_are_kept_in_order():
    async def main():
        async with connected() as (pipeline, _):
            done = send(pipeline, 4)
            for byte in b":0\r\n$-1\r\n-NOSCRIPT no\r\n*1\r\n$1\r\nx\r\n":
                assert not done.done()
                pipeline.data_received(bytes([byte]))
            (zero, nothing, error, items), problem = await done
            assert (zero, nothing, type(error), items) == (0, None, NoScriptError, [b"x"])
            assert (problem, pipeline.is_open) == ("", True)

    run(main())


@pytest.mark.parametrize("rest", [b"", b"-LOADING wait\r\n", b"garbage\r\n"])
def test_connection_fails_in_a_batch__the_earlier_replies_are_delivered(rest):
    async def main():
        async with connected() as (pipeline, server):
            done = send(pipeline, 2)
            server.write(b":1\r\n" + rest)
            if not rest:
                server.write_eof()
            replies, problem = await done
            assert replies == [1]
            assert problem not in ("", TIMED_OUT)
            with pytest.raises(RedisConnectionError):
                await pipeline.call("PING")

    run(main())


def test_reply_without_a_command__is_never_given_to_the_next_command():
    async def main():
        async with connected() as (pipeline, _):
            done = send(pipeline, 1)
            pipeline.data_received(b":1\r\n:2\r\n")
            assert (await done)[0] == [1]
            assert not pipeline.is_open

    run(main())


def test_server_hangs_after_an_earlier_batch__the_new_batch_gets_its_full_timeout():
    async def main():
        loop = asyncio.get_running_loop()
        async with connected(timeout_s=0.2) as (pipeline, _):
            send(pipeline, 1)
            pipeline.data_received(b":1\r\n")
            await asyncio.sleep(0.1)
            started_s = loop.time()
            assert await send(pipeline, 1) == ([], TIMED_OUT)
            assert loop.time() - started_s >= 0.19

    run(main())


@pytest.mark.slow
def test_reply_takes_longer_than_the_timeout__fails_only_when_it_stops_moving():
    async def main():
        async with connected(timeout_s=1) as (pipeline, _):
            done = send(pipeline, 1)
            pipeline.data_received(b"$1000000\r\n")
            for _ in range(40):
                pipeline.data_received(bytes(10_000))
                await asyncio.sleep(0.05)
            assert not done.done()
            assert await done == ([], TIMED_OUT)

    run(main())
