"""The ops of a client that keeps copies of values in its own memory.

| op | args | answer |
|---|---|---|
| near_renew | `fresh`, `gone` | 200 `{lease_ms}`; 0: nothing may be kept now |
| near_get | `key` | 200 as get, and `near`: true when the value may be kept |
| near_gone | `number` | 204 |

The push `{event: "near_drop", number, key}` asks for the end of a copy, or of all where `key` is
nil; `near_gone` says that it has come. What must not live here: who may keep what
(core/mesi/near.py).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from typing import Annotated

import msgspec

from dss.api.cache_keys import check_key
from dss.api.cache_schemas import DEFAULT_CONTENT_TYPE
from dss.api.stream import StreamConnection
from dss.api.stream_calls import Op
from dss.base.limits import CACHE_NEAR_KEYS_MAX
from dss.core.mesi.messages import TAGS
from dss.services.cache.service import CacheService


class RenewArgs(msgspec.Struct, forbid_unknown_fields=True):
    """`fresh`: the client keeps nothing at all; `gone`: keys that it does not keep any more."""

    fresh: bool = False
    gone: Annotated[list[str], msgspec.Meta(max_length=CACHE_NEAR_KEYS_MAX)] = []


class KeyArgs(msgspec.Struct, forbid_unknown_fields=True):
    key: str


class GoneArgs(msgspec.Struct, forbid_unknown_fields=True):
    number: int


class Renewed(msgspec.Struct, gc=False):
    lease_ms: int


class NearValue(msgspec.Struct, gc=False, omit_defaults=True):
    value: bytes
    version: int
    content_type: str
    ttl_ms: int | None = None
    near: bool = False


class NearCalls:
    """Those of one stream.

    Args:
        read: answers a read that a home or tags decide, as StreamCalls' handlers do.
    """

    def __init__(
        self,
        service: CacheService,
        connection: StreamConnection,
        read: Callable[[int, str, int], bool],
    ) -> None:
        self._service = service
        self._connection = connection
        self._read = read
        self._flushing = False
        self._stream = 0
        """Its number, once it has asked for a lease."""

    def ops(self) -> Mapping[str, Op]:
        return {
            "near_renew": (RenewArgs, self._renew),
            "near_get": (KeyArgs, self._get),
            "near_gone": (GoneArgs, self._gone),
        }

    def end(self) -> None:
        """The stream is over."""
        if self._stream:
            self._service.near.leave(self._stream)

    def _renew(self, request_id: int, args: RenewArgs, size: int) -> bool:
        near = self._service.near
        self._stream = self._stream or near.join(self._tell)
        lease_ms = near.renew(self._stream, fresh=args.fresh, gone=args.gone)
        self._connection.respond(request_id, 200, Renewed(lease_ms))
        return False

    def _get(self, request_id: int, args: KeyArgs, size: int) -> bool:
        check_key(args.key)
        service = self._service
        line = service.lookup(args.key)
        # The version of a value with tags does not say whether it counts.
        if line is None or TAGS in line.content_type:
            return self._read(request_id, args.key, size)
        value = NearValue(
            line.value,
            line.version,
            line.content_type or DEFAULT_CONTENT_TYPE,
            service.ttl_left_ms(line) or None,
            near=service.near.grant(self._stream, line),
        )
        self._connection.respond(request_id, 200, value)
        return False

    def _gone(self, request_id: int, args: GoneArgs, size: int) -> bool:
        self._service.near.dropped(self._stream, args.number)
        self._connection.respond(request_id, 204, None)
        return False

    def _tell(self, number: int, key: str | None) -> None:
        """With whatever else is to be said this turn."""
        self._connection.push({"event": "near_drop", "number": number, "key": key})
        if not self._flushing:
            self._flushing = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        self._connection.flush()
