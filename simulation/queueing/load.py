"""The workload of queues: a partition under producers and consumers, and what they are promised.

Beside the account in the order of the log (account.py), which knows the right answer to every
command, the users compare what they were told:

* a message whose send was acknowledged is acknowledged or a dead letter in the end, unless somebody
  withdrew it or its life was over;
* who asks after an ack was acknowledged does not get that message any more;
* a send that is repeated with its `dedup_id` adds nothing.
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
    SendPlanned,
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
"""After so long a user gives up waiting for an answer."""
LOST: Final = 0.02
"""How often a request or its answer is lost, when the net is bad."""


class QueueWorkload:
    """Implements workload.Workload."""

    def __init__(self, sim: Simulation, gid: int) -> None:
        self.sim = sim
        self.gid = gid
        self.acknowledged = 0
        self.account = Account()
        self.counts = self.account.counts
        self.rng = sim.world.rng("queues")
        self._parts: dict[Part, None] = {}
        """Of users that live."""
        self._numbers = 0
        self._open: dict[int, Callable[[Answer], None]] = {}
        self._promised: dict[int, bytes] = {}
        """Sends that were acknowledged: sequence -> body."""
        self._once: dict[str, int] = {}
        """dedup_id -> the sequence that every send with it was answered with."""
        self._acked: dict[int, float] = {}
        """Acks that were acknowledged: sequence -> when."""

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
        """They all die at once, with what they have."""
        self._parts = {}

    def burst(self, node: SimNode) -> None:
        for _ in range(self.rng.randint(1, 5)):
            self.probe(node)

    def probe(self, node: SimNode) -> None:
        if PLAIN not in self.account.books:  # its operator never got through
            self._ask(node, Configure(PLAIN, 1, 1, QueueSettings()), lambda answer: None)
        command = Send(PLAIN, 1, (Message(self.next_body()),))

        def sent(answer: Answer) -> None:
            if answer[0] == 200:
                self.is_promised(command, answer[1])

        self._ask(node, command, sent)

    def quiet(self) -> bool:
        """Whether all messages are taken, those too whose leases had to end."""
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

    # --- what users are told ---

    @property
    def now(self) -> float:
        return self.sim.world.now

    def think(self) -> float:
        return self.rng.expovariate(1.0) * self.sim.plan.think_ms

    def next_body(self) -> bytes:
        self._numbers += 1
        return b"%d" % self._numbers

    def is_promised(self, command: Send | SendPlanned, body: Any) -> None:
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

    # --- how commands travel ---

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
        """Who believes that it leads, as a rule: its followers would send one there."""
        leaders = self.sim.leaders(self.gid)
        some = leaders if leaders and self.rng.random() < 0.9 else list(self.sim.nodes.values())
        return self.rng.choice(some)

    def _ask(self, node: SimNode, command: msgspec.Struct, done: Callable[[Answer], None]) -> None:
        """Carry a command there and one answer back, or none in time."""
        world = self.sim.world
        self._numbers += 1
        number = self._numbers
        self._open[number] = done
        self._travels(lambda: node.run_now(lambda: node.propose(self.gid, number, command, self)))
        world.after(ANSWER_MS, lambda: self._finish(number, UNANSWERED))

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Implements engine.ports.Sink."""
        self._travels(lambda: self._finish(request_id, (status, body)))

    def flush(self) -> None:
        """Nothing is buffered."""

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
    """Everything was taken; what is left are the dead letters, each with its story."""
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
