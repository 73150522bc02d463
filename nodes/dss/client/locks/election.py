"""`client.election(name)`: leader election. The leader is the holder of a lock."""

from collections.abc import AsyncGenerator
from dataclasses import dataclass
from typing import Any, Final

from dss.base.errors import Indeterminate
from dss.client.checks import Duration, seconds_of
from dss.client.clock import clock_s
from dss.client.context_managers import AsyncOnly
from dss.client.errors import RETRYABLE
from dss.client.locks.events import GAP
from dss.client.locks.handles import LockHandle
from dss.client.locks.held import Held
from dss.client.locks.manager import Locks
from dss.client.locks.wait import LockRequest

POLL_INTERVAL_S: Final = 5.0
"""How often `observe` polls for the leader even while it receives lock events, because the node
that sends the events may be cut off by a network partition.
"""
READ_RETRY_S: Final = 5.0
"""How long `Election.leader` retries its request while no lock node can respond."""


@dataclass(frozen=True, slots=True)
class Leader:
    """The current leader of an election.

    Example:
        leader = await client.election("scheduler").leader()
        print("no leader" if leader is None else (leader.name, leader.token))
    """

    name: str
    """The leader's client name from `connect(name=…)`, or else `session 0123abcd…`."""
    token: int
    """The leader's fencing token, which increases with each election."""


class Election(AsyncOnly):
    """A leader election, returned by `client.election(name)`. `async with` campaigns and resigns.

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
        """Wait until this client is elected. The result's `guard()` detects lost leadership."""
        return await self._handle.acquire()

    async def resign(self) -> None:
        """Give up the leadership, so that the next candidate is elected."""
        await self._handle.release()

    async def __aenter__(self) -> Held:
        return await self._handle.__aenter__()

    async def __aexit__(self, *error: object) -> None:
        await self._handle.__aexit__(*error)  # type: ignore[arg-type]

    async def leader(self) -> Leader | None:
        """Return the current leader, or None if there is none."""
        args = {"name": self._request.names[0]}
        until_s = clock_s() + READ_RETRY_S
        found = await self._locks.channel.call_until("get", args, until_s)
        holders = found["holders"]
        return _leader(holders[0], holders[0]["label"]) if holders else None

    async def observe(self, *, every: Duration = 0.5) -> AsyncGenerator[Leader | None]:
        """Yield the current leader and then every change, without end. None means no leader.

        Args:
            every: the polling interval in seconds, used if a proxy blocks the event stream. Polling
                can miss a leader whose term is shorter than this.
        """
        every = seconds_of("every", every)
        seen = _LastSeen()
        while True:
            async with self._locks.events(self._request.names[0]).follow() as events:
                event: dict[str, Any] | None = GAP
                while not events.is_obsolete:
                    if event is None or event is GAP:
                        try:
                            now = await self.leader()
                        except (*RETRYABLE, Indeterminate):
                            pass  # no node responds, so keep the last known leader
                        else:
                            if seen.update(now):
                                yield now
                    elif seen.change(event):
                        yield seen.leader
                    event = await events.next(POLL_INTERVAL_S if events.connected else every)
            seen.forget_tokens()


class _LastSeen:
    """The last known leader of an election.

    Each new leader has a larger fencing token, so outdated polls and events can be ignored.
    """

    def __init__(self) -> None:
        self.leader: Leader | None = None
        self._is_known = False
        self._newest = 0

    def forget_tokens(self) -> None:
        """Accept any token, because those of a new installation may be smaller."""
        self._newest = 0

    def update(self, now: Leader | None) -> bool:
        """Record the leader that a poll found. Return True on the first poll or a leader change."""
        if now:
            if now.token < self._newest:
                return False
            self._newest = now.token
        is_change = not self._is_known or now != self.leader
        self._is_known, self.leader = True, now
        return is_change

    def change(self, event: dict[str, Any]) -> bool:
        """Record a lock event, and return True if it changed the leader."""
        kind = event["event"]
        if kind == "granted" and event["token"] > self._newest:
            self._is_known = True
            self._newest = event["token"]
            self.leader = _leader(event, event["holder"])
            return True
        if kind == "released" and self.leader and event["token"] == self.leader.token:
            self.leader = None
            return True
        return False


def _leader(holder: dict[str, Any], label: str) -> Leader:
    return Leader(label.removesuffix(f"/{holder.get('owner', '')}"), int(holder["token"]))
