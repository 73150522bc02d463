"""How a message has left its queue, and a partition's memory of the latest such endings.

A queue without a history forgets a message at its end. A caller that waits for the message must
still learn the outcome, so every replica remembers the latest endings. They are not replicated
state: no command reads them, and a snapshot omits them.
"""

from array import array
from collections.abc import Sequence
from functools import lru_cache
from typing import Annotated, Final, NamedTuple

import msgspec

from dss.base.limits import QUEUES_MAX, REASON_CHARS_MAX
from dss.server.core.queues.reports import FailureReport

# The log and the snapshots store these codes.
ACKNOWLEDGED: Final = 0
"""The consumer has not stated an outcome."""
SUCCEEDED: Final = 1
FAILED: Final = 2
RETRIED: Final = 3
"""The consumer has sent the task again as a new message, as Celery and Dramatiq do."""
STARTED: Final = 4
"""The consumer has acknowledged the message before running it."""
SKIPPED_EXPIRED: Final = 5
"""The consumer has found that the task's own deadline has passed."""
INTERRUPTED: Final = 6
"""The consumer has given up the task because of a cancellation, and has notified its callers."""
CANCELLED: Final = 7
TTL_EXPIRED: Final = 8
DELETED: Final = 9
"""The message was withdrawn or purged."""
MOVED: Final = 10
"""The dead letter was redriven to another queue."""

ACK_OUTCOMES: Final = {
    "succeeded": SUCCEEDED,
    "failed": FAILED,
    "retried": RETRIED,
    "started": STARTED,
    "expired": SKIPPED_EXPIRED,
    "cancelled": INTERRUPTED,
}
"""The outcomes that a consumer can state, by their names in the API."""
STATE_OF_OUTCOME: Final = {
    **{code: name for name, code in ACK_OUTCOMES.items()},
    ACKNOWLEDGED: "acknowledged",
    STARTED: "acknowledged",
    CANCELLED: "cancelled",
    TTL_EXPIRED: "expired",
    DELETED: "deleted",
    MOVED: "moved",
}
"""The state that the API shows for each outcome."""

GENERATION_ENDINGS: Final = 8_192
"""A partition remembers between one and two times this many endings by a consumer, and as many
others. That covers more than a second at a partition's highest throughput.
"""
_ENDING_BYTES: Final = 27
"""Three items of eight bytes, in arrays that allocate up to an eighth more."""
_RETURNED: Final = -1
"""Hides a message's earlier endings in a queue that it has entered again."""


class Ending(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """How a consumer has ended its work on a message."""

    outcome: Annotated[int, msgspec.Meta(ge=0, le=INTERRUPTED)] = ACKNOWLEDGED
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] = ""
    """The error of this attempt. Without one, the history keeps that of an earlier attempt."""
    report: FailureReport | None = None
    """The consumer's identity, and the traceback of `reason`."""


class RecentEnding(NamedTuple):
    outcome: int
    log_ms: int
    moved_to: str


class _Kind(NamedTuple):
    queue: str
    incarnation: int
    outcome: int
    moved_to: str


_shared_kind: Final = lru_cache(maxsize=4 * QUEUES_MAX)(_Kind)


class _Generation:
    """Endings in the order of their arrival, as parallel arrays."""

    __slots__ = ("kinds", "sequences", "times_ms")

    def __init__(self) -> None:
        self.sequences = bytearray()
        """Eight bytes for each ending, because a byte search is far faster than `array.index`."""
        self.times_ms = array("q")
        self.kinds: list[_Kind] = []

    def find(self, queue: str, incarnation: int, sequence: int) -> RecentEnding | None:
        wanted, end = array("q", (sequence,)).tobytes(), len(self.sequences)
        while (offset := self.sequences.rfind(wanted, 0, end)) >= 0:
            position, misalignment = divmod(offset, len(wanted))
            kind = self.kinds[position]
            if not misalignment and (kind.queue, kind.incarnation) == (queue, incarnation):
                return RecentEnding(kind.outcome, self.times_ms[position], kind.moved_to)
            end = offset + len(wanted) - 1
        return None


class RecentEndings:
    """The latest endings in one partition.

    Messages that no consumer has finished are kept apart, so that a stream of acks does not
    displace a cancellation. Those endings are final. The others can be outdated, because a message
    that has left for another queue can return.
    """

    def __init__(self) -> None:
        self._final = [_Generation(), _Generation()]
        self._other = [_Generation(), _Generation()]
        """The current generation, and the previous one."""

    @property
    def memory(self) -> int:
        return _ENDING_BYTES * sum([len(part.kinds) for part in self._final + self._other])

    def add(
        self,
        queue: str,
        incarnation: int,
        sequences: Sequence[int],
        outcome: int,
        log_ms: int,
        moved_to: str = "",
    ) -> None:
        generations = self._final if INTERRUPTED <= outcome <= DELETED else self._other
        if len(generations[0].kinds) >= GENERATION_ENDINGS:
            generations[:] = _Generation(), generations[0]
        current = generations[0]
        current.sequences += array("q", sequences)
        current.times_ms += array("q", (log_ms,)) * len(sequences)
        current.kinds += [_shared_kind(queue, incarnation, outcome, moved_to)] * len(sequences)

    def forget(self, queue: str, incarnation: int, sequence: int) -> None:
        """Forget a message's endings in a queue that it enters.

        Its next ending may be displaced before them, and a lookup would then report an earlier one.
        """
        self.add(queue, incarnation, (sequence,), _RETURNED, 0)

    def find(self, queue: str, incarnation: int, sequence: int) -> RecentEnding | None:
        """Return how a message has last left a queue, or None if that is not remembered."""
        for generation in self._final + self._other:
            if (ending := generation.find(queue, incarnation, sequence)) is not None:
                return None if ending.outcome == _RETURNED else ending
        return None
