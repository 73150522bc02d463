"""Watches: a key's home node notifies other nodes when the key is written.

A watch is a GetLoadLease with `load_ms` 0: a request that waits for a write, but never gets a load
lease. It passes through the key's transaction queue, where the home compares the key's version with
the one that the requester has read. A write between that read and the watch is therefore never
missed.

A watch fires once, and its reply only means "read the key again". The home also replies when the
watch times out, and when another node may have written the key. The requester ends its watches
itself when it loses its link to the home, or when the key moves to another node (load_requests.py).
"""

from collections.abc import Callable

from dss.server.common import internal_limits
from dss.server.core.mesi.deadlines import Deadlines
from dss.server.core.mesi.entries import Waiter


class WatchTable:
    """The watches on the keys that one directory serves.

    Args:
        notify: tells a watch's requester to read the key again.
    """

    def __init__(self, notify: Callable[[Waiter], None]) -> None:
        self.count = 0
        self._notify = notify
        self._by_key: dict[str, dict[Waiter, None]] = {}
        self._deadlines: Deadlines[Waiter] = Deadlines()

    def add(self, watch: Waiter) -> None:
        """Register a watch. If the table is full, the watch fires at once."""
        if self.count >= internal_limits.CACHE_WAITED_KEYS_MAX:
            self._notify(watch)
            return
        self._by_key.setdefault(watch.message.key, {})[watch] = None
        self._deadlines.add(watch, watch.end_ms)
        self.count += 1

    def on_write(self, key: str) -> None:
        """Fire the key's watches. The requesters' reads queue behind the write that has begun."""
        for watch in list(self._by_key.get(key, ())):
            self._fire(watch)

    def fire_all(self) -> None:
        for key in list(self._by_key):
            self.on_write(key)

    def on_tick(self, now_ms: int) -> None:
        for watch in self._deadlines.due(now_ms):
            self._fire(watch)

    def next_deadline_ms(self) -> int:
        return self._deadlines.next_ms()

    def _fire(self, watch: Waiter) -> None:
        watches = self._by_key[watch.message.key]
        del watches[watch]
        if not watches:
            del self._by_key[watch.message.key]
        self._deadlines.remove(watch, watch.end_ms)
        self.count -= 1
        self._notify(watch)
