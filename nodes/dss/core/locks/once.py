"""Exactly-once execution of commands that have a sequence number or an Idempotency-Key.

The first execution stores its result in the replicated state, and a retry gets the stored result. A
retry of a request that is still waiting for a lock joins that wait. Results with status 429 or 503
are not stored, so a retry executes the command again.

Source: Ongaro 2014 §6.3.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from dss.base.errors import DssError
from dss.base.limits import (
    RESULTS_BYTES_MAX,
    SEQUENCE_WINDOW,
    SESSION_RESULTS_BYTES_MAX,
    WAITER_REQUESTS_MAX,
)
from dss.core.locks import answers
from dss.core.locks.answers import problem
from dss.core.locks.commands import (
    KEYED_CODEC,
    Acquire,
    AcquireMany,
    Downgrade,
    Keyed,
    Release,
    Upgrade,
)
from dss.core.locks.lines import NO_KEY, TRY_LATER, LockLines
from dss.core.locks.places import Waiter
from dss.core.locks.sizes import size_of, size_of_wait
from dss.core.locks.state import Session
from dss.core.machine import PENDING, Result, Wake

Once = TypeVar("Once", Acquire, AcquireMany, Release, Upgrade, Downgrade)


class LockOnce(LockLines):
    """The part of `LockMachine` that detects retried commands and returns their stored results."""

    _handlers: dict[type, Callable[[Any, int], Result]]

    def _once(
        self,
        session: Session,
        command: Once,
        position: int,
        handler: Callable[[Once, Session, int], Result],
    ) -> Result:
        """Run `handler` for a new sequence number, or return the stored result for a duplicate.

        A result is kept until the client acknowledges it. When storage is full, new commands are
        rejected rather than old results evicted.
        """
        kept = session.answers
        if kept is None:
            kept = session.answers = {}
        ack = command.ack
        if ack > session.floor:
            session.floor = ack
            freed = 0
            for seq in [seq for seq in kept if seq <= ack]:
                freed += size_of(kept.pop(seq))
            session.answers_bytes -= freed
            self.answers_bytes -= freed
        seq = command.seq
        earlier = kept.get(seq)
        if earlier is not None:
            return earlier if earlier[0] else self._rejoin(session, command, position)
        # This may be a delayed duplicate of an acquire whose client has already acknowledged the
        # result and released the lock. Executing it would take the lock without the client knowing.
        if seq <= session.floor:
            return answers.too_old(seq, session.floor)
        if seq > session.floor + SEQUENCE_WINDOW:
            return answers.window_full()
        if session.answers_bytes >= SESSION_RESULTS_BYTES_MAX:
            return answers.session_answers_full()
        if self.answers_bytes >= RESULTS_BYTES_MAX:
            return answers.answers_full()
        result = handler(command, session, position)
        # Overload is temporary. If such a rejection were stored, every retry would get it, even
        # after capacity became available.
        if result[0] not in TRY_LATER:
            if result[0]:
                size = size_of(result)
                kept[seq] = result
            else:
                size = size_of_wait(command.locks if isinstance(command, AcquireMany) else ())
                kept[seq] = (0, size)
            session.answers_bytes += size
            self.answers_bytes += size
        return result

    def _rejoin(self, session: Session, command: Once, position: int) -> Result:
        """Attach a retried command to the wait that its first attempt started."""
        owner = command.owner or command.session
        name = command.locks[0] if isinstance(command, AcquireMany) else command.name
        waiter = session.waits.get(owner, {}).get(name)
        if waiter is None or waiter.seq != command.seq:
            return problem(409, "sequence_reused", f"command {command.seq} was another request")
        return self._join(waiter, position)

    def _join(self, waiter: Waiter, position: int) -> Result:
        """Attach a duplicate request to `waiter`, so that all duplicates get the same result.

        The newest duplicate is not necessarily the one whose client is still connected, because a
        stalled node may forward an old request late. Below feature level 2, the newest duplicate
        supersedes the others instead.
        """
        if self.level < 2:
            return self._take_over(waiter, position)
        questions = waiter.questions
        if len(questions) >= WAITER_REQUESTS_MAX:
            self._wakes.append(Wake(*questions.pop(0), *answers.superseded(waiter.names)))
        waiter.also = questions
        return self._wait_on(waiter, position)

    def _take_over(self, waiter: Waiter, position: int) -> Result:
        """Fail the waiter's earlier requests with `superseded`, and attach the current one."""
        self._tell(waiter, answers.superseded(waiter.names))
        waiter.also = None
        return self._wait_on(waiter, position)

    def _wait_on(self, waiter: Waiter, position: int) -> Result:
        waiter.index = self._index
        waiter.position = position
        waiter.joined_ms = self._now_ms
        self._asked = waiter
        self._suspects.append(waiter)  # detection may have been cut short the last time
        return PENDING

    def _keyed(self, command: Keyed, position: int) -> Result:
        """Execute the wrapped command once per Idempotency-Key. Retries get the stored result."""
        entry = self.keys.find(command.key, self._now_ms)
        if entry is not None:
            if entry.digest != command.digest:
                return answers.other_body(command.key)
            if entry.answer[0]:
                return entry.answer
            return self._join(self._waiters[entry.answer[1]], position)
        if self.keys.full:
            return answers.too_many_keys()
        try:
            inner = KEYED_CODEC.decode_args(command.op, command.args)
        except DssError as error:
            return error.status, error.body()
        self._key = command.key
        self._asked = None
        self.keys.keep(command.key, command.digest, self._now_ms, PENDING)
        result = self._handlers[type(inner)](inner, position)
        self._key = NO_KEY
        if result[0] in TRY_LATER:
            self.keys.forget(command.key)
        elif result[0] or self._asked is None:
            self.keys.keep_answer(command.key, result, size_of(result))
        else:
            waiter = self._asked
            self.keys.keep_answer(command.key, (0, waiter.ticket), size_of_wait(waiter.names))
        return result
