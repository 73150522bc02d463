"""The queue workload: one partition under simulated producers and consumers.

The reference model (model.py) checks the result of every command in log order. In addition, this
module checks the guarantees that clients can observe:

* A message whose send was confirmed is eventually acknowledged or dead-lettered, unless it was
  withdrawn or its TTL expired.
* A receive that starts after an ack was confirmed never returns that message.
* A send that is retried with the same `dedup_id` adds no second message.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.core.machine import Machine
from dss.core.queueing.commands import (
    Configure,
    Delivered,
    Message,
    QueueSettings,
    Send,
    SendWithOptions,
)
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.records import CAUSES
from simulation.queueing import users
from simulation.queueing.account import Account
from simulation.queueing.book import Book
from simulation.queueing.users import PLAIN, Answer, Part
from simulation.simnode import SimNode

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

UNANSWERED: Final = (504, {"code": "indeterminate"})
ANSWER_MS: Final = 1_000.0
"""How long a user waits for a response before treating the outcome as unknown."""
LOST: Final = 0.02
"""The probability that a request or response is lost while the network is lossy."""


class QueueWorkload:
    """Runs and checks the simulated users of one partition. Implements workload.Workload."""

    def __init__(self, sim: Simulation, gid: int) -> None:
        self.sim = sim
        self.gid = gid
        self.acknowledged = 0
        self.account = Account()
        self.counts = self.account.counts
        self.rng = sim.world.rng("queues")
        self._parts: dict[Part, None] = {}
        """The generators of the users that are still running."""
        self._numbers = 0
        self._open: dict[int, Callable[[Answer], None]] = {}
        self._promised: dict[int, bytes] = {}
        """The body of each message whose send was confirmed, by sequence number."""
        self._once: dict[str, int] = {}
        """For each dedup_id, the sequence number that every send with it must return."""
        self._acked: dict[int, float] = {}
        """The time at which each message's ack was confirmed, by sequence number."""

    # --- workload.Workload ---

    @property
    def rules(self) -> Account:
        return self.account

    def new_machine(self) -> Machine:
        return QueueMachine(0)

    def start(self) -> None:
        self._spawn(users.operator(self))
        self._spawn(users.keeper(self))
        self._spawn(users.rescuer(self))
        self._spawn(users.batcher(self))
        for _ in range(self.sim.plan.clients):
            self._spawn(users.producer(self))
            self._spawn(users.consumer(self))

    def stop(self) -> None:
        """Stop all users abruptly, without settling the messages that they hold."""
        self._parts = {}

    def burst(self, node: SimNode) -> None:
        for _ in range(self.rng.randint(1, 5)):
            self.probe(node)

    def probe(self, node: SimNode) -> None:
        if PLAIN not in self.account.books:  # The administrator never managed to create it.
            self._ask(node, Configure(PLAIN, 1, 1, QueueSettings()), lambda answer: None)
        command = Send(PLAIN, 1, (Message(self.next_body()),))

        def sent(answer: Answer) -> None:
            if answer[0] == 200:
                self.is_promised(command, answer[1])

        self._ask(node, command, sent)

    def quiet(self) -> bool:
        """Start draining the queues if needed. Return True once they are empty and no user runs."""
        if self.account.kept() and not self._parts:
            self._spawn(users.sweeper(self))
        return not self.account.kept() and not self._parts

    def final(self, machines: dict[str, Machine]) -> None:
        account = self.account
        ended = account.acked | account.given_up
        for book in account.books.values():
            ended |= {sequence: letter.kept.body for sequence, letter in book.dead.items()}
        for sequence, body in self._promised.items():
            assert ended.get(sequence) == body, f"message {sequence} was acknowledged and is lost"
        for node, machine in machines.items():
            assert isinstance(machine, QueueMachine)
            machine.check_invariants()
            for book in account.books.values():
                _compare(node, machine, book)
        self.counts["dead_letters"] = sum(len(book.dead) for book in account.books.values())

    # --- checks on what users observe ---

    @property
    def now(self) -> float:
        return self.sim.world.now

    def think(self) -> float:
        return self.rng.expovariate(1.0) * self.sim.plan.think_ms

    def next_body(self) -> bytes:
        self._numbers += 1
        return b"%d" % self._numbers

    def is_promised(self, command: Send | SendWithOptions, body: Any) -> None:
        self.acknowledged += 1
        if isinstance(command, Send):
            for sequence, message in enumerate(command.messages, body.first):
                self._promised[sequence] = message.body
            return
        for sequence, planned in zip(body.sequences, command.messages, strict=True):
            self._promised[sequence] = planned.message.body
            if planned.dedup_id is not None:
                first = self._once.setdefault(planned.dedup_id, sequence)
                assert first == sequence, (
                    f"{planned.dedup_id!r} is there twice: {first}, {sequence}"
                )

    def is_acked(self, receipts: Sequence[tuple[int, int]]) -> None:
        for sequence, _ in receipts:
            self._acked.setdefault(sequence, self.now)

    def has_received(self, asked: float, taken: Sequence[Delivered]) -> None:
        for one in taken:
            acked = self._acked.get(one.sequence, asked)
            assert acked >= asked, f"message {one.sequence} comes again after its ack"

    # --- sending commands ---

    def _spawn(self, part: Part) -> None:
        self._parts[part] = None
        self.sim.world.after(0.0, lambda: self._advance(part, None))

    def _advance(self, part: Part, answer: Answer | None) -> None:
        if part not in self._parts:
            return
        try:
            step = next(part) if answer is None else part.send(answer)
        except StopIteration:
            del self._parts[part]
            return
        if isinstance(step, msgspec.Struct):
            self._ask(self._node(), step, lambda got: self._advance(part, got))
        else:
            self.sim.world.after(step, lambda: self._advance(part, None))

    def _node(self) -> SimNode:
        """Pick a node for a request: usually one that believes it leads, as a redirect would."""
        leaders = self.sim.leaders(self.gid)
        some = leaders if leaders and self.rng.random() < 0.9 else list(self.sim.nodes.values())
        return self.rng.choice(some)

    def _ask(self, node: SimNode, command: msgspec.Struct, done: Callable[[Answer], None]) -> None:
        """Send `command` to `node`, and call `done` once, with the result or a timeout error."""
        world = self.sim.world
        self._numbers += 1
        number = self._numbers
        self._open[number] = done
        self._travels(lambda: node.run_now(lambda: node.propose(self.gid, number, command, self)))
        world.after(ANSWER_MS, lambda: self._finish(number, UNANSWERED))

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Send a result back to its user over the network. Implements engine.ports.Sink."""
        self._travels(lambda: self._finish(request_id, (status, body)))

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""

    def _finish(self, number: int, answer: Answer) -> None:
        done = self._open.pop(number, None)
        if done is not None:
            self.counts["unknown"] += answer[0] == 504
            done(answer)

    def _travels(self, action: Callable[[], None]) -> None:
        faults = self.sim.net.faults
        if faults.loss == 0 or self.rng.random() >= LOST:
            delay_ms = faults.delay_ms_min + self.rng.expovariate(1.0) * faults.delay_ms_mean
            self.sim.world.after(delay_ms, action)


def _compare(node: str, machine: QueueMachine, book: Book) -> None:
    """Assert that the queue is empty on `node`, and that its dead letters match the model."""
    assert machine.length(book.name) == 0, f"{node}: queue {book.name!r} is not empty"
    found = {
        letter.sequence: (
            letter.message.body, letter.tries, letter.died_ms, CAUSES[letter.cause], letter.reason
        )
        for letter in machine.letters(book.name)
    }  # fmt: skip
    expected = {
        sequence: (each.kept.body, each.kept.failed, each.since_ms, each.cause, each.reason)
        for sequence, each in book.dead.items()
    }
    assert found == expected, f"{node}: dead letters of {book.name!r} are {found}, not {expected}"
