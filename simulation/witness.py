"""Checks that all replicas of a state machine produce the same results and the same state.

Each simulated node's state machine is wrapped in `Observed`, which reports each result to the Raft
group's checker, `Witness`. When the first replica applies a log entry, the entry and its results
are passed to the workload's checks. Every other replica must then produce identical results (state
machine safety).
"""

import hashlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import msgspec

from dss.server.core.machine import (
    CommandCodec,
    Machine,
    PiecewiseMachine,
    Result,
    SnapshotData,
    Wake,
)

_encode = msgspec.msgpack.Encoder().encode

STATE_EVERY = 64
"""The replicas' states are hashed and compared once per this many log entries."""


class EntryChecks(Protocol):
    """A workload's checks, which are called once for each log entry, in log order."""

    def leader_changed(self, index: int, log_ms: int) -> None: ...

    def level_raised(self, index: int, log_ms: int, level: int) -> None: ...

    def applied(
        self, index: int, log_ms: int, steps: Sequence[tuple[Any, Result, Sequence[Wake]]]
    ) -> None:
        """Check one Raft log entry.

        `steps` has one tuple (command, result, wakes) for each command in the entry. `wakes` holds
        the results of earlier, blocked requests that the command completed.
        """


class Witness:
    """Checks that all replicas in a Raft group produce the same results and state at each index."""

    def __init__(self, rules: EntryChecks) -> None:
        self.rules = rules
        self.top = 0
        self._results: dict[int, bytes] = {}
        self._states: dict[int, bytes] = {}

    def seen(self, node: str, index: int, results: bytes) -> bool:
        """Check that `node` got the same results for log entry `index` as the other replicas.

        Return True if `node` is the first replica to apply that entry.
        """
        digest = hashlib.blake2b(results, digest_size=8).digest()
        earlier = self._results.setdefault(index, digest)
        assert earlier == digest, f"{node} produced different results at index {index}"
        if index > self.top:
            self.top = index
            return True
        return False

    def state(self, node: str, index: int, data: bytes) -> None:
        digest = hashlib.blake2b(data, digest_size=8).digest()
        earlier = self._states.setdefault(index, digest)
        assert earlier == digest, f"{node} has a different state at index {index}"


class _Watched(list[Any]):
    """A list of commands that calls `after` each time the state machine has applied one of them."""

    def __init__(self, commands: Sequence[Any], after: Callable[[], None]) -> None:
        super().__init__(commands)
        self._after = after

    def __iter__(self) -> Iterator[Any]:
        for command in super().__iter__():
            yield command
            self._after()


class Observed:
    """Wraps a state machine, and reports its results for comparison with the other replicas'.

    The Raft group's `Witness` does the comparison. Implements `Machine`.
    """

    def __init__(self, node: str, inner: Machine, witness: Witness) -> None:
        self.codec: CommandCodec = inner.codec
        self.inner = inner
        self._node = node
        self._witness = witness
        self._wakes: list[Wake] = []

    def apply(self, index: int, log_ms: int, commands: Sequence[Any]) -> list[Result]:
        caused: list[list[Wake]] = []
        watched = _Watched(commands, lambda: caused.append(self._after_command()))
        results = self.inner.apply(index, log_ms, watched)
        assert len(caused) == len(results) == len(commands)
        caused[-1] += self.inner.take_wakes()  # wakes caused by the entry as a whole
        for wakes in caused:
            self._wakes.extend(wakes)
        comparable = list(map(self._comparable, results))
        if self._witness.seen(self._node, index, _encode((log_ms, comparable, caused))):
            steps = list(zip(commands, comparable, caused, strict=True))
            self._witness.rules.applied(index, log_ms, steps)
        if index % STATE_EVERY == 0:
            self._witness.state(self._node, index, self._state(log_ms))
        return results

    def _after_command(self) -> list[Wake]:
        """Return the wakes of the command that has just been applied."""
        return list(self.inner.take_wakes())

    def _comparable(self, result: Result) -> Result:
        """Return `result` in a form that must be equal on all replicas."""
        return result

    def _state(self, log_ms: int) -> bytes:
        """Return the state in a form that must be equal on all replicas."""
        return self.inner.snapshot()

    def take_wakes(self) -> list[Wake]:
        wakes, self._wakes = self._wakes, []
        return wakes

    def leader_changed(self, index: int, log_ms: int) -> None:
        self.inner.leader_changed(index, log_ms)
        self._wakes.extend(self.inner.take_wakes())
        if self._witness.seen(self._node, index, _encode((log_ms, "leader"))):
            self._witness.rules.leader_changed(index, log_ms)

    @property
    def level(self) -> int:
        return self.inner.level

    def set_level(self, index: int, log_ms: int, level: int) -> None:
        self.inner.set_level(index, log_ms, level)
        if self._witness.seen(self._node, index, _encode((log_ms, "level", level))):
            self._witness.rules.level_raised(index, log_ms, level)

    def next_due_ms(self) -> int | None:
        return self.inner.next_due_ms()

    def due(self, log_ms: int) -> list[Any]:
        return self.inner.due(log_ms)

    def checkpoint(self, logged_ms: int) -> Any | None:
        return self.inner.checkpoint(logged_ms)

    def clock_update(self, log_ms: int, wall_ms: int | None, own_ms: int = 0) -> Any | None:
        update = getattr(self.inner, "clock_update", None)
        return update(log_ms, wall_ms, own_ms) if update is not None else None

    def snapshot(self) -> bytes:
        return self.inner.snapshot()

    def restore(self, data: SnapshotData) -> None:
        self.inner.restore(data)

    def check_invariants(self) -> None:
        self.inner.check_invariants()


class ObservedInPieces(Observed):
    """An `Observed` wrapper for a state machine that can encode its snapshots incrementally."""

    def snapshot_rows(self) -> int:
        assert isinstance(self.inner, PiecewiseMachine)
        return self.inner.snapshot_rows()

    def snapshot_pieces(self) -> Iterator[bytes]:
        assert isinstance(self.inner, PiecewiseMachine)
        return self.inner.snapshot_pieces()
