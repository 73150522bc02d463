"""What a consumer can report about a failed attempt, besides its reason."""

from typing import Annotated, Final

import msgspec

from dss.base.limits import NAME_BYTES_MAX, REASON_CHARS_MAX, RETRIES_KEPT, TRACEBACK_CHARS_MAX

_Text = Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]
_Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class RetriedAttempt(msgspec.Struct, frozen=True, gc=False):
    """A failed attempt after which its task was requeued."""

    number: _Number
    """The number of the attempt, from 1."""
    started_at_ms: _Number
    """The Unix time at which the attempt has started, in ms, or 0 if that is unknown."""
    host: _Text
    """The name of the consumer's machine."""
    pid: _Number
    """The id of the consumer's process."""
    cause: Annotated[int, msgspec.Meta(ge=0, le=4)]
    """1 after a nack, and 2 after an expired lease."""
    reason: Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]
    """The failure reason."""
    exception: _Text
    """The dotted path of the error's class."""
    traceback: Annotated[str, msgspec.Meta(max_length=TRACEBACK_CHARS_MAX)]
    """The stack of the error, unless later attempts have displaced it."""


class FailureReport(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """Where an attempt has failed. It is stored from feature level 5, and ignored below."""

    traceback: Annotated[str, msgspec.Meta(max_length=TRACEBACK_CHARS_MAX)] = ""
    """The stack of the error. Equal reports are stored once, so the error's own text belongs in
    `reason`.
    """
    worker: _Text = ""
    """The name of the consumer's client."""
    host: _Text = ""
    """The name of the consumer's machine."""
    pid: Annotated[int, msgspec.Meta(ge=0, lt=2**32)] = 0
    """The id of the consumer's process."""
    exhausted: bool = False
    """True if the consumer rejects the message because it has used all of its attempts."""
    exception: _Text = ""
    """The dotted path of the error's class. It is ignored below feature level 8."""
    retries: Annotated[tuple[RetriedAttempt, ...], msgspec.Meta(max_length=RETRIES_KEPT)] = ()
    """For the nodes' own use. It is ignored in a request, and absent from a response."""


NO_REPORT: Final = FailureReport()
