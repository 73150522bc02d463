"""The journal in which the application records what it experiences, for the judge."""

import os
import time
from functools import cache
from typing import Any, Literal

import msgspec

Kind = Literal["ok", "error", "accepted", "ran", "wrong", "leased"]


class Lease(msgspec.Struct, frozen=True, gc=False):
    """A delivery from the limited queue, as its consumer observed it."""

    key: str
    requested_s: float
    received_s: float
    finished_s: float
    """The consumer did not release the message before this time."""


class Event(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """One line of the journal. Times are on the monotonic clock, which all processes share."""

    at_s: float
    actor: str
    """A running workload, as `workload/client/route`."""
    kind: Kind
    """`ok` and `error` end a step of the workload. `accepted` means that DSS has confirmed a piece
    of work, and `ran` that the work was executed. `wrong` reports a wrong result.
    """
    subject: str = ""
    """The id of the work, or the class of the error."""
    detail: str = ""
    """The id of the work's message, or the text of the error."""
    due_s: float = 0.0
    """The earliest time at which accepted work may run."""
    lease: Lease | None = None


@cache
def _journal() -> int:
    return os.open(os.environ["CHAOS_JOURNAL"], os.O_WRONLY | os.O_APPEND)


def record(actor: str, kind: Kind, subject: str = "", detail: str = "", **fields: Any) -> None:
    """Append an event with a single write, so that threads and processes can share the journal."""
    event = Event(time.monotonic(), actor, kind, subject, detail, **fields)
    os.write(_journal(), msgspec.json.encode(event) + b"\n")
