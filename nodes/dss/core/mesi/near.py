"""Near caches: clients of this node that have copies of its copies.

A home knows this node alone as the one that has a copy. So what ends or replaces that copy (an
`Invalidate`, a write of this node's own clients, a home that restarts or leaves) waits here until
each client that has the key has said that it dropped it, or until that client's lease has ended.
Then it goes on to the agent as if it had come then. Until then the copies are right, because the
write that ends them has not happened.

A client has one lease for all that it keeps. It counts from when it sent its renewal, less the
bound for clocks that run apart; this node counts from the arrival, plus that bound. The lease is
never longer than those under which the node has the copies itself (leases.py), and it is not
renewed while the client owes a word.

A home is told when a copy goes for want of room, and asks for its end no more. So copies that
clients have stay, up to half of the node's room. To know who has them may take a third as much as
that room, besides.

With no such clients this costs one comparison for each step and each event. What must not live
here: copies (agent.py), how clients are told (services/cache/near.py).
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from dss.base import limits
from dss.core.mesi.agent import Agent
from dss.core.mesi.effects import (
    FOREVER_MS,
    AskBack,
    Event,
    Leave,
    LinkDown,
    LinkUp,
    Receive,
    Write,
)
from dss.core.mesi.leases import there_ms
from dss.core.mesi.lines import Lease, Line
from dss.core.mesi.messages import Gone, Invalidate, Leaving

Scope = tuple[str, str]
"""What has to be dropped by all: ("key", a key), ("home", all keys of a home) or ALL."""
ALL: Final[Scope] = ("all", "")
LINE_BYTES: Final = 350
COPY_BYTES: Final = 100
"""What it takes to know that clients have a copy, and that one more has it (measured)."""
SWEPT: Final = 1_000
"""Copies that are forgotten in one step, of clients whose lease has ended."""


class NearClient:
    """One client, from the beginning of its lease to the end."""

    __slots__ = ("counts", "end_ms", "homes", "keys", "owes", "ref", "until_ms")

    def __init__(self, ref: int) -> None:
        self.ref = ref
        self.until_ms = 0
        """It reads no copy after this."""
        self.end_ms = 0
        """The same, as far as this node can be sure of it."""
        self.keys: dict[str, None] = {}
        self.homes: dict[str, Lease] = {}
        """Of these keys; the leases under which this node has the copies."""
        self.counts: dict[str, int] = {}
        """Of these keys, by home."""
        self.owes: dict[int, str | None] = {}
        """What it was asked to drop, by number. None: everything."""


class NearLine:
    """A copy of this node that clients have, too."""

    __slots__ = ("clients", "size")

    def __init__(self, size: int) -> None:
        self.size = size
        self.clients: dict[NearClient, None] = {}


class Wait:
    """Events that go on when no client has a copy any more that they end."""

    __slots__ = ("asked", "events", "until_ms")

    def __init__(self, asked: list[tuple[NearClient, int]]) -> None:
        self.events: list[Event] = []
        self.asked = asked
        self.until_ms = max(client.end_ms for client, _ in asked)
        """No lease of theirs is renewed before they have said their word."""

    def is_over(self, now_ms: int) -> bool:
        return now_ms >= self.until_ms or not any(n in client.owes for client, n in self.asked)


class Near:
    """The near clients of one node.

    Args:
        agent: whose copies they have.
        home_of: key -> node id of its home.
        capacity_bytes: of the agent's copies.
    """

    def __init__(self, agent: Agent, home_of: Callable[[str], str], capacity_bytes: int) -> None:
        self.busy = False
        """There are such clients, or something is left of them."""
        self.clients: dict[int, NearClient] = {}
        """Those whose lease may not have ended, the next one to end first."""
        self.lines: dict[str, NearLine] = {}
        self.held_bytes = 0
        """Of those copies."""
        self.kept = 0
        """Copies that clients have, all together."""
        self.quiet_ms = limits.CACHE_NEAR_COOLDOWN_MS
        self._agent = agent
        self._home_of = home_of
        self._lease_ms = min(limits.CACHE_NEAR_MS, agent.lease_ms // 3)
        self._bytes_max = capacity_bytes // 2
        self._tracking_bytes_max = capacity_bytes // 3
        self._ended: list[NearClient] = []
        """Their copies are still to be forgotten."""
        self._waits: dict[Scope, Wait] = {}
        self._quiet: dict[str, int] = {}
        """Keys that were written while clients had them -> until when no client gets them."""
        self._next_number = 1
        self._out: list[AskBack] = []

    # --- what clients say -------------------------------------------------------------------

    def renew(self, ref: int, now_ms: int, *, fresh: bool, gone: Iterable[str] = ()) -> int:
        """How long the client's lease is from now on, in ms; 0: it is not renewed now.

        Args:
            fresh: the client has no copy at all.
            gone: keys that it has no copy of any more.
        """
        client = self.clients.get(ref)
        if client is not None and (fresh or client.end_ms <= now_ms):
            self._end(client)
            client = None
        if client is None:
            client = NearClient(ref)
        for key in gone:
            self._drop(client, key)
        if client.owes:
            return 0
        ends = (lease.end_ms for lease in client.homes.values())
        until_ms = min((now_ms + self._lease_ms, *ends))
        if until_ms < now_ms + self._lease_ms // 2:
            self._ask_back(client, None)
            return 0
        length_ms = until_ms - now_ms
        client.until_ms = until_ms
        client.end_ms = now_ms + there_ms(length_ms)
        self.clients.pop(ref, None)
        self.clients[ref] = client
        self.busy = True
        return length_ms

    def grant(self, ref: int, line: Line, now_ms: int) -> bool:
        """Whether the client may keep a copy of `line`, which may be read now."""
        client = self.clients.get(ref)
        if client is None or client.owes or now_ms >= client.until_ms:
            return False
        key = line.key
        if line.lease.end_ms < client.until_ms or now_ms < self._quiet.get(key, 0):
            return False
        home = self._home_of(key)
        if any(scope in self._waits for scope in (("key", key), ("home", home), ALL)):
            return False
        if key not in client.keys:
            if not self._add(client, line):
                return False
            client.counts[home] = client.counts.get(home, 0) + 1
        client.homes[home] = line.lease
        return True

    def dropped(self, ref: int, number: int) -> None:
        """The client has done what it was asked with that number."""
        client = self.clients.get(ref)
        if client is None or number not in client.owes:
            return
        key = client.owes.pop(number)
        if key is None:
            self._end(client)
        else:
            self._drop(client, key)

    # --- for the node's steps ---------------------------------------------------------------

    def before(self, events: Sequence[Event], now_ms: int) -> Sequence[Event]:
        """What is to be done now: `events`, and before them what has waited long enough."""
        while self.clients:
            client = next(iter(self.clients.values()))
            if client.end_ms > now_ms:
                break
            self._end(client)
        self._sweep()
        released: list[Event] = []
        for scope, wait in list(self._waits.items()):
            if wait.is_over(now_ms):
                self._agent.counters.near_silent += now_ms >= wait.until_ms
                del self._waits[scope]
                released += wait.events
        self.busy = bool(self.clients or self._ended or self._waits)
        return [*released, *events] if released else events

    def keeps_back(self, event: Any, now_ms: int) -> bool:
        """Whether `event` has to wait; `before` gives it back."""
        kind = type(event)
        if kind is Write:
            return self._waits_for(("key", event.key), event, now_ms)
        if kind is Leave:
            return self._waits_for(ALL, event, now_ms)
        if kind not in (Receive, LinkUp, LinkDown):
            return False
        home = ("home", event.peer)
        if home in self._waits:  # all that comes from a node keeps its order
            self._waits[home].events.append(event)
            return True
        if kind is LinkUp:
            boot = self._agent.routes.boots.get(event.peer)
            return boot != event.boot and self._waits_for(home, event, now_ms)
        if kind is Receive:
            message = event.message
            if type(message) is Invalidate:
                return self._waits_for(("key", message.key), event, now_ms)
            if type(message) is Leaving:
                return self._waits_for(home, event, now_ms)
            if type(message) is Gone:
                return self._waits_for(("home", message.home), event, now_ms)
        return False

    def next_deadline_ms(self) -> int:
        """When `before` has something to do."""
        if self._ended:
            return 0
        due = FOREVER_MS
        for client in self.clients.values():
            due = client.end_ms
            break
        for wait in self._waits.values():
            due = min(due, wait.until_ms)
        return due

    def take_effects(self) -> list[AskBack]:
        effects, self._out = self._out, []
        return effects

    @property
    def has_news(self) -> bool:
        """A step is due: clients are to be told, or something may go on."""
        return bool(self._out or self._waits)

    # --- asking copies back -------------------------------------------------------------------

    def _waits_for(self, scope: Scope, event: Event, now_ms: int) -> bool:
        """Whether `event` waits until no client has a copy of `scope`."""
        wait = self._waits.get(scope)
        if wait is None:
            kind, name = scope
            key = name if kind == "key" else None
            holders = [client for client in self._holders(kind, name) if client.end_ms > now_ms]
            if not holders:
                return False
            if key is not None:
                self._keep_quiet(key, now_ms)
            asked = [(client, self._ask_back(client, key)) for client in holders]
            wait = self._waits[scope] = Wait(asked)
        wait.events.append(event)
        return True

    def _holders(self, kind: str, name: str) -> Iterable[NearClient]:
        if kind == "key":
            line = self.lines.get(name)
            return () if line is None else line.clients
        return [client for client in self.clients.values() if kind == "all" or name in client.homes]

    def _ask_back(self, client: NearClient, key: str | None) -> int:
        """One key, or everything: what seldom happens is not worth a list of its keys."""
        number = self._next_number
        self._next_number += 1
        client.owes[number] = key
        self._out.append(AskBack(client.ref, number, key))
        return number

    def _keep_quiet(self, key: str, now_ms: int) -> None:
        """Who writes it will write it again: no client gets it for a while."""
        quiet = self._quiet
        quiet.pop(key, None)
        while quiet:
            first = next(iter(quiet))
            if quiet[first] > now_ms and len(quiet) < limits.CACHE_NEAR_COOLDOWN_KEYS_MAX:
                break
            del quiet[first]
        quiet[key] = now_ms + self.quiet_ms

    # --- who has what -------------------------------------------------------------------------

    def _add(self, client: NearClient, line: Line) -> bool:
        """Whether there is room to know of one more copy."""
        key = line.key
        known = self.lines.get(key)
        lines = len(self.lines) + (known is None)
        if lines * LINE_BYTES + (self.kept + 1) * COPY_BYTES > self._tracking_bytes_max:
            return False
        if known is None:
            if self.held_bytes + line.size > self._bytes_max:
                return False
            known = self.lines[key] = NearLine(line.size)
            self.held_bytes += line.size
        known.clients[client] = None
        client.keys[key] = None
        self.kept += 1
        return True

    def _end(self, client: NearClient) -> None:
        """The client has no copy any more."""
        del self.clients[client.ref]
        client.until_ms = client.end_ms = 0
        client.owes.clear()
        self._ended.append(client)

    def _sweep(self) -> None:
        """Forget copies of clients that have ended, some at a time."""
        left = SWEPT
        while self._ended and left > 0:
            client = self._ended[-1]
            while client.keys and left > 0:
                self._drop(client, next(reversed(client.keys)))
                left -= 1
            if not client.keys:
                self._ended.pop()

    def _drop(self, client: NearClient, key: str) -> None:
        """The client does not have this one any more."""
        if key not in client.keys:
            return
        del client.keys[key]
        self.kept -= 1
        if client.end_ms:
            home = self._home_of(key)
            client.counts[home] -= 1
            if not client.counts[home]:  # a lease that nothing here needs may end
                del client.counts[home], client.homes[home]
        line = self.lines[key]
        del line.clients[client]
        if not line.clients:
            del self.lines[key]
            self.held_bytes -= line.size

    def check_invariants(self) -> None:
        """Raise AssertionError when clients and lines disagree."""
        clients = [*self.clients.values(), *self._ended]
        held = sum(len(client.keys) for client in clients)
        assert held == self.kept == sum(len(line.clients) for line in self.lines.values())
        assert self.held_bytes == sum(line.size for line in self.lines.values())
        assert self.busy or not (clients or self._waits)
