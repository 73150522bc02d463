"""Deadlock detection on the wait-for graph, which is derived from the lock state on demand.

A graph node is either a waiting request or an agent. A waiting request is identified by its ticket
(serial number). An agent is a lock owner, identified by (session, owner). An edge from A to B means
that A cannot proceed until B proceeds:

* An agent has an edge to each of its waiting requests.
* The request at the head of a wait queue has an edge to each agent that holds the lock, unless the
  request is compatible with the holders.
* Every other request has an edge to the request directly ahead of it. If the two cannot hold the
  lock together, it also has an edge to the agent that made the request ahead.

A deadlock is a cycle in this graph. Semaphores are an exception, because a semaphore request does
not need all holders to release. It is deadlocked only if the holders that can still proceed would
free too few permits.

Only the head of a wait queue has edges to the holders, so a request is checked again when it
becomes the head.

Source: Holt 1972 (general resource systems), Knapp 1987.
"""

from collections import deque
from collections.abc import Iterable
from typing import Final

from dss.base.limits import DEADLOCK_EDGES_MAX
from dss.server.core.locks.history import Hold
from dss.server.core.locks.state import Lock, LockState, Session, is_compatible
from dss.server.core.locks.waiters import Waiter, queue_index

HOLDS_PER_EDGE: Final = 8
"""For the deadlock search's work budget, scanning this many of a session's held locks counts as
visiting one edge of the wait-for graph.
"""

Agent = tuple[str, str]
Node = int | Agent
"""A node of the wait-for graph: either a waiting request, identified by its ticket (serial number),
or a lock owner, identified by (session id, owner).
"""


class Blockers:
    """The outgoing edges of one waiting request in the wait-for graph.

    Attributes:
        nodes: what blocks this request: other waiting requests, and (session, owner) pairs.
        holders: for a semaphore request, the current holders.
        missing: how many permits those holders must release before this request can be granted.
    """

    __slots__ = ("holders", "missing", "nodes")

    def __init__(self) -> None:
        self.nodes: list[Node] = []
        self.holders: list[Hold] = []
        self.missing = 0


def blockers(state: LockState, waiter: Waiter) -> Blockers:
    """Return the other waiting requests and the lock owners that block `waiter`."""
    found = Blockers()
    for name in waiter.names:
        lock = state.locks_by_name[name]
        queue = lock.waiters
        assert queue is not None
        if queue[0] is waiter:
            _add_holder_edges(lock, waiter, found)
            continue
        before = queue[queue_index(queue, waiter) - 1]
        found.nodes.append(before.ticket)
        if not _can_share(before, waiter):
            found.nodes.append((before.session, before.owner))
    return found


def _add_holder_edges(lock: Lock, waiter: Waiter, found: Blockers) -> None:
    if not lock.holders or is_compatible(lock, waiter.mode, waiter.permits, waiter.limit):
        return
    holder_id = (waiter.session, waiter.owner)
    if waiter.mode == lock.mode == "semaphore" and waiter.limit == lock.limit:
        found.holders = list(lock.holders.values())
        found.missing = lock.used + waiter.permits - lock.limit
    elif waiter.kind == "upgrade" or (waiter.kind == "many" and lock.mode == "exclusive"):
        found.nodes += [agent for agent in lock.holders if agent != holder_id]
    else:
        found.nodes += lock.holders


def _can_share(one: Waiter, other: Waiter) -> bool:
    """Return True if the two waiters could hold the lock at the same time, given enough permits."""
    return one.mode == other.mode and (
        one.mode == "shared" or (one.mode == "semaphore" and one.limit == other.limit)
    )


class Deadlock:
    """One deadlock: lock requests that wait for each other, and the owners that made them.

    It includes every cycle of the wait-for graph that passes through one given request.
    """

    def __init__(self, edges: dict[Node, list[Node]], members: dict[Node, None]) -> None:
        self._edges = edges
        self._members = members

    @property
    def tickets(self) -> Iterable[int]:
        """The tickets (serial numbers) of the waiting requests that are part of the deadlock."""
        return (node for node in self._members if isinstance(node, int))

    def cycle(self, ticket: int) -> list[int]:
        """Return a shortest cycle of waiting requests, starting with the request `ticket`.

        Each request is identified by its ticket (serial number).
        """
        came_from: dict[Node, Node] = {}
        queue: deque[Node] = deque([ticket])
        while queue:
            node = queue.popleft()
            for after in self._edges[node]:
                if after in self._members and after not in came_from:
                    came_from[after] = node
                    queue.append(after)
        path = [ticket]
        node = came_from[ticket]
        while node != ticket:
            if isinstance(node, int):
                path.append(node)
            node = came_from[node]
        return [path[0], *reversed(path[1:])]


def find_deadlock(state: LockState, waiter: Waiter, budget: int) -> tuple[Deadlock | None, int]:
    """Return the deadlock that `waiter` is part of (or None), and the number of edges visited.

    Args:
        budget: the maximum number of edges to visit, capped at DEADLOCK_EDGES_MAX. A search that
            exceeds it reports no deadlock.
    """
    visited = precheck_cost(state.sessions_by_id[waiter.session])
    if not is_waited_for(state, waiter):
        return None, visited
    start: Node = waiter.ticket
    edges: dict[Node, list[Node]] = {}
    semaphore_waits: dict[Node, Blockers] = {}
    queue = deque([start])
    max_edges = min(budget, DEADLOCK_EDGES_MAX)
    closed = False
    while queue:
        node = queue.popleft()
        if node in edges:
            continue
        if (
            isinstance(node, int)
            and count_holder_edges(state, state.waiters_by_ticket[node]) > max_edges - visited
        ):
            return None, visited
        after = edges[node] = _edges_of(state, node, semaphore_waits)
        visited += 1 + len(after)
        if visited > max_edges:
            return None, visited
        closed = closed or start in after
        queue.extend(after)
    if not closed:
        return None, visited
    stuck = _stuck_nodes(edges, semaphore_waits) if semaphore_waits else set(edges)
    if start not in stuck:
        return None, visited
    members = _cycle_members(start, edges, stuck)
    return (Deadlock(edges, members) if members else None), visited


def precheck_cost(session: Session) -> int:
    """Return the cost of one `is_waited_for` call, for the work limit of deadlock detection.

    That limit is a number of edges visited in the wait-for graph, so the result is in edges too.
    """
    return 1 + len(session.holds) // HOLDS_PER_EDGE


def count_holder_edges(state: LockState, waiter: Waiter) -> int:
    """Count the wait-for graph's edges from `waiter` to lock holders, without building them."""
    locks = [state.locks_by_name[name] for name in waiter.names]
    return sum(len(lock.holders) for lock in locks if lock.waiters and lock.waiters[0] is waiter)


def is_waited_for(state: LockState, waiter: Waiter) -> bool:
    """Return True if `waiter`, or a lock or request of the same owner, may block another request.

    If the result is False, `waiter` cannot be part of a deadlock, so the caller can skip the search
    of the wait-for graph.
    """
    session = state.sessions_by_id[waiter.session]
    for name, own_wait in session.waits[waiter.owner].items():
        queue = state.locks_by_name[name].waiters
        if queue is not None and queue[-1] is not own_wait:
            return True
    for hold in session.holds.values():
        if hold.owner == waiter.owner and state.locks_by_name[hold.name].waiters:
            return True
    return False


def _edges_of(state: LockState, node: Node, semaphore_waits: dict[Node, Blockers]) -> list[Node]:
    if isinstance(node, tuple):
        waits = state.sessions_by_id[node[0]].waits.get(node[1])
        return list({each.ticket: None for each in waits.values()}) if waits else []
    found = blockers(state, state.waiters_by_ticket[node])
    if found.missing:
        semaphore_waits[node] = found
        return found.nodes + [(hold.session, hold.owner) for hold in found.holders]
    return found.nodes


def _stuck_nodes(edges: dict[Node, list[Node]], semaphore_waits: dict[Node, Blockers]) -> set[Node]:
    """Return the nodes of the wait-for graph that can never proceed.

    Repeatedly remove the nodes that nothing blocks any longer, and return those that remain. Each
    edge is visited once.
    """
    predecessors: dict[Node, list[Node]] = {}
    for node, successors in edges.items():
        for after in successors:
            predecessors.setdefault(after, []).append(node)
    needs = {
        node: semaphore_waits[node].missing if node in semaphore_waits else len(edges[node])
        for node in edges
    }
    permits_by_holder: dict[Node, dict[Node, int]] = {
        node: {(hold.session, hold.owner): hold.permits for hold in semaphore_wait.holders}
        for node, semaphore_wait in semaphore_waits.items()
    }
    stuck = set(edges)
    unblocked = [node for node, need in needs.items() if need <= 0]
    while unblocked:
        node = unblocked.pop()
        if node not in stuck:
            continue
        stuck.discard(node)
        for before in predecessors.get(node, ()):
            needs[before] -= permits_by_holder[before][node] if before in permits_by_holder else 1
            if needs[before] <= 0:
                unblocked.append(before)
    return stuck


def _cycle_members(
    start: Node, edges: dict[Node, list[Node]], stuck: set[Node]
) -> dict[Node, None]:
    """Return the wait-for graph's nodes that lie on a cycle through `start`.

    Only the nodes in `stuck`, which can never proceed, are considered.
    """
    forward: set[Node] = set()
    predecessors: dict[Node, list[Node]] = {}
    todo = [start]
    while todo:
        node = todo.pop()
        for after in edges[node]:
            if after in stuck:
                predecessors.setdefault(after, []).append(node)
                if after not in forward:
                    forward.add(after)
                    todo.append(after)
    if start not in forward:
        return {}
    back: dict[Node, None] = {start: None}
    todo = [start]
    while todo:
        for before in predecessors.get(todo.pop(), ()):
            if before not in back:
                back[before] = None
                todo.append(before)
    return back
