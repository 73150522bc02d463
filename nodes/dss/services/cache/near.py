"""Streams of clients with a near cache: who they are, and how they are told to drop copies.

What must not live here: who may keep what (core/mesi/near.py), the protocol's ops
(api/cache_near.py).
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dss.core.mesi.effects import InvalidateNearCopy
from dss.core.mesi.lines import Line
from dss.core.mesi.near import NearTracker

Tell = Callable[[int, str | None], None]
"""tell(number, key): drop that key, or all without one; then say that number."""


class NearStreams:
    """Those of one node.

    Args:
        near: the core's part.
        may_keep: whether clients may keep copies now.
        step: has the core make a step soon.
        clock_ms: CLOCK_BOOTTIME in ms.
    """

    def __init__(
        self,
        near: NearTracker,
        may_keep: Callable[[], bool],
        step: Callable[[], None],
        clock_ms: Callable[[], int],
    ) -> None:
        self._near = near
        self._may_keep = may_keep
        self._step = step
        self._clock_ms = clock_ms
        self._streams: dict[int, Tell] = {}
        self._next = 1

    def use(self, near: NearTracker) -> None:
        """Another core's, once no client has a copy any more."""
        self._near = near

    def join(self, tell: Tell) -> int:
        """A stream's number."""
        number = self._next
        self._next += 1
        self._streams[number] = tell
        return number

    def leave(self, stream: int) -> None:
        """The stream has ended. Its client may not know yet: what it has waits for its lease."""
        self._streams.pop(stream, None)

    def renew(self, stream: int, *, fresh: bool, gone: Sequence[str]) -> int:
        """See Near.renew."""
        if not self._may_keep():
            return 0
        length_ms = self._near.renew(stream, self._clock_ms(), fresh=fresh, gone=gone)
        self._look()
        return length_ms

    def grant(self, stream: int, line: Line) -> bool:
        """Whether the client may keep a line that `lookup` has just found."""
        return self._near.grant(stream, line, self._clock_ms())

    def dropped(self, stream: int, number: int) -> None:
        """See Near.dropped."""
        self._near.dropped(stream, number)
        self._look()

    def _look(self) -> None:
        if self._near.needs_step:
            self._step()

    def tell(self, effect: InvalidateNearCopy) -> None:
        tell = self._streams.get(effect.client)
        if tell is not None:
            tell(effect.number, effect.key)
