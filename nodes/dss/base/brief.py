"""How a client asks for brief answers when it opens a stream (docs/streams.md).

A node that knows none passes over the header, so a client tells the forms apart by their fields.
"""

from __future__ import annotations

from typing import Final

ANSWERS_HEADER: Final = "DSS-Answers"
BRIEF: Final = "brief"
