"""A deliberately naive reference model of lock holders and waiters, used by rules.py.

It reimplements the rules of docs/guides/locks.md (mode compatibility, queue order and deadlocks)
with plain lists and full scans. It shares no code with the real state machine.
"""

from collections.abc import Iterable
from typing import Final

import msgspec

HolderId = tuple[str, str]
"""Identifies a holder or waiter: (session id, owner)."""

PRIORITY_LEVEL_MS: Final = 1_000
"""A waiter is queued as if it had arrived this much earlier for each level of its priority.

See docs/guides/locks.md § Waiting.
"""

Node = int | HolderId
"""A vertex of the wait-for graph: a wait's arrival number, or a (session, owner) pair."""


class Hold(msgspec.Struct, eq=False):
    """A granted lock.

    If `confirm_by_ms` is nonzero, the lock is revoked at that time unless the client has confirmed
    that it received the grant.
    """

    token: int
    mode: str
    permits: int = 1
    limit: int = 0
    confirm_by_ms: int = 0
    count: int = 1


class Wait(msgspec.Struct, eq=False):
    """An acquire or upgrade request in a lock's wait queue.

    `number` increases in order of arrival. `at` locates the request's latest attempt in the Raft
    log, as (log index, position within the log entry).
    """

    number: int
    names: tuple[str, ...]
    holder: HolderId
    kind: str
    mode: str
    permits: int
    limit: int
    priority: int
    since_ms: int
    deadline_ms: int
    joined_ms: int
    confirm_ms: int
    at: tuple[int, int]
    seq: int = 0
    key: str = ""
    duplicates: list[tuple[int, int]] = []
    """The (log index, position in the entry) of earlier attempts that still share this wait.

    They have the same sequence number or idempotency key as the latest attempt.
    """

    @property
    def sort_key(self) -> tuple[int, int, int]:
        """The key that orders this request in a lock's wait queue.

        Upgrades from shared to exclusive mode come first. Other requests are ordered by arrival
        time, and a higher priority counts as an earlier arrival. Ties go to the request that
        arrived first.
        """
        upgrade = self.kind == "upgrade"
        early_ms = 0 if upgrade else self.since_ms - PRIORITY_LEVEL_MS * self.priority
        return (not upgrade, early_ms, self.number)


class Lock(msgspec.Struct, eq=False):
    """One lock's holders and waiting requests. `queue` is `waits` sorted into grant order."""

    holders: dict[HolderId, Hold] = {}
    waits: list[Wait] = []

    @property
    def queue(self) -> list[Wait]:
        return sorted(self.waits, key=_sort_key)

    @property
    def first(self) -> Wait:
        return min(self.waits, key=_sort_key)


def _sort_key(wait: Wait) -> tuple[int, int, int]:
    return wait.sort_key


def conflicts(holders: dict[HolderId, Hold], holder: HolderId, hold: Hold) -> list[HolderId]:
    """Return the other holders of a lock that conflict with granting `hold` to `holder`.

    If the grant would exceed a semaphore's limit, return all the other holders.
    """
    others = {each: held for each, held in holders.items() if each != holder}
    if hold.mode == "exclusive":
        return list(others)
    if hold.mode == "shared":
        return [each for each, held in others.items() if held.mode != "shared"]
    incompatible = [
        each
        for each, held in others.items()
        if (held.mode, held.limit) != ("semaphore", hold.limit)
    ]
    used = sum(held.permits for held in others.values())
    return list(others) if used + hold.permits > hold.limit else incompatible


def additional_holder(session: str, token: int) -> HolderId:
    """Return the holder of a grant without an owner, if its session already had such a grant."""
    return session, f"(unnamed {token})"


def requester(holder: HolderId, token: int) -> HolderId:
    """Return a holder as its client knows it: the session's id stands for a missing owner."""
    session = holder[0]
    return (session, session) if holder == additional_holder(session, token) else holder


def requested_hold(wait: Wait, token: int = 0, confirm_by_ms: int = 0) -> Hold:
    """Return the `Hold` (granted lock) that `wait` would become if it were granted."""
    return Hold(token, wait.mode, wait.permits, wait.limit, confirm_by_ms)


class LockModel:
    """The holders and waiters of all locks."""

    def __init__(self) -> None:
        self.locks: dict[str, Lock] = {}
        self.waits: dict[tuple[int, int], Wait] = {}

    def lock(self, name: str) -> Lock:
        lock = self.locks.get(name)
        if lock is None:
            lock = self.locks[name] = Lock({}, [])
        return lock

    def hold(self, name: str, holder: HolderId) -> Hold | None:
        lock = self.locks.get(name)
        return lock.holders.get(holder) if lock is not None else None

    def enter(self, wait: Wait) -> None:
        self.waits[wait.at] = wait
        for name in wait.names:
            self.lock(name).waits.append(wait)

    def leave(self, wait: Wait) -> None:
        del self.waits[wait.at]
        for name in wait.names:
            self.locks[name].waits.remove(wait)

    def move(self, wait: Wait, at: tuple[int, int]) -> None:
        """Record that a waiting request was retried, so that its result goes to the new attempt.

        `at` identifies the new attempt by (Raft log index, position within the log entry).
        """
        del self.waits[wait.at]
        wait.at = at
        self.waits[at] = wait

    def joined_at(self, at: tuple[int, int]) -> Wait | None:
        """Return the wait queue entry that a request created or joined, or None.

        `at` identifies the request by (Raft log index, position within the log entry).
        """
        found = self.waits.get(at)
        if found is not None:
            return found
        return next((wait for wait in self.waits.values() if at in wait.duplicates), None)

    def waits_of(self, holder: HolderId, names: Iterable[str]) -> list[Wait]:
        """Return the requests of `holder` that wait for any of the locks in `names`.

        The requests follow the order of `names`. A multi-lock request is listed only once.
        """
        found = {
            id(wait): wait
            for name in names
            if name in self.locks
            for wait in self.locks[name].waits
            if wait.holder == holder
        }
        return list(found.values())

    def ahead(self, wait: Wait) -> list[Wait]:
        """Return the requests that are queued ahead of `wait` for any lock that it needs."""
        return [
            each
            for name in wait.names
            if name in self.locks
            for each in self.locks[name].waits
            if each is not wait and each.sort_key < wait.sort_key
        ]

    def ready(self, wait: Wait) -> bool:
        """Return True if `wait` could be granted now."""
        for name in wait.names:
            lock = self.locks[name]
            own = lock.holders.get(wait.holder)
            if lock.first is not wait or conflicts(lock.holders, wait.holder, requested_hold(wait)):
                return False
            if wait.kind == "many" and own is not None and own.mode != "exclusive":
                return False
        return True

    # --- deadlocks ---

    def blockers(self, wait: Wait) -> tuple[list[Node], list[Hold], int]:
        """Return what blocks `wait`, as its outgoing edges in the wait-for graph.

        Returns:
            A tuple (vertices, grants, missing). `vertices` lists the waiting requests and the lock
            holders that block `wait`. If `wait` needs semaphore permits, `grants` lists the
            semaphore's current grants, and `missing` is how many permits must be released first.
            The holders of `grants` are the last items of `vertices`, in the same order.
        """
        nodes: list[Node] = []
        shares: dict[HolderId, Hold] = {}
        missing = 0
        for name in wait.names:
            lock = self.locks[name]
            queue = lock.queue
            at = next(i for i, each in enumerate(queue) if each is wait)
            if at:
                before = queue[at - 1]
                together = before.mode == wait.mode and (
                    wait.mode == "shared"
                    or (wait.mode == "semaphore" and before.limit == wait.limit)
                )
                nodes.append(before.number)
                if not together:
                    nodes.append(before.holder)
                continue
            for holder in conflicts(lock.holders, wait.holder, requested_hold(wait)):
                held = lock.holders[holder]
                if wait.mode == held.mode == "semaphore" and held.limit == wait.limit:
                    shares[holder] = held
                else:
                    nodes.append(holder)
            own = lock.holders.get(wait.holder)
            if own is not None and (
                wait.kind == "one" or (wait.kind == "many" and own.mode != "exclusive")
            ):
                nodes.append(wait.holder)
            if shares:
                used = sum(held.permits for held in shares.values())
                missing = used + wait.permits - wait.limit
        return [*nodes, *shares], list(shares.values()), missing

    def stuck(self) -> list[Wait]:
        """Return the waiting requests that are deadlocked.

        This repeatedly removes every unblocked request and lock holder from the wait-for graph. A
        request is deadlocked if it is on a cycle in the remaining graph.
        """
        edges: dict[Node, list[Node]] = {}
        shares: dict[Node, tuple[list[Hold], int]] = {}
        for wait in self.waits.values():
            nodes, holds, missing = self.blockers(wait)
            edges[wait.number] = nodes
            edges.setdefault(wait.holder, []).append(wait.number)
            if holds:
                shares[wait.number] = (holds, missing)
        remaining = dict.fromkeys(edges)
        while unblocked := [
            node for node in remaining if _can_proceed(edges[node], shares.get(node), remaining)
        ]:
            for node in unblocked:
                del remaining[node]
        return [
            wait
            for wait in self.waits.values()
            if wait.number in remaining and _reaches(wait.number, edges, remaining)
        ]


def _can_proceed(
    after: list[Node], shares: tuple[list[Hold], int] | None, remaining: dict[Node, None]
) -> bool:
    if shares is None:
        return not any(node in remaining for node in after)
    holds, missing = shares
    required, holders = after[: -len(holds)], after[-len(holds) :]
    if any(node in remaining for node in required):
        return False
    releasable = [held for node, held in zip(holders, holds, strict=True) if node not in remaining]
    return sum(held.permits for held in releasable) >= missing


def _reaches(start: Node, edges: dict[Node, list[Node]], remaining: dict[Node, None]) -> bool:
    """Return True if `start` is on a cycle among the nodes in `remaining`."""
    seen: dict[Node, None] = {}
    todo = [start]
    while todo:
        for node in edges[todo.pop()]:
            if node == start:
                return True
            if node in remaining and node not in seen:
                seen[node] = None
                todo.append(node)
    return False
