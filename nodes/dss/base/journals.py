"""A run's journal, as workers and nodes exchange it. See docs/internals/workflows.md.

Values are JSON texts, which the nodes do not interpret. Times are Unix times from the Raft log.
"""

from typing import Annotated, Any, Final, Literal

import msgspec

from dss.base.limits import (
    BODY_BYTES_MAX,
    DELAY_MS_MAX,
    REASON_CHARS_MAX,
    RUN_STEPS_MAX,
    STEP_NAME_CHARS_MAX,
)

PARENT_HEADER: Final = "dss-parent"
"""Marks a child. It has the id of the parent run, a space, and the parent's queue."""
STEP_ENTRIES_MAX: Final = 5 * RUN_STEPS_MAX
"""A step has several entries if it waits, or if it fails and is redriven."""
STEP_ARGUMENTS_MAX: Final = 12
"""How many digests of its arguments a step records."""
RECORD_BYTES_MAX: Final = 2 * BODY_BYTES_MAX
"""The values and children of one `run.record`, which is one command in the Raft log."""
TIME_MS_MAX: Final = 10**14
"""Bounds a time or a duration, so that a deadline is before the year 10000."""

StepName = Annotated[str, msgspec.Meta(min_length=1, max_length=STEP_NAME_CHARS_MAX)]
JsonText = Annotated[str, msgspec.Meta(max_length=BODY_BYTES_MAX)]
Count = Annotated[int, msgspec.Meta(ge=0, lt=2**53)]
type StepType = Literal["step", "gather", "signal", "sleep", "note"]
type StepState = Literal["waiting", "succeeded", "failed", "timed_out", "cancelled"]


class Step(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="entry", tag="step"):
    """A state that a step has reached. A later entry with the same name replaces it."""

    name: StepName
    """The step's name."""
    type: StepType
    """The step's type. A `note` is the worker's own bookkeeping, which no timeline shows."""
    state: StepState
    """`waiting`, or how the step has ended."""
    value: JsonText | None = None
    """The step's result, or null for none."""
    error: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)] | None = None
    """Why the step has failed, or null if it has not."""
    duration_ms: Annotated[int, msgspec.Meta(ge=0, le=DELAY_MS_MAX)] = 0
    """How long the step's function has run, in ms."""
    timeout_ms: Annotated[int, msgspec.Meta(ge=0, le=TIME_MS_MAX)] | None = None
    """For a step that waits, the time from `at_ms` to its deadline in ms, or null for none."""
    signal: Count | None = None
    """The `number` of the signal that the step has consumed, or null for none."""
    at_ms: Count = 0
    """When the entry was recorded, in ms. The node sets it."""
    arguments: Annotated[tuple[Count, ...], msgspec.Meta(max_length=STEP_ARGUMENTS_MAX)] = ()
    """Digests of the step's arguments, by which a worker notices a replay in another order."""


CONTINUED: Final = Step("dss:continued", "note", "succeeded")
"""The partition adds this to the journal of an ended child that its parent has sent again."""


class Signal(msgspec.Struct, frozen=True, omit_defaults=True, tag_field="entry", tag="signal"):
    """A value that was sent to the run."""

    name: str
    """The signal's name."""
    value: str
    """The value as JSON text."""
    hints: Any = None
    """What restores the types of the value in a Python worker, or null."""
    number: int = 0
    """The signal's position among all signals of the run, from 0."""
    at_ms: int = 0
    """When the signal was stored, in ms."""


class ChildOutcome(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """How one child has ended."""

    index: int
    """The child's position in its gather."""
    id: str
    """The child's task id."""
    state: str
    """The state in which the task has ended."""
    result: str | None = None
    """The result that the child's ack has stored, as JSON text, or null for none."""
    error: str | None = None
    """The reason of the child's failure, or null if there is none."""


class Outcomes(msgspec.Struct, frozen=True, tag_field="entry", tag="outcomes"):
    """The ends of some children. A child has at most one per round, and none after a success."""

    gather: str
    """The name of the gather."""
    round: int
    """The gather's round. A failure counts only in its own round."""
    children: list[ChildOutcome]
    """The children, in the order of their ends."""
    at_ms: int
    """When the parent has learned of these ends, in ms."""


class GatherState(msgspec.Struct, frozen=True):
    """What the partition knows about a gather."""

    total: int
    """The number of children."""
    unsent: int
    """How many of them the worker has yet to record in this round."""
    first_unsent: int
    """The index of the first such child, or `total` if there is none."""
    round: int
    """How often the gather has been retried."""
    is_done: bool
    """True if no child is unfinished, and no further one starts in this round."""


class RunState(msgspec.Struct, frozen=True, kw_only=True):
    """A run's counters, as of one entry of the Raft log."""

    writes: int
    """How many `run.record` requests the journal has had. The next one must state this number."""
    events: int
    """How many signals, finished gathers and cancellations the run has had."""
    now_ms: int
    """The log's Unix time in ms. The journal has every signal that was stored before it."""
    redrives: int
    """How often the run has been redriven."""
    is_cancelled: bool
    """True if the run has been cancelled, and must clean up."""
    gathers: dict[str, GatherState]
    """The gathers by name. A write has only its own, and a read has them only on its last page."""


class JournalPage(RunState, frozen=True, kw_only=True):
    """Entries of a run's journal, oldest first."""

    entries: list[Step | Signal | Outcomes]
    """The entries."""
    after: int
    """The cursor for the entries that follow."""
    has_more: bool
    """True if further entries exist. The counters are then newer than `entries`."""
