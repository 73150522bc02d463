"""How a client asks for brief answers when it opens a stream (docs/streams.md).

A node that knows none passes over the header, so a client tells the forms apart by their fields.
"""

from __future__ import annotations

from typing import Any, Final

from dss.base.numbering import numbered

ANSWERS_HEADER: Final = "DSS-Answers"
BRIEF: Final = "brief"


def sent_ids(answer: dict[str, Any], count: int) -> list[str]:
    """Those of the `count` messages of a send's brief answer."""
    return numbered(f"{answer['partition']}-", answer["first"], count).split(" ")
