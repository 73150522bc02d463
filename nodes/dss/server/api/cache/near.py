"""The WebSocket operations for near caches: copies of values that clients keep in their memory.

| op | args | response |
|---|---|---|
| near_renew | `fresh`, `gone` | 200 `{lease_ms}`; 0 means that the client may keep nothing now |
| near_get | `key` | 200 as get, and `near`: true if the client may keep the value |
| near_gone | `number` | 204 |

`near_renew` extends the time for which the client may read its copies. `fresh` is true if the
client has no copies, and `gone` lists the keys that it has evicted.

To invalidate a client's copy of `key`, the node pushes `{event: "near_drop", number, key}`. A nil
`key` invalidates all copies. The client acknowledges the push by sending its `number` in a
`near_gone` request. The coherence rules are in core/mesi/near.py.
"""

from collections.abc import Callable, Mapping
from typing import Annotated, Final

import msgspec

from dss.base.limits import CACHE_NEAR_KEYS_MAX
from dss.server.api.cache.keys import check_key
from dss.server.api.cache.schemas import DEFAULT_CONTENT_TYPE
from dss.server.api.common.permissions import on_any_name, on_name
from dss.server.api.common.routes import Operation
from dss.server.api.common.stream import StreamConnection
from dss.server.api.common.stream_dispatch import OpHandler
from dss.server.config.scopes import CACHE_READ
from dss.server.core.mesi.messages import TAGS
from dss.server.services.cache.service import CacheService


class RenewArgs(msgspec.Struct, forbid_unknown_fields=True):
    """A request to extend the time for which a client may serve reads from its in-process cache.

    `fresh` is true if that cache is empty. `gone` lists the keys that the client has evicted.
    """

    fresh: bool = False
    gone: Annotated[list[str], msgspec.Meta(max_length=CACHE_NEAR_KEYS_MAX)] = []


class KeyArgs(msgspec.Struct, forbid_unknown_fields=True):
    key: str


class DropAckArgs(msgspec.Struct, forbid_unknown_fields=True):
    number: int


class Renewed(msgspec.Struct, gc=False):
    lease_ms: int


class NearValue(msgspec.Struct, gc=False, omit_defaults=True):
    value: bytes
    version: int
    content_type: str
    ttl_ms: int | None = None
    near: bool = False


_ON_OWN_COPIES: Final = on_any_name(CACHE_READ)
"""A node invalidates only the keys that the same connection has read with `near_get`."""

OPERATIONS: Final = (
    Operation(name="near_renew", args=RenewArgs, permission=_ON_OWN_COPIES, urgent=True),
    Operation(name="near_get", args=KeyArgs, permission=on_name(CACHE_READ, "key")),
    Operation(name="near_gone", args=DropAckArgs, permission=_ON_OWN_COPIES, urgent=True),
)


class NearCacheOps:
    """Handles the near-cache (client-side caching) operations of one WebSocket connection.

    Args:
        read: the handler of an ordinary `get`, whose result the client must not cache. A `near_get`
            request falls back to it if the key is not in this node's memory, or if the value has
            invalidation tags.
        may_respond: see `StreamDispatcher.may_respond`.
    """

    def __init__(
        self,
        service: CacheService,
        connection: StreamConnection,
        read: Callable[[int, str, int], bool],
        may_respond: Callable[[int, int, str, KeyArgs], bool],
    ) -> None:
        self._service = service
        self._connection = connection
        self._read = read
        self._may_respond = may_respond
        self._stream_id = 0
        """The id under which the cache service tracks this client's near cache, or 0 until the
        client first requests a lease on it.
        """

    def ops(self) -> Mapping[str, OpHandler]:
        return {
            "near_renew": self._renew,
            "near_get": self._get,
            "near_gone": self._acknowledge_drop,
        }

    def end(self) -> None:
        """Stop tracking the values that this client caches locally, because it has disconnected."""
        if self._stream_id:
            self._service.near.unregister(self._stream_id)

    def _renew(self, request_id: int, args: RenewArgs, size: int) -> bool:
        near = self._service.near
        self._stream_id = self._stream_id or near.register(self._push_invalidation)
        lease_ms = near.renew(self._stream_id, fresh=args.fresh, gone=args.gone)
        self._connection.respond(request_id, 200, Renewed(lease_ms))
        return False

    def _get(self, request_id: int, args: KeyArgs, size: int) -> bool:
        check_key(args.key)
        service = self._service
        line = service.lookup(args.key)
        # A tagged value cannot be kept: a tag invalidation does not change its version.
        if line is None or TAGS in line.content_type:
            return self._read(request_id, args.key, size)
        if not self._may_respond(request_id, len(line.value), "near_get", args):
            return True
        value = NearValue(
            line.value,
            line.version,
            line.content_type or DEFAULT_CONTENT_TYPE,
            service.ttl_left_ms(line) or None,
            near=service.near.grant(self._stream_id, line),
        )
        self._connection.respond(request_id, 200, value)
        return False

    def _acknowledge_drop(self, request_id: int, args: DropAckArgs, size: int) -> bool:
        self._service.near.dropped(self._stream_id, args.number)
        self._connection.respond(request_id, 204, None)
        return False

    def _push_invalidation(self, number: int, key: str | None) -> None:
        """Tell the client to drop `key` from its local cache, or all keys if `key` is None.

        `number` identifies this invalidation in the client's acknowledgement. The message is sent
        together with the others of this event loop iteration.
        """
        self._connection.push({"event": "near_drop", "number": number, "key": key})
        self._connection.flush_soon()
