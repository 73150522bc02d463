"""Simulated time and a faulty network, without asyncio or a real clock.

Time is a heap of scheduled actions. All randomness derives from one seed, so the same seed always
produces the same sequence of events.

The network can lose, delay, reorder and duplicate a message, or replay it much later. Links can be
slow, or cut by a one-way, full or partial partition. As with TCP, the two ends may be notified of a
cut link after a delay (chaos.py).
"""

import hashlib
import heapq
import random
from collections.abc import Callable
from typing import Any, Final

Action = Callable[[], None]

REPLAYABLE_MAX: Final = 500
"""How many old messages the network keeps for replay. Newer ones replace them at random."""


class World:
    """The simulated clock and event queue. Times are in milliseconds, as floats."""

    def __init__(self, seed: int) -> None:
        self.seed = seed
        self.now = 0.0
        self.steps = 0
        self._heap: list[tuple[float, int, Action]] = []
        self._seq = 0
        self._trace = hashlib.blake2b(digest_size=16)

    def rng(self, name: str) -> random.Random:
        """Return an independent random generator for `name`, derived from the seed.

        Adding a draw to one generator does not change the values of any other.
        """
        digest = hashlib.blake2b(f"{self.seed}/{name}".encode(), digest_size=8).digest()
        return random.Random(int.from_bytes(digest, "big"))

    def after(self, delay_ms: float, action: Action) -> None:
        self._seq += 1
        heapq.heappush(self._heap, (self.now + max(0.0, delay_ms), self._seq, action))

    def run_until(self, end_ms: float) -> None:
        """Run every action that is due by `end_ms`, and advance the clock to that time."""
        while self._heap and self._heap[0][0] <= end_ms:
            self.now, _, action = heapq.heappop(self._heap)
            self.steps += 1
            action()
        self.now = end_ms

    def trace(self, *values: object) -> None:
        """Add an event and its time to the hash that shows whether two runs are identical."""
        self._trace.update(repr((round(self.now, 6), values)).encode())

    @property
    def trace_hash(self) -> str:
        return self._trace.hexdigest()


class Net:
    """A datagram network between named nodes, with fault injection.

    Args:
        deliver: called with (sender, receiver, payload) when a datagram arrives.
    """

    def __init__(
        self, world: World, deliver: Callable[[str, str, Any], None], *, faults: NetFaults
    ) -> None:
        self._world = world
        self._deliver = deliver
        self._rng = world.rng("net")
        self.faults = faults
        self._cut: dict[tuple[str, str], None] = {}
        self._slow: dict[tuple[str, str], float] = {}
        self._old: list[tuple[str, str, Any]] = []
        self.sent = self.lost = self.doubled = self.delivered = self.replayed = 0

    def send(self, sender: str, receiver: str, payload: Any) -> None:
        rng, faults = self._rng, self.faults
        self.sent += 1
        if rng.random() < faults.loss:
            self.lost += 1
            return
        copies = 1
        if rng.random() < faults.duplication:
            self.doubled += 1
            copies = 2
        for _ in range(copies):
            delay = faults.delay_ms_min + rng.expovariate(1.0) * faults.delay_ms_mean
            if rng.random() < faults.clog:
                delay += rng.uniform(0.0, faults.clog_ms)
            if self._slow:
                delay += self._slow.get((sender, receiver), 0.0)
            self._world.after(delay, lambda: self._arrive(sender, receiver, payload))
        if faults.replay:
            self._replay(sender, receiver, payload)

    def _replay(self, sender: str, receiver: str, payload: Any) -> None:
        """Occasionally redeliver an old datagram, and remember this one for a later replay."""
        rng, old = self._rng, self._old
        if old and rng.random() < self.faults.replay:
            self.replayed += 1
            frame = rng.choice(old)
            self._world.after(rng.uniform(0.0, 1_000.0), lambda: self._arrive(*frame))
        if len(old) < REPLAYABLE_MAX:
            old.append((sender, receiver, payload))
        elif rng.random() < 0.05:
            old[rng.randrange(REPLAYABLE_MAX)] = (sender, receiver, payload)

    def _arrive(self, sender: str, receiver: str, payload: Any) -> None:
        # Check on arrival, so that a cut also drops the datagrams that are in flight.
        if (sender, receiver) in self._cut:
            self.lost += 1
            return
        self.delivered += 1
        self._deliver(sender, receiver, payload)

    def cut(self, sender: str, receiver: str) -> None:
        """Drop all datagrams from `sender` to `receiver`. The other direction is unaffected."""
        self._cut[(sender, receiver)] = None

    def slow(self, sender: str, receiver: str, by_ms: float) -> None:
        """Add `by_ms` of delay to datagrams from `sender` to `receiver`, in that direction only."""
        self._slow[(sender, receiver)] = by_ms

    def heal(self) -> None:
        self._cut.clear()
        self._slow.clear()

    def is_cut(self, one: str, other: str) -> bool:
        return (one, other) in self._cut or (other, one) in self._cut


class NetFaults:
    """Fault probabilities per datagram, and delays in ms. The defaults are a healthy network."""

    def __init__(
        self,
        *,
        loss: float = 0.0,
        duplication: float = 0.0,
        clog: float = 0.0,
        clog_ms: float = 0.0,
        delay_ms_min: float = 0.05,
        delay_ms_mean: float = 0.2,
        replay: float = 0.0,
    ) -> None:
        self.loss = loss
        self.duplication = duplication
        self.clog = clog
        self.clog_ms = clog_ms
        self.delay_ms_min = delay_ms_min
        self.delay_ms_mean = delay_ms_mean
        self.replay = replay

    @classmethod
    def drawn(cls, rng: random.Random) -> NetFaults:
        """Draw a random mix of faults. Each kind is disabled in about half of all seeds."""

        def maybe(value: float) -> float:
            return value if rng.random() < 0.5 else 0.0

        return cls(
            loss=maybe(rng.uniform(0.0, 0.2)),
            duplication=maybe(rng.uniform(0.0, 0.2)),
            clog=maybe(rng.uniform(0.0, 0.05)),
            clog_ms=rng.uniform(50.0, 2_000.0),
            delay_ms_min=rng.uniform(0.05, 2.0),
            delay_ms_mean=rng.choice([0.2, 2.0, 10.0, 40.0]),
            replay=maybe(rng.uniform(0.0, 0.05)),
        )
