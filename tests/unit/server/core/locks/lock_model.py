"""A deliberately naive reference model of the lock rules, using flat lists and full scans.

`test_lock_random.py` compares the real lock state machine with this model. The two share only the
command structs.
"""

from dataclasses import dataclass, field
from typing import Any

from dss.server.core.locks.commands import (
    KEYED_CODEC,
    Acquire,
    AcquireMany,
    Break,
    Cancel,
    Confirm,
    Downgrade,
    Keyed,
    Release,
    SessionCreate,
    SessionEnd,
    SessionKeepalive,
    Upgrade,
)

Result = tuple[int, Any]
"""A simplified result: the status, and an error code, a token, a list of tokens or None."""
HolderId = tuple[str, str]
Request = tuple[int, int]

KEY_MS = 3_000
WINDOW = 6
RESERVATION_MS = 700
DUPLICATES_MAX = 3


@dataclass
class Grant:
    name: str
    holder: HolderId
    mode: str
    token: int
    permits: int = 1
    limit: int = 0
    confirm_by_ms: int = 0
    count: int = 1


@dataclass
class Wait:
    ticket: int
    names: tuple[str, ...]
    holder: HolderId
    kind: str
    mode: str
    permits: int
    limit: int
    priority: int
    since_ms: int
    joined_ms: int
    deadline_ms: int
    confirm_ms: int
    request: Request
    seq: int = 0
    key: str = ""
    duplicates: list[Request] = field(default_factory=list)

    def sort_key(self) -> tuple[int, int]:
        early = -(10**12) if self.kind == "upgrade" else self.since_ms - 1_000 * self.priority
        return early, self.ticket


@dataclass
class Client:
    ttl_ms: int
    deadline_ms: int
    acked_seq: int = 0
    results: dict[int, Result | None] = field(default_factory=dict)
    reservations: dict[Any, tuple[int, int, float]] = field(
        default_factory=dict
    )  # ticket, since, until


@dataclass
class Model:
    sessions: dict[str, Client] = field(default_factory=dict)
    grants: list[Grant] = field(default_factory=list)
    waits: list[Wait] = field(default_factory=list)
    late: dict[Request, Result] = field(default_factory=dict)
    cycles: dict[Request, set[Any]] = field(default_factory=dict)
    keys: dict[str, list[Any]] = field(default_factory=dict)  # [digest, until, result or None]
    token: int = 0
    ticket: int = 0
    key: str = ""
    now_ms: int = 0

    # --- commands -----------------------------------------------------------------------

    def apply(self, request: Request, now_ms: int, command: Any) -> Result | None:
        """Apply one command and return its result, or None if it is waiting."""
        self.now_ms = now_ms
        result = self.execute(request, command)
        self.break_deadlocks()
        return result

    def execute(self, request: Request, command: Any) -> Result | None:
        if isinstance(command, Keyed):
            return self.keyed(request, command)
        if isinstance(command, Break):
            return self.break_lock(command)
        if isinstance(command, SessionCreate):
            if command.session in self.sessions:
                return 409, "session_exists"
            ttl = command.ttl_ms
            self.sessions[command.session] = Client(ttl, self.now_ms + ttl)
            return 201, None
        if command.session not in self.sessions:
            return 409, "session_expired"
        if isinstance(command, SessionKeepalive):
            session = self.sessions[command.session]
            session.deadline_ms = self.now_ms + session.ttl_ms
            return 200, None
        if isinstance(command, SessionEnd):
            self.end(command.session)
            return 200, None
        holder = (command.session, command.owner or command.session)
        if isinstance(command, Cancel):
            for wait in self.waits:
                if wait.holder == holder and command.name in wait.names:
                    node = command.before_ms
                    if command.before_ms and wait.joined_ms > command.before_ms:
                        break
                    if node and wait.duplicates:
                        break
                    if node and (wait.seq or wait.key):
                        self.abort_wait(wait, (503, "client_gone"))
                    else:
                        self.abort_wait(wait, (409, "cancelled"))
                    return 200, True
            else:
                self.sessions[holder[0]].reservations.pop((holder[1], (command.name,)), None)
            return 200, False
        if isinstance(command, Confirm):
            grant = self.grant_of(command, holder)
            if grant is None:
                return 409, "not_holder"
            grant.confirm_by_ms = 0
            return 200, grant.token
        if command.seq:
            return self.sequenced(request, command, holder)
        return self.execute_on_lock(request, command, holder)

    def execute_on_lock(self, request: Request, command: Any, holder: HolderId) -> Result | None:
        if isinstance(command, Acquire):
            return self.acquire(request, command, holder)
        if isinstance(command, AcquireMany):
            return self.acquire_many(request, command, holder)
        if isinstance(command, Release):
            return self.release(command, holder)
        if isinstance(command, Upgrade):
            return self.upgrade(request, command, holder)
        assert isinstance(command, Downgrade)
        grant = self.grant_of(command, holder)
        if grant is None:
            return 409, "not_holder"
        if grant.mode == "semaphore":
            return 409, "wrong_mode"
        grant.mode = "shared"
        self.serve_queues([grant.name])
        return 200, grant.token

    def sequenced(self, request: Request, command: Any, holder: HolderId) -> Result | None:
        session = self.sessions[command.session]
        if command.ack > session.acked_seq:
            session.acked_seq = command.ack
            session.results = {s: a for s, a in session.results.items() if s > command.ack}
        if command.seq in session.results:
            result = session.results[command.seq]
            if result is not None:
                return result
            name = command.locks[0] if isinstance(command, AcquireMany) else command.name
            for wait in self.waits:
                if wait.seq == command.seq and wait.holder == holder and name in wait.names:
                    return self.join(wait, request)
            return 409, "sequence_reused"
        if command.seq <= session.acked_seq:
            return 409, "sequence_too_old"
        if command.seq > session.acked_seq + WINDOW:
            return 429, "overloaded"
        result = self.execute_on_lock(request, command, holder)
        session.results[command.seq] = result
        return result

    def keyed(self, request: Request, command: Keyed) -> Result | None:
        self.keys = {k: row for k, row in self.keys.items() if row[1] > self.now_ms}
        row = self.keys.get(command.key)
        if row is not None:
            if row[0] != command.digest:
                return 422, "idempotency_key_reused"
            if row[2] is not None:
                return row[2]
            [wait] = [wait for wait in self.waits if wait.key == command.key]
            return self.join(wait, request)
        row = self.keys[command.key] = [command.digest, self.now_ms + KEY_MS, None]
        self.key = command.key
        row[2] = self.execute(request, KEYED_CODEC.decode_args(command.op, command.args))
        self.key = ""
        if row[2] is not None and row[2][0] == 429:
            del self.keys[command.key]
        return row[2]

    def join(self, wait: Wait, request: Request) -> None:
        wait.duplicates.append(wait.request)
        if len(wait.duplicates) == DUPLICATES_MAX:
            self.late[wait.duplicates.pop(0)] = (409, "superseded")
        wait.request = request
        wait.joined_ms = self.now_ms

    def take_over(self, wait: Wait, request: Request) -> None:
        for each in (wait.request, *wait.duplicates):
            self.late[each] = (409, "superseded")
        wait.duplicates = []
        wait.request = request
        wait.joined_ms = self.now_ms

    def extend_wait(self, wait: Wait, request: Request, command: Any) -> None:
        if (wait.seq, wait.key) != (command.seq, self.key):
            self.store_result(wait, (409, "superseded"))
            wait.seq, wait.key = command.seq, self.key
        wait.deadline_ms = self.now_ms + command.wait_ms
        if isinstance(command, Acquire):
            wait.confirm_ms = command.confirm_ms
        self.take_over(wait, request)

    def acquire(self, request: Request, command: Acquire, holder: HolderId) -> Result | None:
        holders = [grant for grant in self.grants if grant.name == command.name]
        for grant in holders:
            if grant.holder != holder:
                continue
            if grant.mode != command.mode:
                return 409, "deadlock"
            if grant.mode == "semaphore" and grant.limit != command.limit:
                return 409, "limit_mismatch"
            if grant.mode == "semaphore" and grant.permits != command.permits:
                return 409, "already_held"
            grant.count += 1
            return 200, grant.token
        for older in self.waits:
            if older.holder != holder or command.name not in older.names:
                continue
            new_request = (command.mode, command.permits, command.limit, command.priority)
            old_request = (older.mode, older.permits, older.limit, older.priority)
            if older.kind == "one" and new_request == old_request and command.wait_ms:
                return self.extend_wait(older, request, command)
            self.abort_wait(older, (409, "superseded"))
            return self.acquire(request, command, holder)
        if command.mode == "semaphore":
            for grant in holders:
                if grant.mode == "semaphore" and grant.limit != command.limit:
                    return 409, "limit_mismatch"
        wait = self.new_wait("one", (command.name,), holder, command, request)
        return self.try_then_wait(wait, command)

    def new_wait(
        self, kind: str, names: tuple[str, ...], holder: HolderId, command: Any, request: Request
    ) -> Wait:
        """Build the wait queue entry for an acquire or upgrade request, positioned last.

        If the request is a retry, `try_then_wait` may then move it to its earlier position.
        """
        return Wait(
            self.ticket + 1,
            names,
            holder,
            kind,
            getattr(command, "mode", "exclusive"),
            getattr(command, "permits", 1),
            getattr(command, "limit", 0),
            getattr(command, "priority", 0),
            self.now_ms,
            self.now_ms,
            self.now_ms + command.wait_ms,
            getattr(command, "confirm_ms", 0),
            request,
            command.seq,
            self.key,
        )

    def try_then_wait(self, wait: Wait, command: Any) -> Result | None:
        reservations = self.sessions[wait.holder[0]].reservations
        reservation = reservations.get((wait.holder[1], wait.names))
        if reservation is not None:
            wait.ticket, wait.since_ms, _ = reservation
        self.waits.append(wait)
        if not (granted := self.ready(wait)) and command.wait_ms == 0:
            self.waits.remove(wait)
            return 409, "lock_timeout"
        if reservation is not None:
            del reservations[wait.holder[1], wait.names]
        elif not granted:
            self.ticket += 1
        if granted:
            self.waits.remove(wait)
            return self.grant_wait(wait)
        return None

    def acquire_many(
        self, request: Request, command: AcquireMany, holder: HolderId
    ) -> Result | None:
        names = tuple(command.locks)
        for name in names:
            for older in [w for w in self.waits if w.holder == holder and name in w.names]:
                same = (older.kind, older.names, older.priority) == (
                    "many",
                    names,
                    command.priority,
                )
                if same and command.wait_ms:
                    return self.extend_wait(older, request, command)
                self.abort_wait(older, (409, "superseded"))
        for grant in self.grants:
            if grant.holder == holder and grant.name in names and grant.mode != "exclusive":
                return 409, "deadlock"
        return self.try_then_wait(self.new_wait("many", names, holder, command, request), command)

    def grant_of(self, command: Any, holder: HolderId) -> Grant | None:
        for grant in self.grants:
            if (grant.name, grant.holder, grant.token) == (command.name, holder, command.token):
                return grant
        return None

    def upgrade(self, request: Request, command: Upgrade, holder: HolderId) -> Result | None:
        grant = self.grant_of(command, holder)
        if grant is None:
            return 409, "not_holder"
        if grant.mode == "exclusive":
            return 200, grant.token
        if grant.mode == "semaphore":
            return 409, "wrong_mode"
        for older in [w for w in self.waits if w.holder == holder and grant.name in w.names]:
            if older.kind == "upgrade" and command.wait_ms:
                return self.extend_wait(older, request, command)
            self.abort_wait(older, (409, "superseded"))
        wait = self.new_wait("upgrade", (grant.name,), holder, command, request)
        if len([g for g in self.grants if g.name == grant.name]) == 1:
            return self.grant_wait(wait)
        return self.try_then_wait(wait, command)

    def release(self, command: Release, holder: HolderId) -> Result:
        grant = self.grant_of(command, holder)
        if grant is None:
            return 409, "not_holder"
        grant.count -= 1
        if grant.count == 0:
            self.end_grant(grant)
            self.serve_queues([grant.name])
        return 200, None

    def end_grant(self, grant: Grant) -> None:
        self.grants.remove(grant)
        for wait in list(self.waits):
            if (wait.kind, wait.holder, wait.names) == ("upgrade", grant.holder, (grant.name,)):
                self.waits.remove(wait)
                self.complete(wait, (409, "not_holder"))

    def break_lock(self, command: Break) -> Result:
        matching = [grant for grant in self.grants if grant.name == command.name]
        for grant in sorted(matching, key=lambda each: each.token):
            self.end_grant(grant)
        self.serve_queues([command.name])
        return (200, None) if matching else (404, "not_found")

    def end(self, session: str) -> None:
        touched: list[str] = []
        matching = sorted((w for w in self.waits if w.holder[0] == session), key=lambda w: w.ticket)
        for wait in matching:
            touched += wait.names
            self.waits.remove(wait)
            self.complete(wait, (409, "session_expired"))
        for grant in sorted((g for g in self.grants if g.holder[0] == session), key=_token):
            self.end_grant(grant)
            touched.append(grant.name)
        del self.sessions[session]
        self.serve_queues(touched)

    # --- wait queues --------------------------------------------------------------------

    def queue(self, name: str) -> list[Wait]:
        return sorted((wait for wait in self.waits if name in wait.names), key=Wait.sort_key)

    def ready(self, wait: Wait) -> bool:
        for name in wait.names:
            others = [g for g in self.grants if g.name == name and g.holder != wait.holder]
            own = [g for g in self.grants if g.name == name and g.holder == wait.holder]
            if self.queue(name)[0] is not wait:
                return False
            if wait.kind == "many" and any(grant.mode != "exclusive" for grant in own):
                return False
            if others and wait.mode == "exclusive":
                return False
            if wait.mode == "shared" and any(grant.mode != "shared" for grant in others):
                return False
            if wait.mode == "semaphore":
                if any((g.mode, g.limit) != ("semaphore", wait.limit) for g in others):
                    return False
                if sum(grant.permits for grant in others) + wait.permits > wait.limit:
                    return False
        return True

    def serve_queues(self, names: list[str]) -> None:
        """Grant the requests in each named lock's wait queue in order, until one is blocked."""
        for name in dict.fromkeys(names):
            while (queue := self.queue(name)) and self.ready(queue[0]):
                self.waits.remove(queue[0])
                self.complete(queue[0], self.grant_wait(queue[0]))

    def grant_wait(self, wait: Wait) -> Result:
        if wait.kind == "upgrade":
            [grant] = [g for g in self.grants if (g.name, g.holder) == (wait.names[0], wait.holder)]
            self.token += 1
            grant.token, grant.mode, grant.confirm_by_ms = self.token, "exclusive", 0
            return 200, grant.token
        tokens = []
        for name in wait.names:
            own = [g for g in self.grants if (g.name, g.holder) == (name, wait.holder)]
            if own:
                own[0].count += 1
                tokens.append(own[0].token)
                continue
            self.token += 1
            by_ms = self.now_ms + wait.confirm_ms if wait.confirm_ms else 0
            self.grants.append(
                Grant(name, wait.holder, wait.mode, self.token, wait.permits, wait.limit, by_ms)
            )
            tokens.append(self.token)
        return (200, tokens) if wait.kind == "many" else (200, tokens[0])

    def abort_wait(self, wait: Wait, result: Result) -> None:
        self.waits.remove(wait)
        self.complete(wait, result)
        self.serve_queues(list(wait.names))

    def complete(self, wait: Wait, result: Result) -> None:
        for each in (wait.request, *wait.duplicates):
            self.late[each] = result
        self.store_result(wait, result)

    def store_result(self, wait: Wait, result: Result) -> None:
        session = self.sessions[wait.holder[0]]
        if wait.seq in session.results:
            session.results[wait.seq] = result
            if result[0] == 503:
                del session.results[wait.seq]
        if wait.key in self.keys:
            self.keys[wait.key][2] = result
            if result[0] == 503:
                del self.keys[wait.key]

    # --- deadlocks ----------------------------------------------------------------------

    def break_deadlocks(self) -> None:
        """Fail the youngest deadlocked wait, repeatedly, until no deadlock remains."""
        while cyclic := self.cyclic_waits():
            victim = max(cyclic, key=lambda wait: wait.ticket)
            self.cycles[victim.request] = {(*wait.holder, wait.names) for wait in cyclic}
            until = self.now_ms + RESERVATION_MS
            reservation = (victim.ticket, victim.since_ms, until)
            self.sessions[victim.holder[0]].reservations[victim.holder[1], victim.names] = (
                reservation
            )
            self.abort_wait(victim, (409, "deadlock"))

    def cyclic_waits(self) -> list[Wait]:
        edges: dict[Any, list[Any]] = {}
        semaphore_waits: dict[Any, tuple[list[Grant], int]] = {}
        for wait in self.waits:
            edges.setdefault(wait.holder, []).append(wait.ticket)
            edges[wait.ticket] = self.blockers(wait, semaphore_waits)
        stuck = set(edges)
        while True:
            unblocked = {
                node
                for node in stuck
                if self.can_proceed(node, edges[node], semaphore_waits, stuck)
            }
            if not unblocked:
                break
            stuck -= unblocked
        return [w for w in self.waits if w.ticket in stuck and _reaches(w.ticket, edges, stuck)]

    def can_proceed(
        self, node: Any, after: list[Any], semaphore_waits: Any, stuck: set[Any]
    ) -> bool:
        if node not in semaphore_waits:
            return not any(each in stuck for each in after)
        grants, missing = semaphore_waits[node]
        others = [each for each in after if each not in {grant.holder for grant in grants}]
        releasable = sum(grant.permits for grant in grants if grant.holder not in stuck)
        return releasable >= missing and not any(each in stuck for each in others)

    def blockers(self, wait: Wait, semaphore_waits: dict[Any, Any]) -> list[Any]:
        found: list[Any] = []
        for name in wait.names:
            queue = self.queue(name)
            at = queue.index(wait)
            if at:
                before = queue[at - 1]
                together = before.mode == wait.mode and (
                    wait.mode == "shared"
                    or (wait.mode == "semaphore" and before.limit == wait.limit)
                )
                found += [before.ticket] if together else [before.ticket, before.holder]
                continue
            for grant in (grants := [g for g in self.grants if g.name == name]):
                if wait.kind == "upgrade" or (wait.kind == "many" and grant.mode == "exclusive"):
                    if grant.holder != wait.holder:
                        found.append(grant.holder)
                elif grant.mode == wait.mode == "semaphore" and grant.limit == wait.limit:
                    missing = sum(g.permits for g in grants) + wait.permits - wait.limit
                    if missing > 0:
                        semaphore_waits[wait.ticket] = (grants, missing)
                        found.append(grant.holder)
                elif not grant.mode == wait.mode == "shared":
                    found.append(grant.holder)
        return found

    # --- time ---------------------------------------------------------------------------

    def leader_changed(self, now_ms: int) -> None:
        for session in self.sessions.values():
            grace_ms = min(session.ttl_ms, 4_000)
            session.deadline_ms = max(session.deadline_ms, now_ms + grace_ms)

    def expire_sessions(self, now_ms: int, due_first: list[str]) -> None:
        self.now_ms = now_ms
        for session in due_first:
            assert self.sessions[session].deadline_ms <= now_ms, "ended before its time"
            self.end(session)
        self.break_deadlocks()

    def expire_waits(self, now_ms: int, tickets: list[int]) -> None:
        self.now_ms = now_ms
        for ticket in tickets:
            for session in self.sessions.values():
                for key, reservation in list(session.reservations.items()):
                    if reservation[0] == ticket:
                        assert reservation[2] <= now_ms, "a reservation expired early"
                        del session.reservations[key]
            for wait in [wait for wait in self.waits if wait.ticket == ticket]:
                assert wait.deadline_ms <= now_ms, "timed out before its time"
                self.abort_wait(wait, (409, "lock_timeout"))
        self.break_deadlocks()

    def expire_grants(self, now_ms: int, tokens: list[int]) -> None:
        self.now_ms = now_ms
        for token in tokens:
            for grant in [g for g in self.grants if g.token == token and g.confirm_by_ms]:
                assert grant.confirm_by_ms <= now_ms, "revoked early"
                self.end_grant(grant)
                self.serve_queues([grant.name])
        self.break_deadlocks()

    def overdue(self, now_ms: int) -> bool:
        return (
            any(session.deadline_ms <= now_ms for session in self.sessions.values())
            or any(wait.deadline_ms <= now_ms for wait in self.waits)
            or any(0 < grant.confirm_by_ms <= now_ms for grant in self.grants)
            or any(
                reservation[2] <= now_ms
                for one in self.sessions.values()
                for reservation in one.reservations.values()
            )
        )


def _token(grant: Grant) -> int:
    return grant.token


def _reaches(start: Any, edges: dict[Any, list[Any]], stuck: set[Any]) -> bool:
    seen: set[Any] = set()
    todo = [start]
    while todo:
        for after in edges[todo.pop()]:
            if after == start:
                return True
            if after in stuck and after not in seen:
                seen.add(after)
                todo.append(after)
    return False
