"""`client.election(name)`: one leader among those that campaign; it is the holder of a lock."""

from __future__ import annotations

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any, Final

from dss.base.errors import Indeterminate
from dss.client.clock import clock_s
from dss.client.context_managers import AsyncOnly
from dss.client.errors import RETRYABLE
from dss.client.locks.events import GAP
from dss.client.locks.handles import LockHandle
from dss.client.locks.held import Held
from dss.client.locks.manager import Locks
from dss.client.locks.wait import LockRequest

LOOK_AGAIN_S: Final = 5.0
"""Between looks beside the events: their node may be cut off from the others."""
LOOK_S: Final = 5.0
"""How long a look at the leader is repeated while nobody can answer."""


@dataclass(frozen=True, slots=True)
class Leader:
    """Who leads.

    Example:
        leader = await client.election("scheduler").leader()
        print("nobody" if leader is None else (leader.name, leader.token))
    """

    name: str
    """What its client is called (`connect(name=…)`); without a name `session 0123abcd…`."""
    token: int
    """Grows with every election."""


class Election(AsyncOnly):
    """Get one from `client.election(name)`.

    Example:
        election = client.election("scheduler", ttl=5)
        async with election as leading, leading.guard():
            leader = await election.leader()
            assert leader is not None and leader.token == leading.token
    """

    def __init__(self, locks: Locks, request: LockRequest) -> None:
        self._locks = locks
        self._request = request
        self._handle = LockHandle(locks, request)

    async def campaign(self) -> Held:
        """Wait until elected; give it up with `resign`. Lost with the lease: use `guard()`."""
        return await self._handle.acquire()

    async def resign(self) -> None:
        """Let the next one lead."""
        await self._handle.release()

    async def __aenter__(self) -> Held:
        return await self._handle.__aenter__()

    async def __aexit__(self, *error: object) -> None:
        await self._handle.__aexit__(*error)  # type: ignore[arg-type]

    async def leader(self) -> Leader | None:
        """Who leads now, or None."""
        args = {"name": self._request.names[0]}
        until_s = clock_s() + LOOK_S
        found = await self._locks.channel.call_until("get", args, until_s)
        holders = found["holders"]
        return _leader(holders[0], holders[0]["label"]) if holders else None

    async def observe(self, *, every: float = 0.5) -> AsyncGenerator[Leader | None, None]:
        """The leader now, and each change, for ever; None: nobody leads.

        The nodes tell of changes at once, and of each one.

        Args:
            every: seconds between looks where no event stream gets through (some proxies); a leader
                shorter than that may be missed there.
        """
        seen = _Seen()
        async with self._locks.events(self._request.names[0]).follow() as events:
            event: dict[str, Any] | None = GAP
            while True:
                if event is None or event is GAP:
                    try:
                        now = await self.leader()
                    except (*RETRYABLE, Indeterminate):
                        pass  # nobody can say: what was seen last still stands
                    else:
                        if seen.look(now):
                            yield now
                elif seen.change(event):
                    yield seen.leader
                event = await events.next(LOOK_AGAIN_S if events.connected else every)


class _Seen:
    """The leader seen last. Tokens grow, so what is older is known from what is newer."""

    def __init__(self) -> None:
        self.leader: Leader | None = None
        self._answered = False
        self._newest = 0

    def look(self, now: Leader | None) -> bool:
        """Whether a look at the lock is news."""
        if self._answered and (now == self.leader or (now and now.token < self._newest)):
            return False
        self._answered = True
        self.leader = now
        if now:
            self._newest = now.token
        return True

    def change(self, event: dict[str, Any]) -> bool:
        """Whether an event is news."""
        kind = event["event"]
        if kind == "granted" and event["token"] > self._newest:
            self._answered = True
            self._newest = event["token"]
            self.leader = _leader(event, event["holder"])
            return True
        if kind == "released" and self.leader and event["token"] == self.leader.token:
            self.leader = None
            return True
        return False


def _leader(holder: dict[str, Any], label: str) -> Leader:
    return Leader(label.removesuffix(f"/{holder.get('owner', '')}"), int(holder["token"]))
