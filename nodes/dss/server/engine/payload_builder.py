"""Builds one payload file for a repair, a compaction or a catch-up."""

import logging
from bisect import bisect_right
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from dss.server.core.payloads import BUFFER_ENTRY_BYTES, LivePayloads, Payloads
from dss.server.engine.payload_files import GroupFiles
from dss.server.storage.payloads import PayloadFile

if TYPE_CHECKING:
    from dss.server.engine.engine import Engine

log = logging.getLogger("dss.raft")

BuildDone = Callable[[PayloadFile | None, str], None]
"""Receives the durable file, if one was written, and the problem and its remedy, or ""."""


class FileBuilder:
    """Builds one payload file from the intact pages of this node and of other replicas.

    Args:
        live: if given, only the payloads that it needs are kept.
        file_bytes: if given, the file ends before `through` once it has this size.
    """

    def __init__(
        self,
        engine: Engine,
        state: GroupFiles,
        after: int,
        through: int,
        live: LivePayloads | None,
        file_bytes: int | None,
    ) -> None:
        self._engine = engine
        self._state = state
        self._after = self._cursor = after
        self._through = through
        # A range that spans many files has too many sequence numbers to list in advance.
        self._live = live if file_bytes is None else None
        self._live_at_write = None if file_bytes is None else live
        self._file_bytes = file_bytes
        self._wanted: list[int] = []
        self._payloads: Payloads = {}
        self._memory = 0

    def run(self, done: BuildDone) -> None:
        """Build the file, and call `done`."""
        live = self._live
        if live is None:
            self._read_next(done)
        else:
            self._engine.hooks.offload(
                lambda: self._wanted.extend(live.sequences(self._after, self._through)),
                partial(self._read_next, done),
            )

    def _read_next(self, done: BuildDone) -> None:
        if self._live is not None:  # Skip the deleted messages.
            at = bisect_right(self._wanted, self._cursor)
            self._cursor = self._wanted[at] - 1 if at < len(self._wanted) else self._through
        is_full = self._file_bytes is not None and self._memory >= self._file_bytes
        if self._cursor == self._through or is_full:
            self._write(done)
        else:
            reader, gid = self._engine.payloads.reader, self._state.group.gid
            reader.read_range(gid, self._cursor, self._through, partial(self._received, done))

    def _received(self, done: BuildDone, through: int, payloads: Payloads) -> None:
        if not through:
            done(None, self._report_failure())
            return
        if self._live is not None:
            start, end = (
                bisect_right(self._wanted, self._cursor),
                bisect_right(self._wanted, through),
            )
            payloads = {
                each: payloads[each] for each in self._wanted[start:end] if each in payloads
            }
        self._payloads |= payloads
        self._memory += sum(map(len, payloads.values())) + len(payloads) * BUFFER_ENTRY_BYTES
        self._cursor = through
        self._engine.hooks.soon(partial(self._read_next, done))

    def _report_failure(self) -> str:
        """Log why no replica supplied the next payloads, and return the problem and its remedy."""
        gid = self._state.group.gid
        if silent := self._engine.payloads.reader.silent_peers[gid]:
            cause = f"{', '.join(silent)} did not respond"
            remedy = "Start any stopped queue node, and check the network"
        else:
            cause = "every replica reports them damaged or missing"
            remedy = "If that lasts, purge those messages"
        log.log(
            logging.WARNING if silent else logging.ERROR,
            "group %d: no replica supplied the payloads after message %d: %s; retrying later. %s",
            gid,
            self._cursor,
            cause,
            remedy,
        )
        return f"no replica supplied the payloads: {cause}. {remedy}"

    def _write(self, done: BuildDone) -> None:
        file = self._state.new_file(self._after, self._cursor)
        errors: list[OSError] = []

        def work() -> None:
            if self._live_at_write is not None:
                read, wanted = (
                    self._payloads,
                    self._live_at_write.sequences(file.after, file.through),
                )
                self._payloads = {each: read[each] for each in wanted if each in read}
            try:
                self._engine.payloads.store.write(file, self._payloads)
            except OSError as error:  # The old files are unchanged, so the node can continue.
                errors.append(error)
            self._payloads.clear()

        def finish() -> None:
            if errors:
                log.warning("cannot write %s: %s; retrying later", file.name, errors[0])
                done(None, f"a payload file cannot be written: {errors[0]}. Check the disk")
            else:
                done(file, "")

        self._engine.hooks.offload(work, finish)
