"""The worker's copy of a run's journal, indexed for a replay. It makes no requests."""

from collections import defaultdict
from dataclasses import dataclass, field
from typing import Final

import msgspec

from dss.base.journals import CONTINUED, ChildOutcome, GatherState, Outcomes, Signal, Step
from dss.base.task_states import TaskState

RUN_CANCELLED: Final = "the run was cancelled"
ABANDONED: Final = "the workflow no longer waits for it"
"""The two values of `error` in an entry whose state is `cancelled`."""
_FAILURE_NOTE: Final = "dss:failed"
_DEFERRAL_NOTE: Final = "dss:unreadable"


class FailureNote(msgspec.Struct, frozen=True, omit_defaults=True):
    """What has made the run a dead letter. It takes effect when the run has more `redrives`."""

    redrives: int
    steps: list[str] = []
    """The steps to run again."""
    signal: int | None = None
    """The number of a signal to skip if it still cannot be read."""

    def as_step(self) -> Step:
        return _note(_FAILURE_NOTE, self)


class DeferralNote(msgspec.Struct, frozen=True):
    """The delivery in which a worker has first left the run to others."""

    redrives: int
    deliveries: int

    def as_step(self) -> Step:
        return _note(_DEFERRAL_NOTE, self)


def _note(name: str, content: msgspec.Struct) -> Step:
    return Step(name, "note", "succeeded", msgspec.json.encode(content).decode())


@dataclass(slots=True)
class Children:
    """The known outcomes of one gather."""

    successes: dict[int, ChildOutcome] = field(default_factory=dict)
    failures: dict[int, dict[int, ChildOutcome]] = field(default_factory=dict)
    """The other outcomes by round and index, in the order of their arrival."""
    last_at_ms: int = 0


class Journal:
    """The latest entry of each step, the unconsumed signals, and the outcomes of children."""

    def __init__(self) -> None:
        self.steps: dict[str, Step] = {}
        self.positions: dict[str, int] = {}
        """The order in which the latest entries of the steps were recorded."""
        self.gathers: dict[str, GatherState] = {}
        self.plans: dict[str, str] = {}
        """The latest value of each gather's entries. A redrive keeps it."""
        self.children: defaultdict[str, Children] = defaultdict(Children)
        self.outcome_count = 0
        self.skippable_signals: set[int] = set()
        self.deferral: DeferralNote | None = None
        """The note of the deferrals since the run's last progress, if there were any."""
        self.redrives = 0
        self.is_cancelled = False
        self.now_ms = 0
        """A time of the log before which this copy has every signal."""
        self.version = 0
        """Changes whenever a wait may have ended."""
        self._count = 0
        self._signals: dict[int, Signal] = {}
        self._unconsumed: defaultdict[str, dict[int, Signal]] = defaultdict(dict)

    def drop_values(self) -> None:
        """Free the memory of the entries, because the execution has ended."""
        for index in (self.steps, self.children, self._signals, self._unconsumed):
            index.clear()

    def next_signal(self, name: str) -> Signal | None:
        """Return the oldest signal with this name that no step has consumed."""
        return next(iter(self._unconsumed[name].values()), None)

    def signal(self, number: int) -> Signal:
        return self._signals[number]

    def add_signal(self, signal: Signal) -> None:
        self._signals[signal.number] = signal
        self._unconsumed[signal.name][signal.number] = signal

    def consume(self, number: int) -> None:
        self._unconsumed[self._signals[number].name].pop(number, None)

    def _unconsume(self, number: int) -> None:
        signal = self._signals[number]
        unconsumed = self._unconsumed[signal.name] | {number: signal}
        self._unconsumed[signal.name] = dict(sorted(unconsumed.items()))
        self.version += 1

    def add_outcomes(self, outcomes: Outcomes) -> None:
        children = self.children[outcomes.gather]
        children.last_at_ms = outcomes.at_ms
        self.outcome_count += len(outcomes.children)
        for child in outcomes.children:
            if child.state == TaskState.SUCCEEDED:
                children.successes[child.index] = child
            else:
                children.failures.setdefault(outcomes.round, {})[child.index] = child

    def add_step(self, step: Step) -> None:
        if step.type == "note":
            self._add_note(step)
            return
        earlier = self.steps.get(step.name)
        if earlier is not None and earlier.signal is not None:
            self._unconsume(earlier.signal)  # The wait lost a race, so its code never saw it.
        if step.signal is not None:
            self.consume(step.signal)
        if step.type == "gather" and step.value is not None:
            self.plans[step.name] = step.value
        self._count += 1
        self.steps[step.name] = step
        self.positions[step.name] = self._count
        self.deferral = None

    def _add_note(self, note: Step) -> None:
        if note.name == _DEFERRAL_NOTE:
            deferral = msgspec.json.decode(note.value or "", type=DeferralNote)
            self.deferral = deferral if deferral.redrives == self.redrives else None
        elif note.name == CONTINUED.name:
            for name, step in list(self.steps.items()):
                # The end of the run has cancelled the children of a waiting gather.
                is_cut_short = step.type == "gather" and step.state == "waiting"
                if is_cut_short or (step.state == "cancelled" and step.error == RUN_CANCELLED):
                    del self.steps[name]
        elif note.name == _FAILURE_NOTE:
            failure = msgspec.json.decode(note.value or "", type=FailureNote)
            if failure.redrives < self.redrives:
                for name in failure.steps:
                    self.steps.pop(name, None)
                if failure.signal is not None:
                    self.skippable_signals.add(failure.signal)
