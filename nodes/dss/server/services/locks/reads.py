"""Linearizable reads of the lock state, from any lock node.

The leader executes reads after a ReadIndex round. Other nodes forward them with the `locks.read`
RPC. Long reads yield to the event loop periodically. A page of a listing is therefore not an atomic
snapshot, but each item in it was accurate at some moment after the read began.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Final

from dss.base.errors import DssError, Indeterminate, Invalid, NoQuorum, Unavailable
from dss.base.ids import LOCK_GROUP
from dss.base.session_ids import short_id
from dss.base.tasks import TaskSet
from dss.server.core.locks.commands import (
    CLIENT_CODEC,
    EVERY_NAME,
    READ_OPS,
    ExplainLock,
    GetLock,
    ListLocks,
    ListWaits,
    LockHistory,
    Read,
    VerifyToken,
    WatchSession,
)
from dss.server.core.locks.machine import LockMachine
from dss.server.core.locks.rejections import session_expired
from dss.server.core.locks.views import explain, list_in_steps, wait_edges
from dss.server.core.machine import Result, join_items
from dss.server.engine.ports import Consensus
from dss.server.services.locks.cursors import decode_cursor, encode_cursor
from dss.server.services.locks.redaction import redact_lock
from dss.server.transport.ports import Peer, Transport
from dss.server.transport.rpc import Method

FORWARDED_READ_RETRY_MS: Final = 25
"""The delay before a read that found no leader is retried: a fraction of an election timeout."""
READ: Final = Method[bytes, list[Result]]("locks.read")
"""The request holds the reads in the clients' encoding. The caller sets the timeout."""
TIME_SLICE_S: Final = 0.002
"""How long reads may run before they yield to the event loop."""


def lock_machine(consensus: Consensus) -> LockMachine | None:
    """Return this node's lock state machine, or None until its Raft group is bootstrapped."""
    try:
        machine: LockMachine = consensus.machine(LOCK_GROUP)
    except KeyError:
        return None
    return machine


class LockReads:
    """Serves lock reads: executes them if this node is the leader, and otherwise forwards them.

    Args:
        tasks: holds the background tasks, and cancels them when the service stops.
        timeout_ms: how long a read tries to reach a leader before failing with 503 `no_quorum`.
    """

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        tasks: TaskSet,
        timeout_ms: int,
    ) -> None:
        self._consensus = consensus
        self._transport = transport
        self._tasks = tasks
        self._timeout_ms = timeout_ms
        self._scan_mutex = asyncio.Lock()

    def start(self) -> None:
        """Start serving the reads that other nodes forward to this one."""
        READ.serve(self._transport, self._on_read, self._tasks)

    async def read(self, reads: Sequence[Read], *, unredacted: bool = False) -> list[Result]:
        """Execute linearizable reads, retrying across leader changes. Raise DssError on failure.

        Args:
            unredacted: show full session ids. Only administrators may see them.
        """
        loop = asyncio.get_running_loop()
        deadline = loop.time() + self._timeout_ms / 1_000
        while True:
            try:
                results = await self._read_once(reads, deadline - loop.time())
                break
            except (NoQuorum, Unavailable, Indeterminate) as error:
                # Reads are idempotent, so they can be retried even after an unknown outcome.
                if loop.time() + FORWARDED_READ_RETRY_MS / 1_000 >= deadline:
                    if isinstance(error, NoQuorum):
                        raise
                    raise self._no_quorum() from error
                await asyncio.sleep(FORWARDED_READ_RETRY_MS / 1_000)
        if not unredacted:
            for read, (status, body) in zip(reads, results, strict=True):
                if isinstance(read, GetLock) and status == 200 and "holders" in body:
                    redact_lock(body)
        return results

    async def _read_once(self, reads: Sequence[Read], left_s: float) -> list[Result]:
        if self._consensus.is_leader(LOCK_GROUP):
            await self._consensus.read(LOCK_GROUP)
            return await self._execute(reads)
        leader = self._consensus.leader_of(LOCK_GROUP)
        if leader is None:
            raise self._no_quorum()
        body = join_items(len(reads), [CLIENT_CODEC.encode_item(0, read) for read in reads])
        timeout_ms = max(1, int(left_s * 1_000))
        try:
            return await READ.call(self._transport, leader, body, timeout_ms)
        except DssError as error:
            # A RemoteError with this code means that the other node is no longer the leader.
            if error.code == NoQuorum.code:
                raise self._no_quorum() from error
            raise

    async def _execute(self, reads: Sequence[Read]) -> list[Result]:
        machine: LockMachine = self._consensus.machine(LOCK_GROUP)
        clock = asyncio.get_running_loop().time
        slice_end = clock() + TIME_SLICE_S
        results: list[Result] = []
        for read in reads:
            log_ms = self._consensus.log_ms(LOCK_GROUP)
            if isinstance(read, ListLocks):
                try:
                    results.append((200, await self._list(machine, read, log_ms)))
                except Invalid as error:
                    results.append((error.status, error.body()))
                slice_end = clock() + TIME_SLICE_S
                continue
            results.append(_execute_read(machine, read, log_ms))
            if clock() >= slice_end:
                await asyncio.sleep(0)
                slice_end = clock() + TIME_SLICE_S
        return results

    async def _list(self, machine: LockMachine, read: ListLocks, log_ms: int) -> dict[str, Any]:
        clock = asyncio.get_running_loop().time
        after = _resolve_cursor(machine, read.cursor, read.within)
        async with self._scan_mutex:  # concurrent scans would each take a slice per loop pass
            steps = list_in_steps(
                machine, read.prefix, read.limit, after, log_ms, read.waiting, read.within
            )
            slice_end = clock() + TIME_SLICE_S
            while True:
                page = next(steps)
                if page is not None:
                    if page["next"] is not None:
                        page["next"] = encode_cursor(page["next"])
                    return page
                if clock() >= slice_end:
                    await asyncio.sleep(0)
                    slice_end = clock() + TIME_SLICE_S

    def _on_read(self, peer: Peer, body: bytes) -> Coroutine[Any, Any, list[Result]]:
        reads = [
            CLIENT_CODEC.decode_args(op, args)
            for _, op, args in CLIENT_CODEC.split(body)
            if op in READ_OPS
        ]
        if not self._consensus.is_leader(LOCK_GROUP):
            raise self._no_quorum()
        return self._read_as_leader(reads)

    async def _read_as_leader(self, reads: Sequence[Read]) -> list[Result]:
        await self._consensus.read(LOCK_GROUP)
        return await self._execute(reads)

    def _no_quorum(self) -> NoQuorum:
        return NoQuorum(
            "no leader of the lock group is known: it has no quorum, or is just electing one; "
            "nothing was done",
            retry_after_ms=self._timeout_ms,
        )


def _execute_read(machine: LockMachine, read: Read, log_ms: int) -> Result:
    if isinstance(read, ListWaits):
        return 200, wait_edges(machine, log_ms, read.within)
    if isinstance(read, ExplainLock):
        return 200, explain(machine, read.name, log_ms, read.within)
    if isinstance(read, LockHistory):
        return 200, machine.history(read.name, log_ms)
    if isinstance(read, GetLock):
        return 200, machine.describe(read.name, log_ms)
    if isinstance(read, VerifyToken):
        return 200, machine.verify(read.name, read.token)
    assert not isinstance(read, ListLocks), "listings are handled by LockReads._list"
    session = machine.describe_session(read.session, log_ms)
    if isinstance(read, WatchSession):
        return (200, {}) if session is not None else session_expired(read.session)
    if session is None:
        message = f"session {short_id(read.session)}… does not exist or has ended: create a new one"
        return 404, {"code": "not_found", "message": message}
    return 200, session


def _resolve_cursor(machine: LockMachine, cursor: str, within: tuple[str, ...] = EVERY_NAME) -> str:
    """Return the lock name after which the requested page starts.

    Raises:
        Invalid: `cursor` did not come from an earlier page, and is not an existing lock's name.
    """
    if not cursor:
        return cursor
    name = decode_cursor(cursor)
    # The error must not reveal whether a lock outside the caller's scope exists.
    if name is None and (not cursor.startswith(within) or machine.find_lock(cursor) is None):
        raise Invalid(
            f"cursor {cursor[:40]!r} is not the `next` of a page: begin again without a cursor"
        )
    return cursor if name is None else name
