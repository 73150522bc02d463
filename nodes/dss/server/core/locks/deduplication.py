"""Exactly-once execution of commands that have a sequence number or an Idempotency-Key.

The first execution stores its result in the replicated state, and a retry gets the stored result. A
retry of a request that is still waiting for a lock joins that wait. Results with status 429 or 503
are not stored, so a retry executes the command again.

Source: Ongaro 2014 §6.3.
"""

from collections.abc import Callable, Iterable
from typing import Any

from dss.base.errors import DssError
from dss.base.limits import (
    RESULTS_BYTES_MAX,
    SEQUENCE_WINDOW,
    SESSION_RESULTS_BYTES_MAX,
    WAITER_REQUESTS_MAX,
)
from dss.server.common.internal_limits import RESULT_BYTES
from dss.server.core.locks import rejections
from dss.server.core.locks.commands import (
    KEYED_CODEC,
    Acquire,
    AcquireMany,
    Downgrade,
    Keyed,
    Release,
    Upgrade,
)
from dss.server.core.locks.rejections import OK, problem
from dss.server.core.locks.sizes import size_of, size_of_pending_result
from dss.server.core.locks.state import Session
from dss.server.core.locks.wait_queues import NO_KEY, RETRYABLE_STATUSES, LockWaitQueues
from dss.server.core.locks.waiters import Waiter
from dss.server.core.machine import PENDING, Result, Wake


class LockDeduplication(LockWaitQueues):
    """The part of `LockMachine` that detects retried commands and returns their stored results."""

    _handlers: dict[type, Callable[[Any, int], Result]]

    def _deduplicate[SequencedCommand: (Acquire, AcquireMany, Release, Upgrade, Downgrade)](
        self,
        session: Session,
        command: SequencedCommand,
        position: int,
        handler: Callable[[SequencedCommand, Session, int], Result],
    ) -> Result:
        """Execute `command` with `handler`, or return its stored result if the command is a retry.

        A retry has the same `seq` as an earlier command of the session. A result is stored until a
        later command's `ack` shows that the client received it. When the limit on stored results is
        reached, new commands are rejected; old results are never evicted.
        """
        stored = session.results
        if stored is None:
            stored = session.results = {}
        ack = command.ack
        if ack > session.acked_seq:
            # Every stored result is newer than `acked_seq`. With many commands in flight, `ack`
            # advances in small steps, so scanning all results for each command would be slow.
            step = ack - session.acked_seq
            candidates: Iterable[int] = (ack,)
            if step > 1:
                candidates = range(ack - step + 1, ack + 1) if step < len(stored) else list(stored)
            freed = 0
            for seq in candidates:
                if seq <= ack and seq in stored:
                    old = stored.pop(seq)
                    freed += RESULT_BYTES if old is OK else size_of(old)
            session.acked_seq = ack
            session.results_bytes -= freed
            self.results_bytes -= freed
        seq = command.seq
        earlier = stored.get(seq)
        if earlier is not None:
            return earlier if earlier[0] else self._rejoin(session, command, position)
        # This may be a delayed duplicate of an acquire whose client has already acknowledged the
        # result and released the lock. Executing it would take the lock without the client knowing.
        if seq <= session.acked_seq:
            return rejections.sequence_too_old(seq, session.acked_seq)
        if seq > session.acked_seq + SEQUENCE_WINDOW:
            return rejections.window_full()
        if session.results_bytes >= SESSION_RESULTS_BYTES_MAX:
            return rejections.session_results_full()
        if self.results_bytes >= RESULTS_BYTES_MAX:
            return rejections.results_full()
        result = handler(command, session, position)
        # Overload is temporary. If such a rejection were stored, every retry would get it, even
        # after capacity became available.
        if result[0] not in RETRYABLE_STATUSES:
            if result[0]:
                size = RESULT_BYTES if result is OK else size_of(result)
                stored[seq] = result
            else:
                size = size_of_pending_result(
                    command.locks if isinstance(command, AcquireMany) else ()
                )
                stored[seq] = (0, size)
            session.results_bytes += size
            self.results_bytes += size
        return result

    def _rejoin[SequencedCommand: (Acquire, AcquireMany, Release, Upgrade, Downgrade)](
        self, session: Session, command: SequencedCommand, position: int
    ) -> Result:
        """Handle a retry of a command that is still waiting for a lock: the retry waits with it."""
        owner = command.owner or command.session
        name = command.locks[0] if isinstance(command, AcquireMany) else command.name
        waiter = session.waits.get(owner, {}).get(name)
        if waiter is None or waiter.seq != command.seq:
            return problem(409, "sequence_reused", f"command {command.seq} was another request")
        return self._join(waiter, position)

    def _join(self, waiter: Waiter, position: int) -> Result:
        """Attach a retried request to the existing `waiter`, so that all attempts get its result.

        The last attempt to arrive may not be the one that the client is waiting on, because a
        stalled node can forward an old attempt late. Below feature level 2, only the last attempt
        to arrive gets the result, and the others fail with `superseded`.
        """
        if self.level < 2:
            return self._supersede(waiter, position)
        requests = waiter.requests
        if len(requests) >= WAITER_REQUESTS_MAX:
            self._wakes.append(Wake(*requests.pop(0), *rejections.superseded(waiter.names)))
        waiter.duplicates = requests
        return self._attach_request(waiter, position)

    def _supersede(self, waiter: Waiter, position: int) -> Result:
        """Make the command being applied the only request that gets the result of `waiter`.

        Earlier requests that were waiting for that result fail with the error `superseded`.
        """
        self._wake_requests(waiter, rejections.superseded(waiter.names))
        waiter.duplicates = None
        return self._attach_request(waiter, position)

    def _attach_request(self, waiter: Waiter, position: int) -> Result:
        waiter.index = self._index
        waiter.position = position
        waiter.joined_ms = self._now_ms
        self._pending_waiter = waiter
        self._suspects.append(waiter)  # detection may have been cut short the last time
        return PENDING

    def _keyed(self, command: Keyed, position: int) -> Result:
        """Execute the wrapped command once per Idempotency-Key. Retries get the stored result."""
        entry = self.keys.find(command.key, self._now_ms)
        if entry is not None:
            if entry.digest != command.digest:
                return rejections.idempotency_key_reused(command.key)
            if entry.result[0]:
                return entry.result
            return self._join(self.waiters_by_ticket[entry.result[1]], position)
        if self.keys.full:
            return rejections.too_many_keys()
        try:
            inner = KEYED_CODEC.decode_args(command.op, command.args)
        except DssError as error:
            return error.status, error.body()
        self._key = command.key
        self._pending_waiter = None
        self.keys.add(command.key, command.digest, self._now_ms, PENDING)
        result = self._handlers[type(inner)](inner, position)
        self._key = NO_KEY
        if result[0] in RETRYABLE_STATUSES:
            self.keys.remove(command.key)
        elif result[0] or self._pending_waiter is None:
            self.keys.set_result(command.key, result, size_of(result))
        else:
            waiter = self._pending_waiter
            self.keys.set_result(
                command.key, (0, waiter.ticket), size_of_pending_result(waiter.names)
            )
        return result
