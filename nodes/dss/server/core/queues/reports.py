"""What a consumer can report about a failed attempt, besides its reason."""

from typing import Annotated

import msgspec

from dss.base.limits import NAME_BYTES_MAX, TRACEBACK_CHARS_MAX

_Text = Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]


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
