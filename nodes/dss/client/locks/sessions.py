"""A lock session: sends keepalives, numbers its commands, and notifies holders when it is lost."""

import asyncio
import contextlib
import random
from collections.abc import Callable
from typing import Any, Final, Protocol

from dss.base.errors import DssError, Indeterminate, Overloaded
from dss.base.overload import SHED_REASON
from dss.base.redaction import scrubbed
from dss.base.session_ids import short_id
from dss.base.tasks import TaskSet, supervised
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.locks.channel import BACKOFF, LockChannel
from dss.client.locks.wait_slots import ClientSlots, SessionSlots
from dss.client.locks.window import Window
from dss.client.transport.channel import FirstAttempt
from dss.client.transport.throttle import TICK_S

KEEPALIVES_PER_TTL: Final = 3
"""How many keepalives a session sends per TTL, so that a lost one does not end the session."""
SILENT_S_MIN: Final = 0.5
"""The least time that a node gets to respond to a keepalive. A session with a short TTL cannot wait
as long as the health policy normally does.
"""
RECONNECT_JITTER_S: Final = 0.3
"""After a lost connection, each session sends a keepalive within this random delay."""
VERIFY_BATCH_MAX: Final = 1_000
"""The most held locks that a session checks with the nodes at once, to learn whether they were
revoked. Over HTTP, one such batch is checked per keepalive.
"""
DRIFT: Final = 0.001
"""The assumed maximum clock drift, 1,000 ppm. A holder stops trusting its lock this fraction of the
TTL before the session would expire.
"""
RESOLVE_S: Final = 5.0
"""How long a command with an unknown outcome is retried: enough for several leader elections."""
END_S: Final = 5.0
"""How long the client tries to end a session. After that, the session expires by its TTL."""
RELEASE_OPS: Final = ("release", "downgrade")
"""The commands that can unblock other callers. A session limits how many of its commands are in
flight, and when commands have to queue for that limit, these are sent first.
"""


class _ShedError(Exception):
    """An overloaded node has refused a command's only attempt."""


class Holder(Protocol):
    """A held lock, as seen by its session. The session calls `lose` if the lock is lost."""

    @property
    def changing(self) -> bool:
        """True during an upgrade or downgrade, when the nodes may have issued a new token."""

    def lose(self, reason: str) -> None: ...


class Session:
    """A session, created by `client.session(ttl)`. Its locks are released when it ends.

    Attributes:
        id: the session's id. Keep it secret: it is enough to act for the session.
        ttl_ms: the session expires after this long without a keepalive.
        safe_until_s: the time on `clock_s()` before which the session cannot have expired.
        lost: True if the session has ended, and its locks with it.
        slots: limits how many of the session's requests may wait for locks at once.

    Example:
        async with client.session(ttl=30) as session:
            async with client.lock("a", session=session):
                assert session.is_safe
    """

    def __init__(
        self,
        channel: LockChannel,
        session_id: str,
        ttl_ms: int,
        sent_s: float,
        client_slots: ClientSlots | None = None,
    ) -> None:
        self.id = session_id
        self.ttl_ms = ttl_ms
        self.safe_until_s = sent_s + ttl_ms / 1_000 * (1 - DRIFT)
        self.lost = False
        self.holders: dict[tuple[str, int], Holder] = {}
        """Maps (lock name, fencing token) to the object to notify if that lock is lost."""
        self.revoked: dict[tuple[str, int], str] = {}
        """Maps the latest revoked locks to the reason. A notification may overtake its grant."""
        self.uses: dict[str, int] = {}
        """Maps each owner name to the number of locks that it holds or awaits in this session."""
        self.slots = SessionSlots(client_slots or ClientSlots())
        self._channel = channel
        self._window = Window()
        self._connection = channel.connection
        self._unverified: list[tuple[str, int]] = []
        """The held locks, as (name, token), to check with the nodes, because a notification of
        their loss may have been missed when the connection changed.
        """
        self._renewals = TaskSet()
        self._keepalive_due = asyncio.Event()
        self._task = asyncio.create_task(self._keep_alive(), name=f"dss-keepalive-{ttl_ms}")

    def __repr__(self) -> str:
        state = "lost" if self.lost else f"ttl {self.ttl_ms / 1_000:g} s"
        return f"<Session {short_id(self.id)}…, {state}>"  # the full id is a secret

    @property
    def is_safe(self) -> bool:
        """True if the session certainly has not expired, so its locks are still held."""
        return not self.lost and clock_s() < self.safe_until_s

    async def do(
        self,
        op: str,
        args: dict[str, Any],
        until_s: float,
        ask_again: Callable[[], None] | None = None,
        first: FirstAttempt | None = None,
    ) -> Any:
        """Execute a command exactly once, and return the response's body. For the SDK's own use.

        The command gets a sequence number, by which the nodes deduplicate its retries. After any
        error listed below, that number stays in use: call `do` again with the same `args`, or call
        `skip`.

        Args:
            until_s: the time on `clock_s()` until which to retry. Time spent waiting for a sequence
                number extends it.
            ask_again: for a command that may wait for a lock, a callback that resends it under a
                new sequence number. It is called if the old number holds up later commands.
            first: the command's first attempt, if the fast path has made it.

        Raises:
            Indeterminate: the outcome is still unknown 5 s after `until_s`.
            NoQuorum, Unavailable, Overloaded: the last attempt had no effect.
        """
        started_s = clock_s() if first is None else first.started_s
        while True:
            if first is None and self._channel.throttle.is_active and op not in RELEASE_OPS:
                try:
                    if "seq" in args:  # It holds up later commands, so it counts as the newest.
                        await self._channel.throttle.wait(started_s + 1)
                    else:
                        await self._channel.throttle.wait(started_s, due_s=until_s)
                except Overloaded:
                    if (started_s := clock_s()) + TICK_S >= until_s:
                        raise
                    continue
                if "wait_ms" in args and "seq" not in args:
                    left_ms = min(args["wait_ms"], 1_000 * (until_s - clock_s()))
                    args["wait_ms"] = max(1, round(left_ms))
            try:
                return await self._execute(op, args, until_s, ask_again, first)
            except _ShedError:
                # No node has recorded the number, and keeping it would hold up later commands.
                self._window.done(args.pop("seq"))
                first = None
            self._channel.throttle.check_retry(until_s)

    async def _execute(
        self,
        op: str,
        args: dict[str, Any],
        until_s: float,
        ask_again: Callable[[], None] | None,
        first: FirstAttempt | None,
    ) -> Any:
        window, channel = self._window, self._channel
        is_first = "seq" not in args or first is not None
        if "seq" not in args:
            is_release = op in RELEASE_OPS
            seq = window.take(is_release, ask_again)
            if not seq:
                queued_s = clock_s()
                try:
                    with channel.stream.withholding():
                        seq = await window.wait_for_number(is_release, ask_again, until_s)
                except asyncio.CancelledError:
                    if not self.lost:  # The queue for numbers is longer than its callers wait.
                        channel.throttle.suspect_overload()
                    raise
                until_s += clock_s() - queued_s
                channel.throttle.note_withheld(channel.stream.withheld)
            args["seq"], args["session"], args["ack"] = seq, self.id, window.floor
        elif first is not None and ask_again is not None:
            window.add_wait(args["seq"], ask_again)

        def should_retry(error: DssError, _: float, retry_at_s: float) -> bool:
            nonlocal is_first
            if is_first and error.extra.get("reason") == SHED_REASON:
                raise _ShedError
            is_first = False
            args["ack"] = window.floor  # each retry lets the nodes drop more stored results
            extra_s = RESOLVE_S if isinstance(error, Indeterminate) else 0.0
            return not self.lost and retry_at_s <= until_s + extra_s

        try:
            _, body = await channel.call_unchecked(op, args, should_retry, (), None, first)
        except (*RETRYABLE, Indeterminate, _ShedError):
            raise
        except Exception:  # the command is not retried, even if it could not be sent
            window.done(args["seq"])
            raise
        window.done(args["seq"])
        return body

    def follow(self, args: dict[str, Any], ask_again: Callable[[], None]) -> None:
        """Put a new sequence number in `args`, so that a waiting lock request can be resent.

        The old number would otherwise hold up the session's later commands. For the SDK's own use.
        """
        args["seq"] = self._window.follow(ask_again)
        args["session"], args["ack"] = self.id, self._window.floor

    def skip(self, args: dict[str, Any]) -> None:
        """Stop retrying a command, and mark its sequence number as finished.

        Later commands tell the nodes which numbers are finished. Once the nodes know, they reject
        the skipped command if it arrives late.
        """
        if "seq" in args:
            self._window.done(args["seq"])

    def lose(self, reason: str) -> None:
        """Mark the session as ended, stop its keepalives, and notify its holders."""
        if self.lost:
            return
        self.lost = True
        self._task.cancel()
        self._renewals.cancel()
        self._window.close()
        holders, self.holders = list(self.holders.values()), {}
        for holder in holders:
            holder.lose(reason)

    def hurry(self) -> None:
        """Send the next keepalive early, after the WebSocket has broken.

        A node reports this session's lost locks only on a connection that has carried a keepalive.
        """
        self._keepalive_due.set()

    @scrubbed
    async def end(self) -> None:
        """End the session, which releases its locks. If no node responds, it expires by its TTL."""
        if self.lost:
            return
        # Only a session that blocks others is worth delaying a shutdown for a failover.
        retry_until_s = clock_s() + END_S if self.holders or self.uses else 0.0
        self.lose("its session was ended")
        with contextlib.suppress(asyncio.CancelledError):
            await self._task
        with contextlib.suppress(DssError, TimeoutError):
            async with asyncio.timeout(END_S):
                await self._channel.call_until("session.end", {"session": self.id}, retry_until_s)

    @supervised
    async def _keep_alive(self) -> None:
        interval_s = self.ttl_ms / 1_000 / KEEPALIVES_PER_TTL
        silent_s = max(SILENT_S_MIN, interval_s / 2)
        # After an error, part of the interval since the last renewal has already passed.
        renewed_s = self.safe_until_s - self.ttl_ms / 1_000 * (1 - DRIFT)
        wait_s = max(0.0, renewed_s + interval_s - clock_s())
        while True:
            await self._sleep(wait_s)
            sent_s = clock_s()
            wait_s = min(interval_s, BACKOFF.delay_s())
            # A slow keepalive is repeated but not abandoned, because its response still counts.
            renewal = self._renewals.spawn(self._renew(silent_s))
            await asyncio.wait([renewal], timeout=interval_s)
            if not renewal.done() or not renewal.result():
                continue
            with contextlib.suppress(DssError, TimeoutError):
                async with asyncio.timeout(interval_s):
                    await self._verify_holds()
            wait_s = max(0.0, sent_s + interval_s - clock_s())

    async def _renew(self, silent_s: float) -> bool:
        """Send one keepalive, and return True if it has extended the session."""
        sent_s, ttl_s = clock_s(), self.ttl_ms / 1_000
        try:
            async with asyncio.timeout(ttl_s):
                await self._channel.keep_alive(self.id, silent_s)
        except (*RETRYABLE, Indeterminate, TimeoutError):
            return False
        except DssError as error:
            self.lose(error.message)
            return False
        self.safe_until_s = max(self.safe_until_s, sent_s + ttl_s * (1 - DRIFT))
        return True

    async def _sleep(self, wait_s: float) -> None:
        """Sleep until the next keepalive is due, or until `hurry` requests an early one.

        An early keepalive gets a random delay, so that clients do not all reconnect at once.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._keepalive_due.wait()
                self._keepalive_due.clear()
                # jitter, not a secret
                await asyncio.sleep(RECONNECT_JITTER_S * random.random())  # noqa: S311

    async def _verify_holds(self) -> None:
        """Ask the nodes whether the session's locks are still held, and mark the others as lost.

        A node pushes lost-lock notifications only over the WebSocket, and only after the session's
        first keepalive on that connection. So the locks are checked after each reconnect, and
        continuously while the client uses HTTP.
        """
        before, self._connection = self._connection, self._channel.connection
        gets_pushes = self._connection is not None
        if self._connection is not before or (not gets_pushes and not self._unverified):
            self._unverified = list(self.holders)
        while (
            self._unverified
        ):  # a page that fails or times out is retried after the next keepalive
            keys = self._unverified[:VERIFY_BATCH_MAX]
            checks = [self._channel.call_once("verify", {"name": n, "token": t}) for n, t in keys]
            found = await asyncio.gather(*checks)
            del self._unverified[: len(keys)]
            for key, view in zip(keys, found, strict=True):
                holder = self.holders.get(key)
                if holder is not None and not view["valid"] and not holder.changing:
                    self.holders.pop(key, None)  # a calling thread may have just released it
                    holder.lose("it was revoked: see the lock's history")
            if not gets_pushes:
                return
