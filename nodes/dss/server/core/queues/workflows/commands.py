"""The commands of workflows, and their results. Fields must not be renamed."""

from typing import Annotated, ClassVar, Final, Literal

import msgspec

from dss.base.journals import TIME_MS_MAX, Count, StepName
from dss.base.levels import WORKFLOWS_LEVEL
from dss.base.limits import BATCH_ITEMS_MAX, GATHER_CHILDREN_MAX
from dss.server.core.queues.commands import (
    Body,
    Counter,
    Delivery,
    MessageWithOptions,
    Name,
    Reason,
)
from dss.server.core.queues.workflows.runs import GATHER_ID_BYTES, SIGNAL_ID_BYTES, Parent

GatherId = Annotated[bytes, msgspec.Meta(min_length=GATHER_ID_BYTES, max_length=GATHER_ID_BYTES)]
Total = Annotated[int, msgspec.Meta(ge=1, le=GATHER_CHILDREN_MAX)]
Indexes = Annotated[tuple[Counter, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
type GatherAction = Literal["send", "retry", "cancel"]


class _Command(msgspec.Struct, frozen=True, omit_defaults=True):
    since_level: ClassVar[int] = WORKFLOWS_LEVEL


class NewEntry(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A step or a signal."""

    data: bytes
    value: bytes = b""
    """The data of a VALUE entry, or empty for none."""

    @property
    def size(self) -> int:
        return len(self.data) + len(self.value)


class NewPart(msgspec.Struct, frozen=True, array_like=True, gc=False):
    queue: Name
    incarnation: Counter
    partition: Counter
    indexes: Indexes
    data: bytes
    """The encoded list of their `MessageWithOptions`."""
    ordered_keys: tuple[bytes, ...] = ()
    """The `blocked_key` of the children, if the queue is ordered."""


class PartContent(msgspec.Struct, frozen=True, array_like=True):
    """The data of a PART entry."""

    indexes: tuple[int, ...]
    messages: bytes
    """See `NewPart.data`."""
    skipped: list[int]
    """The indexes that the gather already had."""


class GatherChange(msgspec.Struct, frozen=True, omit_defaults=True):
    name: StepName
    total: Total
    fail_fast: bool = True
    action: GatherAction = "send"
    parts: tuple[NewPart, ...] = ()


class Suspension(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True):
    """Ends the lease without using an attempt, and makes the run wait."""

    events: Count
    """The run's `events` as the worker has seen them. If there are more, the run does not wait."""
    until_ms: Annotated[int, msgspec.Meta(ge=0, le=TIME_MS_MAX)] | None = None
    """The Unix time at which the run resumes at the latest, in ms. Null for no deadline."""
    signals: bool = False
    """True if a signal resumes the run. The end of a gather and a cancellation always do."""


class RecordSteps(_Command, frozen=True, omit_defaults=True):
    """Append to the journal of a leased run, all or nothing. The result is a `RunState`."""

    queue: Name
    delivery: Delivery
    writes: Counter
    steps: Annotated[tuple[NewEntry, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    is_progress: bool = False
    """If True, the run gets all its attempts again."""
    gather: GatherChange | None = None
    suspend: Suspension | None = None

    @property
    def size(self) -> int:
        parts = self.gather.parts if self.gather else ()
        steps = sum([step.size for step in self.steps])
        return steps + sum([len(part.data) for part in parts])


class SignalRun(_Command, frozen=True, omit_defaults=True):
    """Append a signal to a run's journal, unless it has one with that id."""

    queue: Name
    sequence: Counter
    id: Annotated[bytes, msgspec.Meta(min_length=SIGNAL_ID_BYTES, max_length=SIGNAL_ID_BYTES)]
    entry: NewEntry


class Signalled(msgspec.Struct, frozen=True):
    """A signal that its run has."""

    duplicate: bool
    """True if the run already had a signal with this `dedup_id`, so that nothing was added."""


class SendChildren(_Command, frozen=True, omit_defaults=True):
    """Send those children of a part that their link has not sent in this round.

    Without `messages`, the children end in the state `end_as` instead. The result is `Cancelled`.
    """

    gather_id: GatherId
    parent: Parent
    total: Total
    round: Counter
    fence: Counter
    """A value of `closures` from before the proposer has confirmed that the children are needed."""
    queue: Name
    incarnation: Counter
    indexes: Indexes
    messages: Annotated[
        tuple[MessageWithOptions, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)
    ] = ()
    end_as: Literal["cancelled", "deleted"] | None = None
    """`cancelled` also applies to the children that have been sent."""
    reason: Reason = ""
    may_exist: bool = False
    """See `Gather.is_restored`."""

    def __post_init__(self) -> None:
        if len(self.messages) != (0 if self.end_as else len(self.indexes)):
            raise ValueError("each child needs a message, unless it is to end")
        if max(self.indexes) >= self.total:
            raise ValueError("an index is not below the total")


class ReportChildren(_Command, frozen=True, omit_defaults=True):
    """Store the outcomes that a gather lacks. The result is `Reported`."""

    sequence: Counter
    gather: StepName
    gather_id: GatherId
    pages: tuple[bytes, ...] = ()
    """Each is an encoded `OutcomePage`."""


class Reported(msgspec.Struct, frozen=True):
    is_needed: bool
    """False if the parent will never need the link again."""


class CloseLink(_Command, frozen=True, omit_defaults=True):
    """Delete a link, unless it has changed since it was reported."""

    gather_id: GatherId
    parent: Parent
    last_page: Counter | None = None
    """The newest page that the parent has stored. None if it needs nothing of the link."""


class SweepLink(_Command, frozen=True, omit_defaults=True):
    """End some of a link's children whose queue was deleted. The result is a `BulkResult`."""

    gather_id: GatherId


class ArchiveRun(_Command, frozen=True, omit_defaults=True):
    """Replace an ended run with its timeline. First end the run if its queue was deleted."""

    sequence: Counter
    timeline: Body


WORKFLOW_OPS: Final[dict[str, type[msgspec.Struct]]] = {
    "record_steps": RecordSteps,
    "signal_run": SignalRun,
    "send_children": SendChildren,
    "report_children": ReportChildren,
    "close_link": CloseLink,
    "sweep_link": SweepLink,
    "archive_run": ArchiveRun,
}
