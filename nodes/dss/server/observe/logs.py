"""Structured logs: one line per event on standard error, as text or as JSON.

    log = logging.getLogger("dss.raft")
    event(log, "role_changed", group=1, role="leader", term=3, reason="won 2 of 3 votes")

Secrets are redacted: fields whose names suggest a secret, credentials in URLs, bearer tokens and
session ids.
"""

import logging
import re
import sys
import time
import traceback
from collections.abc import Mapping
from typing import Any, Final, TextIO

import msgspec

from dss.base.escapes import escape_lines
from dss.base.redaction import MASK
from dss.base.redaction import redact as redact_text

LEVELS: Final = {
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warning": logging.WARNING,
    "error": logging.ERROR,
}
AUDIT_LOGGER: Final = "dss.audit"
"""The logger of the audit log, which LOG_LEVEL cannot turn off."""
_FIELDS: Final = "dss_fields"
_SECRET_NAME: Final = re.compile(r"secret|password|passwd|authorization|credential|api_?key", re.I)
_URL_USER: Final = re.compile(r"(\w+://)[^/\s@]+@")
_BEARER: Final = re.compile(r"(\bbearer\s+)(?!token\b)[^\s'\"\\]+", re.I)
_PLAIN: Final = re.compile(r"[^\s\"=\\\x00-\x1f\x7f]+")


def configure(
    level: str = "info", fmt: str = "text", *, node_id: str = "", stream: TextIO | None = None
) -> None:
    """Send all log records of this process to standard error, one line per record.

    Args:
        level: `debug`, `info`, `warning` or `error`.
        fmt: `text` or `json`.
        node_id: included in every line.
    """
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(_JsonFormatter(node_id) if fmt == "json" else _TextFormatter(node_id))
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(max(LEVELS[level], logging.INFO))
    logging.getLogger("dss").setLevel(LEVELS[level])
    logging.getLogger(AUDIT_LOGGER).setLevel(logging.INFO)


def event(
    logger: logging.Logger, name: str, /, *, level: int = logging.INFO, **fields: Any
) -> None:
    """Log a structured event. `name` is a stable snake_case name; variable data goes in fields."""
    if logger.isEnabledFor(level):
        logger.log(level, name, extra={_FIELDS: fields})


def log_unexpected(logger: logging.Logger, where: str, error: BaseException, **fields: Any) -> None:
    """Log an unexpected exception that the node survived, with the file and line that raised it."""
    frames = traceback.extract_tb(error.__traceback__)
    location = f"{frames[-1].filename}:{frames[-1].lineno}" if frames else "?"
    kind = type(error).__name__
    event(
        logger, "unexpected_error", level=logging.ERROR,
        where=where, error=f"{kind}: {error}", at=location, **fields,
    )  # fmt: skip


def redact(fields: Mapping[str, Any]) -> dict[str, Any]:
    """Return a copy of `fields` with secrets masked.

    A `token` field is masked only if it is text. A numeric one is a fencing token, not a
    credential.
    """
    clean: dict[str, Any] = {}
    for key, value in fields.items():
        secret = _SECRET_NAME.search(key) or ("token" in key and isinstance(value, str | bytes))
        if secret:
            clean[key] = MASK
        elif isinstance(value, str):
            clean[key] = _masked(value)
        elif isinstance(value, Mapping):
            clean[key] = redact(value)
        elif isinstance(value, list | tuple):
            clean[key] = [_masked(each) if isinstance(each, str) else each for each in value]
        else:
            clean[key] = value
    return clean


def _masked(text: str) -> str:
    return _BEARER.sub(rf"\1{MASK}", _URL_USER.sub(rf"\1{MASK}@", redact_text(text)))


class _BaseFormatter(logging.Formatter):
    def __init__(self, node_id: str) -> None:
        super().__init__()
        self._node_id = node_id

    def _fields(self, record: logging.LogRecord) -> dict[str, Any]:
        """Return the record's redacted fields, plus its traceback if it has one."""
        fields = redact(getattr(record, _FIELDS, {}))
        if record.exc_info and record.exc_info[1] is not None:
            lines = traceback.format_exception(record.exc_info[1])
            fields["traceback"] = _masked("".join(lines).rstrip())
        return fields

    @staticmethod
    def _time(record: logging.LogRecord) -> str:
        second = time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
        return f"{second}.{int(record.msecs):03d}Z"


class _TextFormatter(_BaseFormatter):
    def format(self, record: logging.LogRecord) -> str:
        name = record.name.removeprefix("dss.")
        parts = [self._time(record), record.levelname.lower(), self._node_id, name]
        message = _masked(record.getMessage())
        parts.append(message.replace("\n", "\\n"))
        parts.extend(f"{key}={_text(value)}" for key, value in self._fields(record).items())
        return escape_lines(" ".join(part for part in parts if part))


class _JsonFormatter(_BaseFormatter):
    def format(self, record: logging.LogRecord) -> str:
        line: dict[str, Any] = {
            "time": self._time(record),
            "level": record.levelname.lower(),
            "node": self._node_id,
            "logger": record.name,
            "event": _masked(record.getMessage()),
        }
        for key, value in self._fields(record).items():
            line[f"field_{key}" if key in line else key] = value
        return escape_lines(msgspec.json.encode(line, enc_hook=repr).decode())


def _text(value: Any) -> str:
    """Format a field value for a text log line. Ambiguous or multi-line values are JSON-quoted."""
    if isinstance(value, str):
        return value if _PLAIN.fullmatch(value) else msgspec.json.encode(value).decode()
    if value is None or isinstance(value, bool | int | float):
        return str(value).lower() if isinstance(value, bool) else str(value)
    return msgspec.json.encode(value, enc_hook=repr).decode()
