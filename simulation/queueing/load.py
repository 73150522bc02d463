"""The queue workload: one partition under simulated producers and consumers.

The reference model (model.py) checks the result of every command in log order. In addition, this
module checks the guarantees that clients can observe:

* A message whose send was confirmed is eventually acknowledged or dead-lettered, unless it was
  withdrawn or its TTL expired.
* A receive that starts after an ack was confirmed never returns that message.
* Nor does one that starts after a cancellation was confirmed, unless the consumer that held the
  message has rejected it.
* A client cannot settle another consumer's message if the receipt has a secret.
* A send that is retried with the same `dedup_id` adds no second message.
* A consumer gets the body, key and headers that were sent, also if they are read from a file.
* A delay on the wall clock does not end early, unless a node's clock jumps.
"""

from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.machine import Machine
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import (
    Configure,
    Delivered,
    Message,
    QueueSettings,
    Send,
    SendWithOptions,
)
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receives import with_payload
from dss.server.core.queues.records import CAUSES
from simulation.plan import DRIFT_TOLERATED
from simulation.queueing import flow_users, history_users, restore_users, task_users, users
from simulation.queueing.life_cycles import check_all_messages
from simulation.queueing.model import PartitionModel
from simulation.queueing.promptness import Promptness
from simulation.queueing.queue_model import ModelMessage, QueueModel, event_ms
from simulation.queueing.task_checks import TaskChecks
from simulation.queueing.task_model import PartitionTasks
from simulation.queueing.task_reads import TaskReader
from simulation.queueing.users import PLAIN, Result, User
from simulation.simnode import WALL_ERROR_MS, SimNode
from simulation.workload import Timer

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

TIMED_OUT: Final = (504, {"code": "indeterminate"})
RESPONSE_TIMEOUT_MS: Final = 1_000.0
"""How long a simulated client waits for a response before treating the outcome as unknown."""
LOSS_PROBABILITY: Final = 0.02
"""The probability that a request or response is lost while the network is lossy."""


class QueueWorkload:
    """Runs and checks the simulated clients of a queue partition. Implements workload.Workload."""

    def __init__(self, sim: Simulation, gid: int) -> None:
        self.sim = sim
        self.gid = gid
        self.acknowledged = 0
        self.model = PartitionModel(sim.plan.queues.due_items_max, sim.plan.queues.sweep_items_max)
        self.model.partition = gid - sim.first_gid
        self.model.level = SERVED_LEVEL_MIN
        self.model.tasks = PartitionTasks(
            sim.plan.queues.retention_ms, sim.plan.queues.tombstone_ms
        )
        self.task_checks = TaskChecks(self.model)
        self.promptness = Promptness(self.model)
        sim.payload_files.models[gid] = self.model
        self.counts = self.model.counts
        self.rng = sim.world.rng("queues")
        busy = (*users.QUEUES, *flow_users.QUEUES)
        self.drops_dead = self.rng.choice([(), busy, (*busy, users.BACKLOG)])
        """The queues whose dead letters are dropped at the end, so that the files can shrink."""
        self._users: dict[User, None] = {}
        """The simulated producers, consumers and administrators (generators) that still run."""
        self._numbers = 0
        self._open: dict[int, tuple[SimNode, Callable[[Result], None]]] = {}
        self._confirmed: dict[int, bytes] = {}
        """The body of each message whose send was confirmed, by sequence number."""
        self._dedup_sequences: dict[str, int] = {}
        """For each dedup_id, the sequence number that every send with it must return."""
        self._acked: dict[int, float] = {}
        """The time at which each message's ack was confirmed, by sequence number."""
        self._cancelled: dict[int, float] = {}
        """The same for each message's latest cancellation."""
        self._uses_history = self._uses_tasks = False
        self._not_before: dict[bytes, float] = {}
        """The earliest time at which each delayed message may become visible, by body."""
        self.model.delay_ended = self._check_delay

    # --- workload.Workload ---

    @property
    def rules(self) -> PartitionModel:
        return self.model

    def new_machine(self) -> Machine:
        return QueueMachine(self.model.partition)

    def start(self) -> None:
        self._spawn(users.administrator(self))
        self._spawn(users.dead_letter_janitor(self))
        self._spawn(users.redriver(self))
        self._spawn(users.batcher(self))
        self._spawn(users.guesser(self))
        self._spawn(users.backlog_producer(self))
        self._spawn(users.backlog_consumer(self))
        if self.sim.plan.queues.restores:
            self._spawn(restore_users.recreator(self))
            self._spawn(restore_users.restorer(self))
        for _ in range(self.sim.plan.clients):
            self._spawn(users.producer(self))
            self._spawn(users.consumer(self))
        if self.sim.plan.queues.flow_control:
            for user in flow_users.everyone(self):
                self._spawn(user)
        if self.sim.plan.queues.history:
            self._uses_history = True
            for user in history_users.everyone(self):
                self._spawn(user)
        if self.sim.plan.queues.tasks:
            self._uses_tasks = True
            TaskReader(self).start()
            for user in task_users.everyone(self):
                self._spawn(user)

    def start_light(self) -> None:
        """Start only the plain producers and consumers, so that the partition is often idle."""
        self._spawn(users.administrator(self))
        for _ in range(self.sim.plan.clients):
            self._spawn(users.producer(self))
            self._spawn(users.consumer(self))

    def stop(self) -> None:
        """Stop all simulated clients abruptly, without acknowledging the messages they hold."""
        self._users = {}

    def burst(self, node: SimNode) -> None:
        for _ in range(self.rng.randint(1, 5)):
            self.probe(node)

    def probe(self, node: SimNode) -> None:
        if PLAIN not in self.model.queues:  # The administrator never managed to create it.
            self._request(node, Configure(PLAIN, 1, 1, QueueSettings()), lambda result: None)
        command = Send(PLAIN, 1, (Message(self.next_body()),))

        def sent(result: Result) -> None:
            if result[0] == 200:
                self.record_sent(command, result[1])

        self._request(node, command, sent)

    def start_timers(self, duration_ms: int) -> None:
        self._spawn(users.timer_starter(self, duration_ms))
        self._spawn(flow_users.timer_starter(self, duration_ms))

    def timers(self) -> Iterator[Timer]:
        for queue in self.model.queues.values():
            for due_ms in queue.flow.tokens_due_ms(self.model.now_ms):
                yield Timer(f"a bucket of queue {queue.name}", due_ms)
            for sequence, message in queue.messages.items():
                if due_ms := event_ms(message):
                    yield Timer(f"message {sequence}", due_ms)
                if message.visible_at_ms:
                    yield Timer(f"message {sequence}", message.visible_at_ms, on_wall_clock=True)

    def quiet(self) -> bool:
        """Return True once all queues are empty and all simulated clients have finished.

        If messages remain after the last client has finished, start a consumer to drain them.
        """
        queues = self.model.queues.values()
        remain = any(one.messages or (one.dead and one.name in self.drops_dead) for one in queues)
        remain = remain or (self._uses_tasks and self.model.tasks.are_expiring(self.model.unix_ms))
        if remain and not self._users:
            self._spawn(users.drainer(self))
        return not remain and not self._users

    def final(self, machines: dict[str, Machine]) -> None:
        model = self.model
        ended = model.acked | model.discarded
        for queue in model.queues.values():
            ended |= {sequence: letter.message.body for sequence, letter in queue.dead.items()}
        for sequence, body in self._confirmed.items():
            assert ended.get(sequence) == body, f"message {sequence} was confirmed but is lost"
        for node, machine in machines.items():
            assert isinstance(machine, QueueMachine)
            machine.check_invariants()
            check_all_messages(machine, model)
            self.task_checks.check_all(machine)
            for queue in model.queues.values():
                _compare(node, machine, queue)
        self.counts["dead_letters"] = sum(len(queue.dead) for queue in model.queues.values())

    # --- checks on what users observe ---

    @property
    def now(self) -> float:
        return self.sim.world.now

    def think(self) -> float:
        return self.rng.expovariate(1.0) * self.sim.plan.think_ms

    def next_body(self) -> bytes:
        self._numbers += 1
        return b"%d" % self._numbers + b"." * (self._numbers % 5 * 10)

    def record_delay(self, body: bytes, delay_ms: int) -> None:
        if delay_ms and "clock_jump" not in self.sim.plan.kinds:
            self._not_before[body] = self.now + delay_ms

    def _check_delay(self, message: ModelMessage) -> None:
        if not self.model.has_wall_clock and self.sim.plan.drift > DRIFT_TOLERATED:
            return  # The leader has only its monotonic clock, which may run fast.
        early_ms = self._not_before.get(message.body, 0.0) - self.now
        assert early_ms <= 2 * WALL_ERROR_MS, f"a delay ends {early_ms:.0f} ms early: {message}"

    def record_sent(self, command: Send | SendWithOptions, body: Any) -> None:
        self.acknowledged += 1
        if isinstance(command, Send):
            for sequence, message in enumerate(command.messages, body.first):
                self._confirmed[sequence] = message.body
            return
        for at, (sequence, item) in enumerate(zip(body.sequences, command.messages, strict=True)):
            if item.unique_id is None or at not in body.duplicates:
                self._confirmed[sequence] = item.message.body
            if item.dedup_id is not None:
                first = self._dedup_sequences.setdefault(item.dedup_id, sequence)
                assert first == sequence, f"{item.dedup_id!r} was stored twice: {first}, {sequence}"

    def record_acked(self, receipts: Sequence[tuple[int, int]]) -> None:
        for sequence, _ in receipts:
            self._acked.setdefault(sequence, self.now)

    def record_cancelled(self, sequence: int) -> None:
        self._cancelled[sequence] = self.now

    def check_received(self, requested_at: float, taken: Sequence[Delivered]) -> None:
        for one in taken:
            acked = self._acked.get(one.sequence, requested_at)
            assert acked >= requested_at, f"message {one.sequence} was redelivered after its ack"
            cancelled = self._cancelled.get(one.sequence, requested_at)
            assert cancelled >= requested_at or one.sequence in self.model.rejected_after_cancel, (
                f"message {one.sequence} was delivered after its cancellation"
            )

    # --- sending commands ---

    def _spawn(self, user: User) -> None:
        self._users[user] = None
        self.sim.world.after(0.0, lambda: self._advance(user, None))

    def _advance(self, user: User, result: Result | None) -> None:
        if user not in self._users:
            return
        try:
            step = next(user) if result is None else user.send(result)
        except StopIteration:
            del self._users[user]
            return
        if isinstance(step, msgspec.Struct):
            if self._uses_history:
                step = history_users.with_history(self, step)
            if self._uses_tasks:
                step = task_users.with_tasks(self, step)
            self._request(self._pick_node(), step, lambda got: self._advance(user, got))
        else:
            self.sim.world.after(step, lambda: self._advance(user, None))

    def _pick_node(self) -> SimNode:
        """Pick a node for a request: usually one that believes it leads, as a redirect would."""
        leaders = self.sim.leaders(self.gid)
        some = leaders if leaders and self.rng.random() < 0.9 else list(self.sim.nodes.values())
        return self.rng.choice(some)

    def _request(
        self, node: SimNode, command: msgspec.Struct, done: Callable[[Result], None]
    ) -> None:
        """Send `command` to `node`, and call `done` once, with the result or a timeout error."""
        world = self.sim.world
        self._numbers += 1
        number = self._numbers
        self._open[number] = node, done
        self._transmit(lambda: node.run_now(lambda: node.propose(self.gid, number, command, self)))
        world.after(RESPONSE_TIMEOUT_MS, lambda: self._finish(number, TIMED_OUT))

    def respond(self, request_id: int, status: int, body: Any) -> None:
        """Send a command's result to the simulated client. Implements `engine.ports.Sink`."""
        if request_id in self._open and isinstance(body, list) and any(d.on_disk for d in body):
            self._read_payloads(request_id, body)
        else:
            self._transmit(lambda: self._finish(request_id, (status, body)))

    def _read_payloads(self, request_id: int, taken: list[Delivered]) -> None:
        """Complete a receive result on the proposing node, as the queue service does."""
        node, damage = self._open[request_id][0], self.sim.payload_files.damage
        assert node.engine is not None
        wanted = [one.sequence for one in taken if one.on_disk]
        was_damaged, left = node.node_id in damage, node.left[self.gid]

        def read(found: Payloads) -> None:
            may_fail = was_damaged or node.node_id in damage or left != node.left[self.gid]
            complete = []
            for one in taken:
                if one.on_disk is None:
                    complete.append(one)
                elif one.sequence in found:
                    complete.append(with_payload(one, found[one.sequence]))
                    expected = with_payload(one, self.model.sent[one.sequence])
                    assert complete[-1] == expected, f"{complete[-1]} is not {expected}"
                else:
                    assert may_fail or not self.model.exists(one.sequence), (
                        f"{node.node_id} cannot read the payload of message {one.sequence}"
                    )
            self.counts["read_from_disk"] += len(found)
            self.respond(request_id, 200, complete)

        node.engine.payloads.reader.read(self.gid, wanted, read)

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""

    def _finish(self, number: int, result: Result) -> None:
        if number in self._open:
            _, done = self._open.pop(number)
            self.counts["unknown"] += result[0] == 504
            done(result)

    def _transmit(self, action: Callable[[], None]) -> None:
        faults = self.sim.net.faults
        if faults.loss == 0 or self.rng.random() >= LOSS_PROBABILITY:
            delay_ms = faults.delay_ms_min + self.rng.expovariate(1.0) * faults.delay_ms_mean
            self.sim.world.after(delay_ms, action)


def _compare(node: str, machine: QueueMachine, queue: QueueModel) -> None:
    """Assert that the queue is empty on `node`, and that its dead letters match the model."""
    assert machine.length(queue.name) == 0, f"{node}: queue {queue.name!r} is not empty"
    found = {
        letter.sequence: (
            letter.size, letter.tries, letter.died_ms, CAUSES[letter.failure.cause],
            letter.failure.reason, letter.failure.report,
        )
        for letter in machine.letters(queue.name)
    }  # fmt: skip
    expected = {
        at: (
            len(each.message.body), each.message.failed, each.since_ms, each.cause, each.reason,
            each.report,
        )
        for at, each in queue.dead.items()
    }  # fmt: skip
    assert found == expected, f"{node}: dead letters of {queue.name!r} are {found}, not {expected}"
