"""A simulated lock client: a process that opens sessions, holds locks, pauses and crashes.

Its tasks are generators. They yield a time to sleep or a `Call` to make, and are sent the response.
"""

from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Final

from dss.server.core.locks.commands import (
    Break,
    GetLock,
    SessionCreate,
    SessionEnd,
    SessionKeepalive,
)
from simulation.locks import scenarios
from simulation.locks.calls import NO_RESPONSE, Call, ClientSession, Response, Task

if TYPE_CHECKING:
    from simulation.locks.load import LockWorkload

ATTEMPTS_MAX: Final = 8


class LockClient:
    """One simulated client process. `crash` ends it permanently, and the workload replaces it."""

    def __init__(self, load: LockWorkload, name: str) -> None:
        self.load = load
        self.name = name
        self.rng = load.sim.world.rng(f"client/{name}")
        self.rate = 1.0 + self.rng.uniform(-0.5, 0.5) * load.sim.plan.drift
        self.alive = True
        self.paused = False
        self.contact = self.rng.choice(list(load.sim.nodes))
        self._deferred: list[Callable[[], None]] = []
        self._sessions: list[ClientSession] = []
        self._owners = 0

    def now(self) -> float:
        """Return the time on this client's own drifting clock, in ms."""
        return self.load.sim.world.now * self.rate

    # --- task scheduling ---

    def spawn(self, task: Task) -> None:
        self._later(0.0, lambda: self._advance(task, None))

    def _later(self, delay_ms: float, action: Callable[[], None]) -> None:
        def run() -> None:
            if not self.alive:
                return
            if self.paused:
                self._deferred.append(action)
            else:
                action()

        self.load.sim.world.after(delay_ms, run)

    def _advance(self, task: Task, response: Response | None) -> None:
        try:
            step = next(task) if response is None else task.send(response)
        except StopIteration:
            return
        if isinstance(step, Call):
            step.sent = self.now()
            self.load.call(self, step, lambda got: self._later(0.0, lambda: self.resume(task, got)))
        else:
            self._later(step, lambda: self._advance(task, None))

    def resume(self, task: Task, response: Response) -> None:
        self._advance(task, response)

    def crash(self) -> None:
        """Stop the client permanently. It no longer relies on its sessions, which will expire."""
        self.alive = False
        for session in self._sessions:
            self.load.abandon_session(session)

    def pause(self) -> None:
        self.paused = True

    def unpause(self) -> None:
        self.paused = False
        held, self._deferred = self._deferred, []
        for action in held:
            self._later(0.0, action)

    # --- behaviour ---

    def main(self) -> Task:
        """Run the client's main task, which opens and uses one session after another."""
        while True:
            yield self.rng.expovariate(1.0) * self.load.sim.plan.think_ms
            session = yield from self._open()
            if session is None:
                continue
            session.will_expire = self.rng.random() < 0.15
            session.sequenced = self.rng.random() < 0.5
            self.spawn(self._keep_alive(session))
            self.spawn(self._read_locks(session))
            self.spawn(self._work(session, default_owner=True))
            for _ in range(self.rng.choice([0, 0, 1, 2])):
                self.spawn(self._work(session, default_owner=False))
            if "break" in self.load.sim.plan.lock_uses:
                self.spawn(self._administer(session))
            yield self.rng.uniform(1.0, 20.0) * session.ttl_ms
            ends = not session.closed and self.rng.random() < 0.6
            self.load.abandon_session(session)
            self._sessions.remove(session)
            if ends:
                yield from self.request(Call(SessionEnd(session.id)))

    def _open(self) -> Generator[float | Call, Response, ClientSession | None]:
        ident = f"{self.load.sim.world.seed:08x}{self.load.next_number():024x}"
        ttl_ms = self.load.sim.plan.ttl_ms
        call = Call(SessionCreate(ttl_ms, self.name, ident))
        status, _ = yield from self.request(call)
        if status != 201:
            return None
        session = ClientSession(ident, ttl_ms, call.sent, self.rate)
        self._sessions.append(session)
        return session

    def request(self, call: Call) -> Generator[float | Call, Response, Response]:
        """Send `call`, retrying on another node after each 503, and return the last response."""
        response: Response = NO_RESPONSE
        for _ in range(ATTEMPTS_MAX):
            response = yield call
            if response[0] == 504 and self.rng.random() < 0.5:
                self.contact = self.rng.choice(list(self.load.sim.nodes))
            if response[0] != 503:
                return response
            leader = response[1].get("leader")
            names = list(self.load.sim.nodes)
            self.contact = leader if leader in names else self.rng.choice(names)
            yield self.rng.uniform(5.0, 100.0)
        return response

    def _keep_alive(self, session: ClientSession) -> Task:
        """Send keepalives until the session is closed, or stop early if it is meant to expire."""
        until = self.now() + (self.rng.uniform(0.0, 3.0) * session.ttl_ms)
        while not session.closed:
            yield session.ttl_ms / 3 * self.rng.uniform(0.5, 1.0)
            if session.will_expire and self.now() > until:
                return
            call = Call(SessionKeepalive(session.id), timeout_ms=session.ttl_ms / 2)
            status, body = yield call
            if status == 200:
                session.renewed(call.sent)
            elif status == 409 and body["code"] == "session_expired":
                self.load.abandon_session(session)
            elif status == 503:
                self.contact = body.get("leader") or self.rng.choice(list(self.load.sim.nodes))

    def _work(self, session: ClientSession, *, default_owner: bool) -> Task:
        """Run one lock scenario after another for as long as the session lasts.

        A lock is held by a named owner within a session, and each scenario uses a new owner name.
        If `default_owner` is set, some scenarios send no name, so the session itself holds their
        locks.
        """
        while not session.closed:
            yield self.rng.expovariate(1.0) * self.load.sim.plan.think_ms
            if self.now() > session.safe_until:
                self.load.abandon_session(session)
                return
            if session.closed:
                return
            self._owners += 1
            use_default = default_owner and self.rng.random() < 0.2
            yield from scenarios.run_scenario(
                self, session, "" if use_default else f"o{self._owners}"
            )

    def _read_locks(self, session: ClientSession) -> Task:
        """Read random locks from random nodes. A node may refuse, but never return stale data."""
        while not session.closed:
            yield self.rng.expovariate(1.0) * self.load.sim.plan.think_ms
            node = self.rng.choice(list(self.load.sim.nodes))
            yield Call(GetLock(self.load.random_lock_name(self.rng)), timeout_ms=5_000.0, node=node)

    def _administer(self, session: ClientSession) -> Task:
        """Occasionally force-release a random lock, in turn from any holder and from those seen."""
        conditional = False
        while not session.closed:
            yield self.rng.expovariate(1.0) * 5_000.0
            key = f"b{self.load.next_number()}" if self.rng.random() < 0.5 else ""
            name, conditional = self.load.random_lock_name(self.rng), not conditional
            tokens = self.load.seen_tokens.get(name, ()) if conditional else ()
            yield from self.request(Call(Break(name, self.name, "test", tokens), key=key))
