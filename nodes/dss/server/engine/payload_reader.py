"""Reads spilled payloads, from this node's files or, if those are damaged, from other replicas.

Files are read in a thread. A payload is returned only if its page has passed its checksum.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import dropwhile, pairwise, takewhile
from typing import TYPE_CHECKING, Final

import msgspec

from dss.base.errors import CorruptData
from dss.base.limits import MIB
from dss.server.common import internal_limits
from dss.server.common.slow_links import extension_ms
from dss.server.core.payloads import BUFFER_ENTRY_BYTES, LivePayloads, Payloads, split_payloads
from dss.server.core.raft.messages import PayloadMessage, PayloadRequest, PayloadResponse
from dss.server.engine.group import Group
from dss.server.engine.payload_files import GroupFiles
from dss.server.storage.payloads import PayloadFile, PayloadStore

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

log = logging.getLogger("dss.raft")

PAYLOAD_CACHE_BYTES: Final = 4 * MIB
"""The memory in which a queue node keeps the payloads that it has read ahead."""
PEER_TIMEOUT_MS: Final = 1_500
"""A node asks the next replica once no bytes of payloads have moved for this long."""
READ_AHEAD_PAGES: Final = 16
"""How many further pages of full size are read and cached when a file is being read in order."""
READ_AHEAD_SMALL_PAGES: Final = 64
"""The same for pages of small payloads."""

RangeDone = Callable[[int, Payloads], None]
"""Receives the first part of a requested range: the part's last sequence number, and its payloads.

The number is 0 if the start of the range could not be read.
"""
_Page = tuple[PayloadFile, int]


class _Request(msgspec.Struct):
    peer: str
    deadline_ms: int
    done: RangeDone
    silent: list[str]
    """The replicas that have not responded to the requests for this range."""


class PayloadReader:
    """Serves the payload reads of all groups of one engine.

    Attributes:
        chunk_bytes: about how many bytes one read of a range returns.
        damaged: the number of files that were found to be damaged or lost.
        silent_peers: for each group, the replicas that did not respond to its last failed read.
    """

    def __init__(self, engine: Engine, store: PayloadStore, groups: dict[int, GroupFiles]) -> None:
        self._engine = engine
        self._store = store
        self._groups = groups
        self.chunk_bytes = internal_limits.SNAPSHOT_CHUNK_BYTES
        self.damaged = 0
        self.silent_peers: dict[int, list[str]] = {}
        self._cache: dict[_Page, Payloads] = {}
        """Verified pages, in the order in which they were read from disk."""
        self._cache_bytes = 0
        self._requests: dict[PayloadRequest, _Request] = {}
        self._next_ref = 0
        self._good_peer: dict[int, str] = {}
        """For each group, the replica that last supplied payloads."""

    # --- single messages -----------------------------------------------------------------

    def read(self, gid: int, sequences: Iterable[int], done: Callable[[Payloads], None]) -> None:
        """Call `done` with the payloads of `sequences`, immediately if they are all in memory.

        The result omits a payload if its message was deleted, or if no replica has an intact copy.
        """
        state, found = self._groups[gid], Payloads()
        wanted = sorted(sequences)
        # Look only for the first miss, because the cache may change while this read waits.
        if next(self._from_memory(state, wanted, found), None):
            state.reading.acquire(partial(self._read_files, state, wanted, found, done))
        else:
            done(found)

    def _from_memory(
        self, state: GroupFiles, sequences: list[int], found: Payloads
    ) -> Iterator[tuple[_Page | None, int]]:
        """Add the buffered and cached payloads to `found`, and yield (page, number) of others."""
        page, cached, last = None, Payloads(), 0
        for sequence, payload in zip(sequences, state.machine.payloads.get(sequences), strict=True):
            if payload is None and sequence > last:
                file = page[0] if page and sequence <= page[0].through else state.covering(sequence)
                page, cached = None, {}
                if file and (number := file.page_after(sequence - 1)) < len(file.ends):
                    page, last = (file, number), file.lasts[number]
                    cached = self._cache.get(page, cached)
            if payload := payload or cached.get(sequence):
                found[sequence] = payload
            else:
                yield page, sequence

    def _read_files(
        self,
        state: GroupFiles,
        wanted: list[int],
        found: Payloads,
        done: Callable[[Payloads], None],
    ) -> None:
        wanted = [each for each in wanted if each not in found]
        pages: dict[_Page, list[int]] = {}
        for page, sequence in self._from_memory(state, wanted, found):
            if page is not None:
                pages.setdefault(page, []).append(sequence)
        to_read = [*pages, *self._pages_ahead(list(pages))]
        to_cache = dict.fromkeys(to_read[max(0, len(pages) - READ_AHEAD_PAGES) :])
        read: dict[_Page, Payloads] = {}

        def keep(page: _Page, payloads: Payloads) -> None:
            for sequence in pages.get(page, ()):
                if sequence in payloads:
                    found[sequence] = payloads[sequence]
            if page in to_cache:
                read[page] = payloads

        def finish() -> None:
            for page, payloads in read.items():
                self._add_to_cache(page, payloads)
            # Let the next read start on a later loop iteration, so that reads do not nest.
            self._engine.hooks.soon(state.reading.release)
            self._read_from_peers(
                state, [each for each in wanted if each not in found], found, done
            )

        self.read_pages(to_read, keep, finish)

    def _pages_ahead(self, pages: Sequence[_Page]) -> list[_Page]:
        """Return the pages that follow `pages`, if the reads so far look sequential."""
        if not pages or (pages[0][1] and (pages[0][0], pages[0][1] - 1) not in self._cache):
            return []
        gaps = sum(right != (left[0], left[1] + 1) for left, right in pairwise(pages))
        if gaps > 1:  # A sequential read can span two files.
            return []
        file, last = pages[-1]
        end = min(len(file.ends), last + 1 + READ_AHEAD_SMALL_PAGES)
        limit = file.ends[last] + READ_AHEAD_PAGES * self._store.page_bytes
        return [(file, number) for number in range(last + 1, end) if file.ends[number] <= limit]

    def _add_to_cache(self, page: _Page, payloads: Payloads) -> None:
        if page not in self._cache:
            self._cache[page] = payloads
            self._cache_bytes += _memory(page, payloads)
        while self._cache_bytes > PAYLOAD_CACHE_BYTES:
            oldest = next(iter(self._cache))
            self._cache_bytes -= _memory(oldest, self._cache.pop(oldest))

    def _read_from_peers(
        self,
        state: GroupFiles,
        wanted: list[int],
        found: Payloads,
        done: Callable[[Payloads], None],
    ) -> None:
        """Request the payloads that this node could not read, one part of their range at a time."""
        if not wanted:
            done(found)
            return

        def received(through: int, payloads: Payloads) -> None:
            found.update((each, payloads[each]) for each in wanted if each in payloads)
            if through:
                self._read_from_peers(state, [one for one in wanted if one > through], found, done)
            else:
                done(found)

        self._ask(state, self._peers(state.group), wanted[0] - 1, wanted[-1], received, [])

    # --- pages ---------------------------------------------------------------------------

    def read_pages(
        self,
        pages: Sequence[_Page],
        keep: Callable[[_Page, Payloads], None],
        done: Callable[[], None],
    ) -> None:
        """Read `pages` in a thread, and call `keep` there for each intact one. Then call `done`.

        A file with a bad page is marked as damaged, which schedules its repair.
        """
        if not pages:
            done()
            return
        files: dict[PayloadFile, list[int]] = {}
        for file, number in pages:
            files.setdefault(file, []).append(number)
        errors: dict[PayloadFile, CorruptData] = {}
        for file in files:
            file.readers += 1

        def work() -> None:
            for file, numbers in files.items():
                for number, page in zip(
                    numbers, self._store.read_pages(file, numbers), strict=True
                ):
                    if isinstance(page, CorruptData):
                        errors.setdefault(file, page)
                    else:
                        keep((file, number), page)

        def finish() -> None:
            for file in files:
                self._end_read(file, errors.get(file))
            done()

        self._engine.hooks.offload(work, finish)

    def verify(self, file: PayloadFile) -> None:
        """Verify all of `file` in a thread, and schedule its repair if it is damaged."""
        errors: list[CorruptData | None] = []
        file.readers += 1
        self._engine.hooks.offload(
            lambda: errors.append(self._store.verify(file)), lambda: self._end_read(file, errors[0])
        )

    def _end_read(self, file: PayloadFile, error: CorruptData | None) -> None:
        file.readers -= 1
        if error is not None and not file.damaged:
            file.damaged = True
            self.report_damage(self._groups[file.group], file.after, file.through, error.message)

    def report_damage(self, state: GroupFiles, after: int, through: int, problem: str) -> None:
        """Log that a range of payloads is damaged or lost, and schedule its repair."""
        self.damaged += 1
        state.repairs.append((after, through))
        log.warning("group %d: %s; repairing it from another replica", state.group.gid, problem)

    # --- ranges --------------------------------------------------------------------------

    def read_range(self, gid: int, after: int, through: int, done: RangeDone) -> None:
        """Read the first part of a range, from this node or else from another replica."""
        state = self._groups[gid]

        def read_locally(end: int, payloads: Payloads) -> None:
            if end:
                done(end, payloads)
            else:
                self._ask(state, self._peers(state.group), after, through, done, [])

        self._local_range(state, after, through, read_locally)

    def _local_range(self, state: GroupFiles, after: int, through: int, done: RangeDone) -> None:
        buffer, file = state.machine.payloads, state.covering(after + 1)
        if buffer.spilled <= after < buffer.newest:
            newer = dropwhile(lambda item: item[0] <= after, buffer.items())
            batches = split_payloads(
                takewhile(lambda item: item[0] <= through, newer), self.chunk_bytes
            )
            payloads = next(batches, {})
            done(next(reversed(payloads), min(through, buffer.newest)), payloads)
        elif file is not None:
            self._file_range(state, file, after, min(through, file.through), done)
        else:
            self._skip_deleted(state, after, state.gaps(after, through)[0][1], done)

    def _file_range(
        self, state: GroupFiles, file: PayloadFile, after: int, through: int, done: RangeDone
    ) -> None:
        first = end = file.page_after(after)
        while end < len(file.ends) and (
            end == first
            or (
                file.lasts[end - 1] < through
                and file.ends[end] - file.page_start(first) <= self.chunk_bytes
            )
        ):
            end += 1
        intact: list[Payloads] = []

        def keep(page: _Page, payloads: Payloads) -> None:
            if page[1] == first + len(intact):
                intact.append(payloads)

        def finish() -> None:
            reached = first + len(intact)
            if first < end and not intact:
                self._skip_deleted(state, after, min(through, file.lasts[first]), done)
                return
            last = through if reached == len(file.ends) else min(through, file.lasts[reached - 1])
            done(
                last, {n: data for page in intact for n, data in page.items() if after < n <= last}
            )

        self.read_pages([(file, number) for number in range(first, end)], keep, finish)

    def _skip_deleted(self, state: GroupFiles, after: int, through: int, done: RangeDone) -> None:
        """Finish reading a range without an intact file. That succeeds if it has no messages."""
        live: LivePayloads = state.live if state.saved is None else state.saved[1]
        through = min(through, live.through)
        counts: list[tuple[int, int]] = []
        if through <= after:
            done(0, {})
            return
        self._engine.hooks.offload(
            lambda: counts.extend(live.usage([after, through])),
            lambda: done(0 if counts[1][0] else through, {}),
        )

    # --- other replicas ------------------------------------------------------------------

    def _peers(self, group: Group) -> list[str]:
        """Return the replicas that may have the group's payloads, the most promising first."""
        peers = [self._good_peer.get(group.gid), group.raft.leader, *group.members]
        if group.incoming is not None:  # A new replica does not know the members yet.
            voters = group.incoming.chunk.configuration.voters
            peers[1:1] = [group.incoming.peer, *(member.node_id for member in voters)]
        return [peer for peer in dict.fromkeys(peers) if peer and peer != self._engine.node_id]

    def _ask(
        self,
        state: GroupFiles,
        peers: list[str],
        after: int,
        through: int,
        done: RangeDone,
        silent: list[str],
    ) -> None:
        """Request the first part of a range from each of `peers` in turn, until one supplies it."""
        gid, hooks = state.group.gid, self._engine.hooks
        if not peers:
            self._good_peer.pop(gid, None)
            self.silent_peers[gid] = silent
            done(0, {})
            return

        def received(end: int, payloads: Payloads) -> None:
            if end:
                self._good_peer[gid] = peers[0]
                done(end, payloads)
            else:
                self._ask(state, peers[1:], after, through, done, silent)

        self._next_ref += 1
        request = PayloadRequest(gid, self._next_ref, after, through)
        deadline_ms = hooks.now_ms() + PEER_TIMEOUT_MS
        self._requests[request] = _Request(peers[0], deadline_ms, received, silent)
        hooks.send(peers[0], request)
        hooks.flush()

    def receive(self, group: Group, peer: str, message: PayloadMessage) -> None:
        """Handle another replica's request for payloads, or its response."""
        if isinstance(message, PayloadResponse):
            request = self._requests.get(message.request)
            if request is not None and request.peer == peer:
                del self._requests[message.request]
                request.done(message.through, message.payloads)
            return
        state, hooks = self._groups.get(group.gid), self._engine.hooks

        def respond(through: int, payloads: Payloads) -> None:
            hooks.send(peer, PayloadResponse(group.gid, message, through, payloads))
            hooks.flush()

        if state is None or message.after >= message.through:
            respond(0, {})
        else:
            self._local_range(state, message.after, message.through, respond)

    def expire_requests(self, now_ms: int) -> None:
        hooks = self._engine.hooks
        for key, request in list(self._requests.items()):
            overdue_ms = now_ms - request.deadline_ms
            if overdue_ms >= 0 and not extension_ms(
                overdue_ms, hooks.payloads_stalled_ms(request.peer), PEER_TIMEOUT_MS
            ):
                del self._requests[key]
                request.silent.append(request.peer)
                request.done(0, {})


def _memory(page: _Page, payloads: Payloads) -> int:
    file, number = page
    return file.ends[number] - file.page_start(number) + len(payloads) * BUFFER_ENTRY_BYTES
