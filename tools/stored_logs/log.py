"""The log that a case writes."""

from typing import Any, Final

import msgspec

from tools.stored_logs.model import Step, apply_step

START_MS: Final = 1_000_000


class Log:
    """Appends entries, and applies each one to a state machine of the recording release.

    Attributes:
        newest: the feature level that is being recorded. A case raises the log no higher.
        now_ms: the log time of the next entry.
    """

    def __init__(self, machine: Any, newest: int) -> None:
        self.machine = machine
        self.newest = newest
        self.now_ms = START_MS
        self.steps: list[Step] = []

    @property
    def level(self) -> int:
        return int(self.machine.level)

    def do(self, op: str, /, **args: Any) -> Any:
        """Append a command as the release encodes it, and return the body of its result."""
        codec = self.machine.codec
        command = codec.decode_args(op, msgspec.msgpack.encode(args))
        return self._append_command(codec.encode_item(0, command))

    def forward(self, op: str, /, **args: Any) -> Any:
        """Append a command of a newer node, whose unknown fields the leader logs but ignores."""
        return self._append_command(msgspec.msgpack.encode((0, op, args)))

    def wait(self, duration_ms: int) -> None:
        """Let time pass, and append the commands that the leader proposes for its timers."""
        self.now_ms += duration_ms
        for command in self.machine.due(self.now_ms):
            self._append_command(self.machine.codec.encode_item(0, command))

    def elect(self) -> None:
        self._append(Step(self.now_ms))

    def raise_to(self, level: int) -> None:
        if level > self.level:
            self._append(Step(self.now_ms, level=level))

    def upgrade(self) -> None:
        """Take a snapshot, and raise the log to the level that is being recorded."""
        self.snapshot()
        self.raise_to(self.newest)

    def snapshot(self) -> None:
        # The releases after level 7 write no snapshot below that level.
        if self.newest <= 7 or self.level >= 7:
            self.steps[-1].snapshot = self.machine.snapshot()

    def _append_command(self, item: bytes) -> Any:
        payload = b"\x91" + item
        [command] = self.machine.codec.decode(payload)
        assert self.machine.codec.level_of(command) <= self.level, f"a leader refuses {command}"
        [(_, body)] = self._append(Step(self.now_ms, payload))["results"]
        return body

    def _append(self, step: Step) -> dict[str, Any]:
        self.steps.append(step)
        step.observed = apply_step(self.machine, len(self.steps), step)
        self.machine.check_invariants()
        return step.observed
