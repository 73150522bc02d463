"""Brings a replica's payload files up to the leader's snapshot, without filling the disk.

The replica first frees the payloads that the snapshot no longer needs, although its own, older
state still lists them. That is safe even if the snapshot is never installed. A snapshot holds only
committed entries, so those messages are deleted for good. The replica can win an election only with
these entries in its log, and applies them before it leases any message.

An obsolete file is rewritten, usually as an empty file, instead of being deleted. After a crash,
the files thus still cover the older state, and the node does not mistake them for lost.

The replica then fetches the missing payloads, but only while all of the rest fits on its disk. A
partial copy would be useless, and would take the space that other partitions need for sends.
"""

from collections import deque
from collections.abc import Callable
from itertools import takewhile
from typing import TYPE_CHECKING

from dss.base.limits import MIB
from dss.server.engine.payload_files import GroupFiles, Shortfall
from dss.server.storage.payloads import PayloadFile

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine


class CatchUp:
    """One attempt to get the payloads of a snapshot.

    Args:
        fetching: the node's attempts that have begun to fetch. Earlier ones get disk space first.
        done: called with "" once all payloads are durable, or else with the problem and its remedy.
    """

    def __init__(
        self,
        engine: Engine,
        state: GroupFiles,
        shortfall: Shortfall,
        fetching: list[CatchUp],
        done: Callable[[str], None],
    ) -> None:
        self._hooks, self._manager = engine.hooks, engine.payloads
        self._state = state
        self._live = shortfall.live
        self._obsolete, self._missing = deque(shortfall.obsolete), deque(shortfall.missing)
        self._remaining_bytes = shortfall.missing_bytes
        self._fetching = fetching
        self._done = done

    def run(self) -> None:
        """Free or fetch the next file, or end the attempt."""
        while self._missing and not self._state.gaps(*self._missing[0]):
            self._missing.popleft()
        if not self._missing:
            self._finish("")
        elif self._obsolete:
            span = self._obsolete.popleft()
            self._manager.build(self._state, span, True, self._freed, self._live)
        else:
            spare: list[int] = []
            self._hooks.offload(
                lambda: spare.append(self._manager.store.spare_bytes()),
                lambda: self._fetch(spare[0]),
            )

    def _freed(self, file: PayloadFile | None, problem: str) -> None:
        # Continue after a problem too, because the missing payloads may fit anyway.
        self._manager.empty_trash(lambda: self._hooks.soon(self.run))

    def _fetch(self, spare_bytes: int) -> None:
        earlier = takewhile(lambda other: other is not self, self._fetching)
        lacking = sum(each._remaining_bytes for each in (self, *earlier)) - spare_bytes
        if lacking > 0:
            self._finish(
                f"its disk lacks {-(-lacking // MIB)} MiB for the backlog. Drain or purge the "
                "largest queues, or add disk space"
            )
            return
        if self not in self._fetching:
            self._fetching.append(self)
        self._manager.build(self._state, self._missing[0], False, self._fetched, self._live)

    def _fetched(self, file: PayloadFile | None, problem: str) -> None:
        if problem:
            self._finish(problem)
            return
        if file is not None:
            self._remaining_bytes = max(0, self._remaining_bytes - file.size)
            self._state.group.stall = None
        self.run()

    def _finish(self, problem: str) -> None:
        if self in self._fetching:
            self._fetching.remove(self)
        self._done(problem)
