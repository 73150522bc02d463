"""Holds (one owner's possession of one lock), and the history of holds that have ended.

The history is bounded per lock and in total. It is replicated state, so every node must compact it
at the same log entry.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import islice
from typing import Final

import msgspec

from dss.base.limits import HISTORY_MAX, HISTORY_PER_LOCK_MAX

RELEASED: Final = "released"
EXPIRED: Final = "session_expired"
ENDED: Final = "session_ended"
UNCONFIRMED: Final = "unconfirmed"
UPGRADED: Final = "upgraded"
BROKEN: Final = "broken"
"""The prefix of the reason that the lock history records for a forced release: `broken by
<administrator>: <reason>`.
"""


class Hold(msgspec.Struct, array_like=True, eq=False, gc=False):
    """The record of one grant of a lock to one holder. After release, it is kept as history.

    Snapshots encode the fields by position, so a new field must go last and have a default. The
    fields that identify the grant never change, because past events in the lock event buffer
    (journal.py) read them from this object. Upgrading a shared lock to exclusive therefore creates
    a new `Hold`.
    """

    name: str
    session: str
    session_name: str
    owner: str
    mode: str
    """The mode in which the lock was granted. A downgrade does not change this field."""
    token: int
    since_ms: int
    count: int = 1
    """The re-entrancy count: how many times the owner must release the lock to give it up."""
    permits: int = 1
    confirm_by_ms: int = 0
    """The deadline by which the client must confirm the grant, or it is revoked. 0 means no
    deadline. The time is on the leader's clock as recorded in the Raft log.
    """
    until_ms: int = 0
    end_reason: str = ""
    """Why the owner's possession of the lock ended, or "" while the lock is still held."""


class History:
    """The history of past lock holders: one `Hold` record per ended grant, oldest first.

    Compaction keeps at most HISTORY_PER_LOCK_MAX records per lock, so a busy lock cannot evict the
    history of the other locks.

    Attributes:
        record: appends a `Hold` to the history. It is the list's bound `append` for speed,
            because every release calls it.
    """

    def __init__(self) -> None:
        self._ended: list[Hold] = []
        # The first `_indexed` holds by lock name. Only reads need it, so it is built lazily.
        self._index: dict[str, list[Hold]] = {}
        self._indexed = 0
        self.record: Callable[[Hold], None] = self._ended.append

    @property
    def size(self) -> int:
        return len(self._ended)

    def compact(self) -> None:
        """Trim the list of past lock holders to at most HISTORY_MAX, once it is twice that long.

        Call this after each log entry.
        """
        ended = self._ended
        if len(ended) < 2 * HISTORY_MAX:
            return
        kept: list[Hold] = []
        counts: dict[str, int] = {}
        for hold in reversed(ended):
            count = counts.get(hold.name, 0)
            if count < HISTORY_PER_LOCK_MAX:
                counts[hold.name] = count + 1
                kept.append(hold)
                if len(kept) == HISTORY_MAX:
                    break
        kept.reverse()
        ended[:] = kept
        self._clear_index()

    def for_lock(self, name: str) -> Sequence[Hold]:
        """Return the records of the most recent past holders of the lock `name`, oldest first."""
        index = self._index
        for hold in islice(self._ended, self._indexed, None):
            index.setdefault(hold.name, []).append(hold)
        self._indexed = len(self._ended)
        return index.get(name, [])[-HISTORY_PER_LOCK_MAX:]

    def _clear_index(self) -> None:
        self._index = {}
        self._indexed = 0

    def rows(self) -> list[Hold]:
        """Return the records of all past lock holders, for encoding in a snapshot."""
        return self._ended

    def restore(self, rows: Iterable[Hold]) -> None:
        self._ended[:] = rows
        self._clear_index()

    def check_invariants(self) -> None:
        assert len(self._ended) < 2 * HISTORY_MAX, len(self._ended)
        assert all(hold.end_reason for hold in self._ended[-1:]), "a hold ended without a reason"
