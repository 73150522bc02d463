"""The lock workload: runs the simulated clients and checks what they observe.

There are four checks, in addition to the log-order checks in rules.py:

* Mutual exclusion in real time: no conflicting grant is made while a client may believe that it
  holds a lock. A client believes so until it releases the lock or learns that it lost the lock, or
  until its session may have expired (`safe_until`). This is checked only in runs whose clock drift
  is within the documented bound.
* Exactly-once: every response to a deduplicated command matches the result in the log, whichever
  node sends it and however often the command is retried.
* Linearizability of each lock's operations (history.py, linearize.py, spec.py).
* Liveness: once the clients stop, every session expires and every lock becomes free.
"""

import hashlib
import math
from collections import Counter
from collections.abc import Callable, Iterable
from random import Random
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.server.core.locks.commands import (
    KEYED_CODEC,
    Acquire,
    GetLock,
    Keyed,
    SessionCreate,
    VerifyToken,
    Withdraw,
)
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import Machine
from simulation.linearize import Unknown, is_linearizable
from simulation.locks import spec
from simulation.locks.acquires import Effect
from simulation.locks.calls import NO_RESPONSE, Call, ClientSession, Response
from simulation.locks.client import LockClient
from simulation.locks.history import History
from simulation.locks.model import Hold, HolderId, conflicts, requester
from simulation.locks.rules import LockRules
from simulation.simnode import SimNode
from simulation.workload import Timer

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

SLACK_MS: Final = 2.0
"""A rounding tolerance: nodes read clocks in whole ms, so each end of a lease may be 1 ms off."""
MESSAGE_LOSS_PROBABILITY: Final = 0.02
"""The probability that a request or a response is lost while the network is lossy."""
NON_FINAL_CODES: Final = ("superseded", "session_expired", "sequence_too_old")
"""Error codes that a retry may get instead of the command's stored result."""

_item = msgspec.msgpack.Decoder(tuple[int, str, msgspec.Raw])


class Belief(msgspec.Struct, eq=False):
    """A client's belief that it holds a lock."""

    session: ClientSession
    holder: HolderId
    name: str
    hold: Hold


class _Reply:
    """Adapts a callback to receive the response to one request. Implements `engine.ports.Sink`."""

    def __init__(self, on_response: Callable[[Response], None]) -> None:
        self._on_response = on_response

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self._on_response((status, body))

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""


class LockWorkload:
    """Runs the simulated lock clients, and checks the results that they receive.

    Implements `workload.Workload` and `acquires.Watcher`.
    """

    def __init__(self, sim: Simulation, gid: int) -> None:
        self.sim = sim
        self.gid = gid
        self.acknowledged = 0
        self.counts: Counter[str] = Counter()
        self._rules = LockRules(self)
        self._history = History(may_queue=bool({"many", "break"} & set(sim.plan.lock_uses)))
        self._rng = sim.world.rng("locks")
        self._clients: list[LockClient] = []
        self._numbers = 0
        self._beliefs: dict[str, dict[Belief, None]] = {}
        self._lost: dict[int, None] = {}
        self.seen_tokens: dict[str, tuple[int, ...]] = {}
        """The tokens of some of each lock's holders in its latest read, which may be outdated."""
        self._open: dict[int, tuple[Call, float]] = {}  # calls awaiting a response

    # --- workload.Workload ---

    @property
    def rules(self) -> LockRules:
        return self._rules

    def new_machine(self) -> Machine:
        return LockMachine()

    def start(self) -> None:
        for _ in range(self.sim.plan.clients):
            self._new_client()

    def stop(self) -> None:
        """Crash all clients at once. Their sessions and locks must then expire without help."""
        for client in self._clients:
            client.crash()
        self._clients = []

    def burst(self, node: SimNode) -> None:
        for _ in range(self._rng.randint(1, 5)):
            self.probe(node)

    def probe(self, node: SimNode) -> None:
        self._create_session(node, self.sim.plan.ttl_ms)

    def start_timers(self, duration_ms: int) -> None:
        """Let one session hold a lock until it expires, and a second one wait for that lock."""
        for node in self.sim.leaders(self.gid):
            for _ in range(2):
                session = self._create_session(node, duration_ms)
                self._propose(
                    node, Acquire(name="quiet", session=session, wait_ms=duration_ms - 500)
                )

    def timers(self) -> Iterable[Timer]:
        return self._rules.timers()

    def _create_session(self, node: SimNode, ttl_ms: int) -> str:
        ident = f"{self.sim.world.seed:08x}{self.next_number():024x}"
        self._propose(node, SessionCreate(ttl_ms, "", ident))
        return ident

    def _propose(self, node: SimNode, command: msgspec.Struct) -> None:
        node.run_now(lambda: node.propose(self.gid, self.next_number(), command, self))

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Count each session that `burst` or `probe` has created, in `acknowledged`.

        Those two methods create sessions only to give the Raft group something to commit. They
        propose their commands directly, so the responses arrive here (`engine.ports.Sink`).
        """
        self.acknowledged += status == 201

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""

    def quiet(self) -> bool:
        """Return True once every session has ended, so that no lock is held."""
        return not self._rules.sessions

    def final(self, machines: dict[str, Machine]) -> None:
        for node, machine in machines.items():
            assert isinstance(machine, LockMachine)
            machine.check_invariants()
            remaining = (machine.sessions, machine.held, machine.waiting)
            assert remaining == (0, 0, 0), f"{node} still has (sessions, holds, waits) {remaining}"
        for call, called in self._open.values():
            self._record(call, called, math.inf, NO_RESPONSE)
        self._open = {}
        self._history.complete()
        self.counts.update(self._rules.counts)
        self.counts["replays"] = self._rules.dedup.replays
        for name, history in self._history.locks.items():
            self.counts["operations"] += len(history)
            try:
                verdict = is_linearizable(spec.LockSpecification(), history)
            except Unknown as error:
                raise AssertionError(f"lock {name}: {error}") from error
            assert verdict, f"the history of lock {name} is not linearizable"

    # --- clients ---

    def next_number(self) -> int:
        self._numbers += 1
        return self._numbers

    def random_lock_name(self, rng: Random) -> str:
        return f"lock-{rng.randrange(self.sim.plan.lock_names)}"

    def world_trace(self, *fields: object) -> None:
        self.sim.world.trace(*fields)

    def _new_client(self) -> None:
        client = LockClient(self, f"c{self.next_number()}")
        self._clients.append(client)
        client.spawn(client.main())

    def crash_one(self) -> None:
        """Crash a random client, and schedule a replacement."""
        if self._clients:
            client = self._clients.pop(self._rng.randrange(len(self._clients)))
            client.crash()
            self.sim.world.after(self._rng.uniform(1.0, 1_000.0), self._replace)

    def _replace(self) -> None:
        if self.sim.chaos.active:
            self._new_client()

    def pause_one(self) -> None:
        """Pause a random client, possibly beyond its session's TTL. It resumes unaware of this."""
        if self._clients:
            client = self._rng.choice(self._clients)
            client.pause()
            self.sim.world.after(self._rng.uniform(0.1, 3.0) * self.sim.plan.ttl_ms, client.unpause)

    def withdraw(self, node: SimNode, places: list[tuple[int, int]]) -> None:
        """Propose, on the Raft leader `node`, a command that cancels queued lock requests.

        A real node sends this command to the leader when it shuts down. `places` identifies each
        request by its log index and its position within that log entry.
        """
        command = Withdraw(places)
        node.run_now(lambda: node.propose(self.gid, 0, command, self))

    # --- calls ---

    def call(self, client: LockClient, call: Call, done: Callable[[Response], None]) -> None:
        """Send `call` over the network, and pass the response (504 on timeout) to `done`."""
        sim, world = self.sim, self.sim.world
        command, number = call.command, self.next_number()
        self._open[number] = (call, world.now)
        self._history.on_request(command)
        if call.key:
            command = keyed(command, call.key)

        def finish(response: Response) -> None:
            if number in self._open:
                _, called = self._open.pop(number)
                self._record(call, called, world.now, response)
                done(response)

        def respond(response: Response) -> None:
            if not self._message_lost():
                world.after(self._delay(), lambda: finish(response))

        node = sim.nodes[call.node or client.contact]

        def arrive() -> None:
            if self._message_lost():
                return
            if not node.alive:
                respond((503, {"code": "unreachable"}))
                return
            node.run_now(lambda: self._handle(node, command, respond))

        world.after(self._delay(), arrive)
        world.after(call.timeout_ms, lambda: finish(NO_RESPONSE))

    def _handle(self, node: SimNode, command: Any, respond: Callable[[Response], None]) -> None:
        if not isinstance(command, GetLock | VerifyToken):
            node.propose(self.gid, self.next_number(), _with_details(command), _Reply(respond))
            return

        def on_read(machine: Machine | None) -> None:
            if machine is None:
                respond((503, {"code": "no_quorum"}))
                return
            assert isinstance(machine, LockMachine)
            if isinstance(command, VerifyToken):
                respond((200, machine.verify(command.name, command.token)))
            else:
                respond((200, machine.describe(command.name, 0)))

        node.read(self.gid, on_read)

    def _delay(self) -> float:
        faults = self.sim.net.faults
        return faults.delay_ms_min + self._rng.expovariate(1.0) * faults.delay_ms_mean

    def _message_lost(self) -> bool:
        return self.sim.net.faults.loss > 0 and self._rng.random() < MESSAGE_LOSS_PROBABILITY

    def _record(self, call: Call, called: float, returned: float, response: Response) -> None:
        status, body = response
        self.acknowledged += status in (200, 201)
        self.counts["unknown"] += status == 504
        self.counts["answers"] += status != 504
        if isinstance(call.command, GetLock) and status == 200 and body["holders"]:
            self.seen_tokens[call.command.name] = tuple(
                each["token"] for each in body["holders"][:2]
            )
        name = call.dedup_id
        if name is not None and status not in (429, 503, 504):
            code = body.get("code")
            if code not in NON_FINAL_CODES:
                expected = self._rules.dedup.final.get(name)
                assert response == expected, (
                    f"{call.command}: got {response}, but the log has {expected}"
                )
                self.counts["answers_once"] += 1
        self._history.on_response(call.command, name, called, returned, response)

    # --- beliefs ---

    def add_belief(self, session: ClientSession, holder: HolderId, name: str, hold: Hold) -> Belief:
        """Record that a client has received a grant and now believes that it holds the lock."""
        held = Belief(session, holder, name, hold)
        if session.closed or hold.token in self._lost:
            return held  # the session was abandoned, or the lock revoked before the response
        self._beliefs.setdefault(name, {})[held] = None
        return held

    def believes(self, held: Belief) -> bool:
        """Return True if the client still believes that it holds the lock in `held`."""
        return held in self._beliefs.get(held.name, {})

    def drop_belief(self, held: Belief) -> None:
        self._beliefs.get(held.name, {}).pop(held, None)

    def abandon_session(self, session: ClientSession) -> None:
        """Mark the session as closed, and drop the client's beliefs about its locks."""
        session.closed = True
        for believers in self._beliefs.values():
            for held in [each for each in believers if each.session is session]:
                del believers[held]

    # --- acquires.Watcher ---

    def granted(self, lock: str, holder: HolderId, hold: Hold) -> None:
        """Check mutual exclusion when `lock` is granted to `holder`.

        Fail if another client could still believe that it holds `lock` in a conflicting mode.
        """
        if not self.sim.plan.lease_durations_hold:
            return
        now = self.sim.world.now
        believers = {
            held.holder: held
            for held in self._beliefs.get(lock, {})
            if held.session.safe_until_world - now > SLACK_MS
        }
        for other in conflicts({each: held.hold for each, held in believers.items()}, holder, hold):
            held = believers[other]
            left_ms = held.session.safe_until_world - now
            raise AssertionError(
                f"{lock} is granted to {holder} with {hold}, but {held.holder} may believe for "
                f"{left_ms:.0f} ms more that it has {held.hold}"
            )

    def ended(self, session: str, *, expired: bool) -> None:
        self.counts["expirations" if expired else "ends"] += 1
        self._history.ended(self.sim.world.now, session)

    def lost(self, lock: str, holder: HolderId, token: int, *, broken: bool) -> None:
        self.counts["broken"] += broken
        self._lost[token] = None
        self._history.lost(self.sim.world.now, lock, spec.LossOp(*requester(holder, token), token))
        believers = self._beliefs.get(lock, {})
        for held in [each for each in believers if each.hold.token == token]:
            # The guarantees do not apply to an administrator's break.
            assert broken or not held.hold.confirm_by_ms, "a confirmed grant was revoked"
            del believers[held]

    def done(self, effect: Effect, token: int) -> None:
        self._history.done(self.sim.world.now, effect, token)


def _with_details(command: msgspec.Struct) -> msgspec.Struct:
    """Add the fields that are only displayed, so that replicas and snapshots must keep them."""
    if isinstance(command, SessionCreate) and command.name:
        return msgspec.structs.replace(command, process=f"{command.name}:1")
    if isinstance(command, Acquire) and not command.priority:
        return msgspec.structs.replace(command, campaign=True)
    return command


def keyed(command: msgspec.Struct, key: str) -> Keyed:
    """Wrap `command` as it appears in the log when it is sent with an Idempotency-Key."""
    _, op, args = _item.decode(KEYED_CODEC.encode_item(0, command))
    digest = hashlib.blake2b(bytes(args), digest_size=16).digest()
    return Keyed(key, digest, op, args)
