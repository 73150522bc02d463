"""Connects clients that have a near cache (an in-process cache) to the node's coherence protocol.

core/mesi/near.py decides which client may cache which key. This module gives each client's stream
connection an id, and routes invalidations to it. The wire ops are in api/cache/near.py.
"""

from collections.abc import Callable, Sequence

from dss.server.core.mesi.effects import InvalidateNearCopy
from dss.server.core.mesi.lines import Line
from dss.server.core.mesi.near import NearTracker

Notify = Callable[[int, str | None], None]
"""`notify(number, key)` pushes an invalidation of `key`, or of all keys if `key` is None. The
client acknowledges it with `number`.
"""


class NearStreams:
    """The stream connections of this node's clients that have a near cache (an in-process cache).

    Args:
        near: tracks which client caches which key.
        is_enabled: returns True while clients are allowed to cache values.
        schedule_step: schedules a run of the node's coherence state machine.
        clock_ms: CLOCK_BOOTTIME in ms.
    """

    def __init__(
        self,
        near: NearTracker,
        is_enabled: Callable[[], bool],
        schedule_step: Callable[[], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self._near = near
        self._is_enabled = is_enabled
        self._schedule_step = schedule_step
        self._clock_ms = clock_ms
        self._streams: dict[int, Notify] = {}
        self._next_id = 1

    def attach(self, near: NearTracker) -> None:
        """Replace the tracker of which client caches which key, after this node's cache restarts.

        The new tracker does not know the values that clients cached earlier, so call this only
        after all of those have expired.
        """
        self._near = near

    def register(self, notify: Notify) -> int:
        """Register the connection of a client that caches values in-process, and return an id.

        `notify` is called to tell the client to drop a cached value.
        """
        stream = self._next_id
        self._next_id += 1
        self._streams[stream] = notify
        return stream

    def unregister(self, stream: int) -> None:
        """Unregister a client's stream connection, which has closed.

        The client may not have noticed the disconnect, and may read its near cache (its in-process
        cache) until its lease on that cache expires. The node tracks the client's cached keys until
        then.
        """
        self._streams.pop(stream, None)

    def renew(self, stream: int, *, fresh: bool, gone: Sequence[str]) -> int:
        """Renew the lease under which a client may read its near cache (its in-process cache).

        Return the lease's length in ms, or 0 if it was not renewed.

        Args:
            stream: the id of the client's connection.
            fresh: True if the client's near cache is empty.
            gone: the keys that the client has removed from its near cache without an invalidation.
        """
        if not self._is_enabled():
            return 0
        length_ms = self._near.renew(stream, self._clock_ms(), fresh=fresh, gone=gone)
        self._step_if_needed()
        return length_ms

    def grant(self, stream: int, line: Line) -> bool:
        """Decide whether a client may keep `line` in its near cache (its in-process cache).

        If it may, track the client's copy and return True. `line` must be a cache line that
        `CacheService.lookup` has just returned.
        """
        return self._near.grant(stream, line, self._clock_ms())

    def dropped(self, stream: int, number: int) -> None:
        """Record that a client has dropped a cached value, as invalidation `number` told it to."""
        self._near.dropped(stream, number)
        self._step_if_needed()

    def _step_if_needed(self) -> None:
        if self._near.needs_step:
            self._schedule_step()

    def notify(self, effect: InvalidateNearCopy) -> None:
        """Tell a client to drop a value from its in-process cache, unless it has disconnected."""
        notify = self._streams.get(effect.client)
        if notify is not None:
            notify(effect.number, effect.key)
