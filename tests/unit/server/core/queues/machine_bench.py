"""A test harness for `QueueMachine` that encodes every command and checks the invariants."""

from typing import Any

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.machine import join_items
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import (
    Configure,
    Delivered,
    Message,
    MessageWithOptions,
    QueueSettings,
    Receive,
    Send,
    SendWithOptions,
    SentWithOptions,
)
from dss.server.core.queues.machine import QueueMachine


class Bench:
    """A queue state machine with one queue, `jobs`. The test sets the time through `now_ms`.

    Each command also runs on a copy that was just restored from the machine's snapshot. Both must
    produce the same result and the same state. So must the replay of a receive, except for the
    result.
    """

    def __init__(self, **settings: Any) -> None:
        self.machine = QueueMachine(3)
        self.machine.set_level(0, 0, SERVED_LEVEL_MIN)
        self.now_ms = 1_000
        self.version = 1
        self.do(Configure("jobs", 1, 1, QueueSettings(**settings)))

    def do(self, command: Any) -> Any:
        codec = self.machine.codec
        payload = join_items(1, [codec.encode_item(1, command)])
        copy = restored(self.machine)
        follower = restored(self.machine) if isinstance(command, Receive) else None
        [result] = self.machine.apply(1, self.now_ms, codec.decode(payload))
        if follower is not None:
            follower.replay(1, self.now_ms, codec.decode(payload))
            assert follower.snapshot() == self.machine.snapshot()
        assert copy.apply(1, self.now_ms, codec.decode(payload)) == [result]
        assert copy.snapshot() == self.machine.snapshot()
        for machine in (self.machine, copy):
            machine.check_invariants()
        return result

    def change(self, **settings: Any) -> None:
        self.version += 1
        self.do(Configure("jobs", 1, self.version, QueueSettings(**settings)))

    def send(self, *bodies: bytes, **fields: Any) -> Any:
        return self.do(Send("jobs", 1, tuple(Message(body, **fields) for body in bodies)))

    def send_with_options(
        self, *bodies: bytes, key: str | None = None, **fields: Any
    ) -> SentWithOptions:
        messages = tuple(MessageWithOptions(Message(body, key=key), **fields) for body in bodies)
        status, result = self.do(SendWithOptions("jobs", 1, messages))
        assert status == 200, result
        assert isinstance(result, SentWithOptions)
        return result

    def receive(self, count: int = 1, queue: str = "jobs") -> list[Delivered]:
        status, result = self.do(Receive(queue, count))
        assert status == 200
        return list(result)

    def bodies(self, count: int = 10, queue: str = "jobs") -> list[bytes]:
        return [delivered.body for delivered in self.receive(count, queue)]

    def stats(self, queue: str = "jobs") -> dict[str, int]:
        stats = self.machine.stats(queue)
        assert stats is not None
        return stats


def spill(machine: QueueMachine) -> Payloads:
    """Remove and return the machine's buffered payloads, as the engine does when it spills them."""
    payloads = machine.payloads.copy()
    machine.payloads.evict(machine.payloads.newest)
    return payloads


def restored(machine: QueueMachine) -> QueueMachine:
    """Return a new machine that is loaded from a snapshot of `machine`."""
    copy = QueueMachine(machine.partition)
    copy.restore(machine.snapshot())
    return copy


def deliveries_of(*delivered: Delivered) -> tuple[tuple[int, int], ...]:
    """Return the (sequence, receipt number) pairs that identify these deliveries in a command."""
    return tuple((one.sequence, one.receipt_number) for one in delivered)
