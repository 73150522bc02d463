"""Escapes control characters, so that text from clients cannot manipulate a terminal.

Escapes are written as in JSON. A JSON document therefore keeps its meaning in `escape_lines`.
"""

import json
import logging
import re
import traceback
from typing import Final

_CONTROLS: Final = re.compile(
    r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"
)
"""The C0 and C1 controls except tab and newline, and the characters that reorder or break lines."""


def escape_controls(text: str) -> str:
    """Return `text` as one line, in which every unprintable character is escaped."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else _escape(c) for c in text)


def escape_lines(text: str) -> str:
    """Escape the characters on which a terminal acts, but keep newlines and tabs."""
    return _CONTROLS.sub(lambda found: _escape(found[0]), text)


def _escape(character: str) -> str:
    return json.dumps(character)[1:-1]


def escape_client_logs() -> None:
    """Escape the records of the SDK and the integrations, whichever handlers receive them."""
    for name in ("client", "worker", "celery", "django", "flask"):
        logging.getLogger(f"dss.{name}").addFilter(_escape_record)


def _escape_record(record: logging.LogRecord) -> bool:
    """Escape a log record's message and traceback. This is a filter that accepts every record.

    A harmless record keeps its template and arguments, by which error trackers group records.
    """
    try:
        message = record.getMessage()
    except Exception:  # The handler reports bad arguments. A filter would raise in the caller.
        return True
    if not message.isprintable():
        record.msg, record.args = escape_controls(message), ()
    if record.exc_info and record.exc_info[1] is not None:
        text = "".join(traceback.format_exception(*record.exc_info)).rstrip("\n")
        if _CONTROLS.search(text):
            record.exc_text = escape_lines(text)  # Formatters use this instead of `exc_info`.
    return True


class EscapingFormatter(logging.Formatter):
    """Formats the records of any logger, and escapes them with `escape_lines`."""

    def format(self, record: logging.LogRecord) -> str:
        return escape_lines(super().format(record))
