"""Estimates how long a queue's oldest ready message has waited for a consumer.

A row stores when its message was sent, but not when a delayed, retried or redriven message became
ready. A checkpoint fills that gap without any memory per message. It records a time, and the
highest sequence number that was ready then. Once no ready message has a number that low, every
ready message has become ready after the checkpoint.

The estimate is never too low. With one priority, it is at most about twice the longest recent wait
plus CHECKPOINT_MS. It is not replicated: after a restore from a snapshot, the messages that were
ready already count from when they were sent.
"""

from typing import Final

from dss.server.core.queues.index import MessageIndex

CHECKPOINT_MS: Final = 5_000
"""The least time between checkpoints, because a checkpoint searches the index from its end."""


class ReadyClock:
    """Tracks a lower bound of the time at which the ready messages of an index became ready."""

    __slots__ = ("_checkpoint_ms", "_floor_ms", "_index", "_observed_ms", "_through")

    def __init__(self, index: MessageIndex) -> None:
        self._index = index
        self._floor_ms = 0
        """No ready message has been ready since before this time."""
        self._observed_ms = self._checkpoint_ms = 0
        self._through = 0
        """The highest sequence number that was ready at `_checkpoint_ms`."""

    def since_ms(self) -> int | None:
        """Return since when the oldest ready message has waited, or None if none is ready."""
        oldest = self._index.oldest_ready()
        return None if oldest is None else max(oldest[1], self._floor_ms)

    def observe(self, now_ms: int) -> None:
        """Advance the bound. Call this just before a message that was sent earlier is ready."""
        if now_ms == self._observed_ms:
            return
        self._observed_ms = now_ms
        oldest = self._index.oldest_ready()
        if oldest is None:
            self._floor_ms = self._checkpoint_ms = now_ms
            self._through = 0
            return
        sequence, sent_ms = oldest
        self._floor_ms = max(self._floor_ms, sent_ms)
        if sequence > self._through:
            self._floor_ms, self._through = max(self._floor_ms, self._checkpoint_ms), 0
            if now_ms - self._checkpoint_ms >= CHECKPOINT_MS:
                self._checkpoint_ms, self._through = now_ms, self._index.newest_ready()
