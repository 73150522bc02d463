"""Copies of cached values in this client's own memory, and the lease that they live under.

The node tells when a copy has to go, and lets a write happen only after this client's word, or
after the end of its lease. So a copy may be read as long as the lease holds. That counts from when
its renewal was *asked for*, less the bound for clocks that run apart.

What is told overtakes answers here, because callers wake later. So a question remembers that it is
open, and the end of a copy voids it: what it brings is given to who asked, and not kept.

What must not live here: requests (cache/near_cache.py).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec import MsgspecError

from dss.base.limits import CACHE_NEAR_KEYS_MAX
from dss.client.cache.values import value_of
from dss.client.clock import now_s

ANEW: Final = object()
"""In place of a value that its reader may change: each gets one of its own."""
OVERHEAD_BYTES: Final = 500
"""What a copy costs beside its key and value."""
DRIFT: Final = 0.001
"""How much clocks may run apart."""
FOREVER_S: Final = float("inf")
GRAIN_S: Final = 0.001
"""The node reads its clock in whole ms."""
_UNCHANGING: Final = frozenset((bytes, str, int, float, bool, type(None)))


class Copy:
    """One value. `ends_s`: when its own time is over."""

    __slots__ = ("content_type", "data", "ends_s", "size", "value", "version")

    def __init__(self, key: str, body: dict[str, Any], ends_s: float) -> None:
        data: bytes = body["value"]
        content_type: str = body["content_type"]
        self.data = data
        self.content_type = content_type
        self.version: int = body["version"]
        self.ends_s = ends_s
        self.value = _shared(data, content_type)
        decoded = 0 if self.value is data or self.value is ANEW else len(data)
        self.size = len(key) + len(data) + decoded + OVERHEAD_BYTES

    def read(self, type: Any) -> Any:
        """The value, as `cache_values.value_of` gives it."""
        if type is None and self.value is not ANEW:
            return self.value
        return value_of(self.data, self.content_type, type)

    def body(self) -> dict[str, Any]:
        """As a node answers."""
        body = {"value": self.data, "version": self.version, "content_type": self.content_type}
        if self.ends_s < FOREVER_S:
            body["ttl_ms"] = max(1, round(1_000 * (self.ends_s - now_s())))
        return body


class Renewal(NamedTuple):
    """A question for a longer lease."""

    number: int
    asked_s: float
    args: dict[str, Any]


class NearCopies:
    """Any thread may call `find`; all else belongs to the client's event loop.

    What is read a million times a second is read by the caller itself: `shared` has it, until
    `until_s` or as long as `goes_on`.

    Args:
        capacity_bytes: beyond, the oldest copy goes.
        clock: seconds that go on while the machine sleeps.
    """

    def __init__(self, capacity_bytes: int, clock: Callable[[], float] = now_s) -> None:
        self.shared: dict[str, Any] = {}
        """Values that nobody can change, and that have no end of their own."""
        self.until_s = 0.0
        self.used = False
        """Something was read; set again after each renewal."""
        self._clock = clock
        self._capacity_bytes = capacity_bytes
        self._bytes = 0
        self._copies: OrderedDict[str, Copy] = OrderedDict()
        self._end_s = 0.0
        """Of the lease."""
        self._fresh = True
        """The node has not heard yet that nothing is kept here."""
        self._number = 0
        self._asked: dict[str, int] = {}
        """Questions whose value may be kept, by key."""
        self._renewing = 0
        self._gone: dict[str, None] = {}
        """Keys that the node believes to be here."""

    def __len__(self) -> int:
        return len(self._copies)

    def find(self, key: str) -> Copy | None:
        """The copy of `key`, if it is sure now. The clock comes first: in another thread, the copy
        may be dropped meanwhile."""
        now_s = self._clock()
        if now_s >= self._end_s:
            return None
        copy = self._copies.get(key)
        if copy is None or now_s >= copy.ends_s:
            return None
        self.used = True
        return copy

    def goes_on(self) -> bool:
        """Whether `shared` may be read after `until_s`, too."""
        if not self.lives:
            return False
        self.used = True
        self.until_s = self._end_s
        return True

    # --- the lease ------------------------------------------------------------------------

    @property
    def lives(self) -> bool:
        return self._clock() < self._end_s

    def renewal(self) -> Renewal:
        """To be sent at once."""
        if not self.lives:
            self.clear()
        args: dict[str, Any] = {"fresh": True} if self._fresh else {}
        if gone := self._take_gone():
            args["gone"] = gone
        self._number += 1
        self._renewing = self._number
        return Renewal(self._number, self._clock(), args)

    def renewed(self, renewal: Renewal, lease_ms: int) -> bool:
        """The node's answer; whether copies may be read. 0 ms: it has not renewed the lease."""
        if renewal.number != self._renewing:
            return self.lives
        self._renewing = 0
        if lease_ms <= 0:
            return self.lives
        if "fresh" not in renewal.args and not self.lives:
            self.clear()  # the node may have taken them for gone meanwhile
            return False
        self._fresh = False
        end_s = renewal.asked_s + lease_ms / 1_000 * (1 - DRIFT) - GRAIN_S
        self._end_s = max(self._end_s, end_s)
        self.until_s = 0.0
        return self.lives

    def clear(self) -> None:
        """Nothing is kept, and the lease is over."""
        self.until_s = self._end_s = 0.0
        self.shared.clear()
        self._copies.clear()
        self._bytes = 0
        self._asked.clear()
        self._gone.clear()
        self._renewing = 0
        self._fresh = True

    # --- copies ---------------------------------------------------------------------------

    def is_asked(self, key: str) -> bool:
        """Whether somebody asks already, so that another question's value is not kept."""
        return key in self._asked

    def ask(self, key: str) -> int:
        """The number of a question that is sent now, for `came`."""
        self._number += 1
        self._asked[key] = self._number
        return self._number

    def came(self, key: str, number: int, asked_s: float, body: dict[str, Any] | None) -> None:
        """The answer, with the node's word whether it may be kept. None: it is not known."""
        is_open = self._asked.get(key) == number
        if is_open:
            del self._asked[key]
        if body is not None and not body.get("near"):
            return
        if body is None or not is_open or not self.lives:
            self._forget(key)
            return
        ttl_ms = body.get("ttl_ms")
        ends_s = FOREVER_S if ttl_ms is None else asked_s + ttl_ms / 1_000 * (1 - DRIFT)
        copy = Copy(key, body, ends_s)
        self._take_out(key)
        if copy.size > self._capacity_bytes:
            self._forget(key)
            return
        self._copies[key] = copy
        self._bytes += copy.size
        if ends_s == FOREVER_S and copy.value is not ANEW:
            self.shared[key] = copy.value
        while self._bytes > self._capacity_bytes:
            oldest = next(iter(self._copies))
            self._take_out(oldest)
            self._forget(oldest)

    def drop(self, key: str | None) -> None:
        """The node asks for its end; None: for that of all."""
        if key is None:
            self.clear()
            return
        self._asked.pop(key, None)
        self._gone.pop(key, None)
        self._take_out(key)

    def _take_out(self, key: str) -> None:
        copy = self._copies.pop(key, None)
        if copy is not None:
            self._bytes -= copy.size
            self.shared.pop(key, None)

    def _take_gone(self) -> list[str]:
        """Some of the keys that the node is to be told of, and that are not here again."""
        gone = []
        for key in list(islice(self._gone, CACHE_NEAR_KEYS_MAX)):
            if key in self._asked:  # it may be on its way here
                continue
            del self._gone[key]
            if key not in self._copies:
                gone.append(key)
        return gone

    def _forget(self, key: str) -> None:
        """The node is told with the next renewal."""
        if not self._fresh:
            self._gone[key] = None


def _shared(data: bytes, content_type: str) -> Any:
    """The value, if nobody can change it."""
    if content_type.startswith("application/json") and data[:1] in (b"{", b"["):
        return ANEW
    try:
        value = value_of(data, content_type)
    except (MsgspecError, ValueError):  # its reader is told
        return ANEW
    return value if type(value) in _UNCHANGING else ANEW
