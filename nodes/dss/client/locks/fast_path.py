"""The first attempt of an ordinary acquire or release, with as little work as possible.

The fast path covers a single lock whose owner has no other lock in the session. If its one attempt
does not succeed, the general path (manager.py) *takes over*, and handles the outcome like that of
any other attempt. Each command has a sequence number, so a retry is deduplicated. Both paths keep
the same records, so either can release a lock that the other has acquired.

The blocking client runs the fast path in the calling thread (`attempt_directly`), which adds these
rules:

* That thread changes shared records with a single dict operation, or under a mutex. This includes
  its own owner's records, because the I/O thread may still be undoing an interrupted call.
* An exception from a signal handler may interrupt that thread at any function call. Each step is
  therefore idempotent, or is recorded before the next call, so that `abandon` can undo or complete
  the steps.
* A critical section contains no call and no loop, so that Python runs no signal handler inside it.
  A handler that uses the client could wait for the I/O thread, which would wait for the mutex.
"""

import asyncio
import math
from typing import TYPE_CHECKING, Any

from dss.base.errors import DssError
from dss.base.redaction import scrub
from dss.client.clock import clock_s
from dss.client.locks import wait as waits
from dss.client.locks.held import Held
from dss.client.locks.wait import LockRequest, LockWait
from dss.client.transport.base import Response
from dss.client.transport.channel import FirstAttempt

if TYPE_CHECKING:
    from dss.client.locks.manager import Locks
    from dss.client.locks.sessions import Session
    from dss.client.locks.window import Window

Holds = list[tuple[object, Held | None]]
"""A handle's acquisitions, as (task or thread that entered, Held)."""


class _FastCommand:
    """The state of one acquire or release on the fast path.

    Attributes:
        args: the command's arguments. They include `seq` once the command may have been sent.
        outcome: the attempt's response or error, or None if there is none yet.
    """

    session: Session
    owner: str
    args: dict[str, Any]
    started_s: float
    outcome: Response | DssError | None = None
    _window: Window
    _key: tuple[str, str]
    """The lock's entry in `Owners.taken`."""
    _is_taken_over = False
    _is_registered = False
    """True while this command counts as a use in `Session.uses`."""

    def __init__(self, locks: Locks) -> None:
        self._locks = locks

    def take_over(self) -> bool:
        """Make the general path responsible for the command. Return False if it already is."""
        was, self._is_taken_over = self._is_taken_over, True
        return not was

    def first_attempt(self) -> FirstAttempt:
        """Return the attempt that may have been made. Without an outcome, it was interrupted."""
        return FirstAttempt(self.outcome or FirstAttempt.interruption(), self.started_s)

    def _send_directly(self, op: str, limit_s: float = math.inf) -> None:
        """Make the attempt in the calling thread, unless no number or connection is free."""
        window = self._window
        if window.try_number(self.args):
            # A waiting command that holds up others must be renumbered, on the event loop.
            self.outcome = self._locks.channel.request_directly(
                op, self.args, self.started_s + limit_s, window.has_queue
            )

    def _settle(self) -> None:
        """Mark the command's sequence number, if it has one, as finished."""
        window = self._window
        if window.settle(self.args.get("seq", 0)):
            self._locks.affinity.post(window.serve)

    def _unregister(self) -> None:
        """Finish the command, and record that its owner no longer holds or awaits the lock."""
        self._settle()
        locks, uses, owner = self._locks, self.session.uses, self.owner
        with locks.mutex:
            if self._is_registered:
                self._is_registered = False
                if self._key in locks.owners.taken:
                    del locks.owners.taken[self._key]
                if uses[owner] > 1:
                    uses[owner] -= 1
                else:
                    del uses[owner]
        locks.pool.end_unused_soon(self.session)


class FastAcquire(_FastCommand):
    """An acquire on the fast path.

    Attributes:
        is_pending: True if the owner is registered in the session, for a request that may be sent.
        wait: the general path's lock wait, once the request has been renumbered or taken over.
        fallback_grant: the lock that the general path has returned to the blocking client.
    """

    is_pending = False
    wait: LockWait | None = None
    fallback_grant: Held | None = None
    _is_unsent = False
    _held: Held | None = None
    _is_listed = False

    def _register(self, request: LockRequest, caller: object, holds: Holds) -> bool:
        """Register the request in the session. Return False if it needs the general path."""
        locks = self._locks
        session = request.own or locks.pool.only_session(request.ttl_ms)
        if session is None or session.lost or request.confirm_s or request.op != "acquire":
            return False
        owner = locks.owners.name_of(caller)
        key = owner, request.names[0]
        window = self._window = session._window
        args = {**request.args, "owner": owner, "session": session.id, "ack": window.floor}
        if request.wait_s > waits.WAIT_MS_MAX / 1_000:
            args["wait_ms"] = waits.WAIT_MS_MAX
        elif wait_ms := round(1_000 * request.wait_s):
            args["wait_ms"] = wait_ms
        self.started_s = clock_s()
        self.request, self._caller, self._holds = request, caller, holds
        self.session, self.owner, self._key, self.args = session, owner, key, args
        with locks.mutex:
            if owner in session.uses or key in locks.owners.taken:
                return False
            if session.id not in locks.pool.live:  # the I/O thread has just found it unused
                return False
            self.is_pending = self._is_registered = True
            session.uses[owner] = 1
            locks.owners.taken[key] = None
        return True

    async def attempt(self, request: LockRequest, caller: object, holds: Holds) -> Held | None:
        """Try to acquire the lock and add it to `holds`. Return None to use the general path."""
        stream = self._locks.channel.stream
        if (
            stream.opened is None
            or self._locks.channel.throttle.is_active
            or request.wait_s > waits.WAIT_MS_MAX / 1_000
            or not self._register(request, caller, holds)
        ):
            return None
        slots, window, args = self.session.slots, self._window, self.args
        if not slots.take(1, movable=True):
            self._roll_back()
            return None
        try:
            if not window.try_number(args, self._renumber if "wait_ms" in args else None):
                self._roll_back()
                return None
            response, request_id = stream.submit("acquire", args), stream.last_id
            self.outcome = await response
        except DssError as error:
            self.outcome = error
        except asyncio.CancelledError as error:
            late = None if self.wait else stream.late_response(request_id, response)
            self._locks.undo_fast(self, late)
            scrub(error)
            raise
        finally:
            window.forget_wait(args.get("seq", 0))
            slots.leave(1)
        return self._complete() if self.wait is None else None

    def _renumber(self) -> None:
        self._locks.wait_for(self).renumber()

    def attempt_directly(self, request: LockRequest, caller: object, holds: Holds) -> Held | None:
        """Do the same as `attempt`, in the calling thread."""
        if not self._register(request, caller, holds):
            return None
        # The pool's size limits these waits, so they need a slot only once they are taken over.
        if self.session.slots.has_capacity:
            is_renewed = request.wait_s > waits.WAIT_MS_MAX / 1_000
            self._send_directly("acquire", waits.RENEW_AFTER_S if is_renewed else math.inf)
        if self.outcome is None:
            self._roll_back()
        return self._complete()

    def _roll_back(self) -> None:
        self._is_unsent = True
        self._unregister()
        self.is_pending = False

    def _complete(self) -> Held | None:
        """Record and return the lock if it was granted."""
        outcome = self.outcome
        if type(outcome) is not tuple or outcome[0] != 200 or "token" not in outcome[1]:
            return None
        self._settle()
        held = self._held
        if held is None:
            tokens = {self._key[1]: outcome[1]["token"]}
            held = Held(self._locks, self.session, self.owner, tokens, self.request.mode)
            self._held = held
        self._locks.owners.taken[self._key] = held
        if not self._is_listed:
            self._holds += [(self._caller, held)]  # unlike `append`, this is not a call
            self._is_listed = True
        return held

    def abandon(self) -> bool:
        """Start cleaning up in the calling thread, after the acquire has raised an exception.

        Returns True if the I/O thread must continue with `undo`.
        """
        if self.is_pending and (self._is_unsent or "seq" not in self.args):
            self._roll_back()
        return self.is_pending and not self._is_taken_over

    def undo(self) -> Held | None:
        """Cancel an abandoned request in the background, or return its grant to be released."""
        if not self.take_over():
            return None
        if self._held is None and type(self.outcome) is tuple and self.outcome[0] == 200:
            # The interruption may have come after a `Held` had registered itself.
            self.session.holders.pop((self._key[1], self.outcome[1].get("token", 0)), None)
        held = self._complete()
        if held is None:
            self._locks.undo_fast(self)
        return held


class FastRelease(_FastCommand):
    """A release on the fast path.

    Attributes:
        is_selected: True once the handle has given up the acquisition that is to be released.
        held: that acquisition's lock, or None if it had been released earlier.
        is_own: True if nothing else can use the lock's owner name during the release.
        is_started: True if the lock was safe when the fast path marked it as released.
    """

    is_selected = False
    held: Held | None = None
    is_own = False
    is_started = False
    _is_complete = False

    def _start(self, held: Held) -> bool:
        """Mark the lock as released. Return False if the release needs the general path."""
        session, owner, name = held.session, held.owner, held.name
        now = clock_s()
        if not (self.is_own and session.uses.get(owner) == 1 and held._is_ordinary(now)):
            return False
        self.session, self.owner, self._key, self.started_s = session, owner, (owner, name), now
        window = self._window = session._window
        self.args = {
            "name": name, "token": held.token, "owner": owner, "session": session.id,
            "ack": window.floor,
        }  # fmt: skip
        self.is_started = self._is_registered = True
        session.holders.pop((name, held.token), None)
        held.give_back()
        return True

    async def attempt(self, held: Held) -> bool:
        """Try to release the lock. Return False to use the general path."""
        stream = self._locks.channel.stream
        if stream.opened is None or not self._start(held):
            return False
        if self._window.try_number(self.args):
            try:
                self.outcome = await stream.submit("release", self.args)
            except DssError as error:
                self.outcome = error
            except asyncio.CancelledError:
                self.outcome = FirstAttempt.interruption()
                self._locks.release_in_background(held, self)
                raise
        return self._complete()

    def attempt_directly(self, held: Held) -> bool:
        """Do the same as `attempt`, in the calling thread."""
        if not self._start(held):
            return False
        self._send_directly("release")
        return self._complete()

    def _complete(self) -> bool:
        outcome = self.outcome
        if not self._is_complete and type(outcome) is tuple and outcome[0] == 200:
            self._unregister()
            self._is_complete = True
        return self._is_complete

    def abandon(self) -> bool:
        """Start cleaning up in the calling thread, after an exception has interrupted the release.

        Returns True if the I/O thread must finish the release.
        """
        if self._complete() or self._is_taken_over:
            return False
        if self.is_started and self.outcome is None and "seq" in self.args:
            self.outcome = FirstAttempt.interruption()
        return True
