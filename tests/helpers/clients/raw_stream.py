"""A minimal WebSocket client for tests, which sends raw requests and records the responses."""

from typing import Any, Final

import aiohttp
import msgspec

Response = tuple[int, Any]
RESPONSE_TIMEOUT_S: Final = 5.0


class RawStream:
    """A test client on one WebSocket. It fails an assertion if a request gets two responses."""

    def __init__(self, ws: aiohttp.ClientWebSocketResponse) -> None:
        self.ws = ws
        self.frames: list[list[int]] = []
        """The request ids in each WebSocket message that has arrived."""
        self.responses: dict[int, Response] = {}
        self.next_id = 1

    async def send(self, *requests: tuple[str, Any]) -> list[int]:
        """Send the requests in one WebSocket message, and return their ids."""
        ids = list(range(self.next_id, self.next_id + len(requests)))
        self.next_id += len(requests)
        items = [[number, op, args] for number, (op, args) in zip(ids, requests, strict=True)]
        await self.ws.send_bytes(msgspec.msgpack.encode(items))
        return ids

    async def take(self, ids: list[int]) -> list[Response]:
        """Wait for the responses to `ids`, and return them in that order."""
        while not set(ids) <= self.responses.keys():
            message = await self.ws.receive(RESPONSE_TIMEOUT_S)
            assert message.type is aiohttp.WSMsgType.BINARY, message
            frame = msgspec.msgpack.decode(message.data)
            self.frames.append([number for number, _, _ in frame])
            for number, status, body in frame:
                assert number not in self.responses, "two responses to one request"
                self.responses[number] = (status, body)
        return [self.responses.pop(number) for number in ids]

    async def request_many(self, *requests: tuple[str, Any]) -> list[Response]:
        return await self.take(await self.send(*requests))

    async def one(self, op: str, **args: Any) -> Response:
        return (await self.request_many((op, args)))[0]
