"""Logs a warning once for each line of the application that causes it."""

import logging
import sys
from functools import lru_cache
from typing import Final

WARNINGS_REMEMBERED_MAX: Final = 1_024
_INTERMEDIARIES: Final = ("contextlib", "django", "django_redis", "dss")
_log = logging.getLogger("dss.django")


def warn_once(predicate: str) -> None:
    """Log the calling file and line, followed by `predicate`."""
    frame = sys._getframe()
    while frame.f_back and str(frame.f_globals.get("__name__")).split(".")[0] in _INTERMEDIARIES:
        frame = frame.f_back
    _warn(frame.f_code.co_filename, frame.f_lineno, predicate)


@lru_cache(WARNINGS_REMEMBERED_MAX)
def _warn(path: str, line: int, predicate: str) -> None:
    _log.warning("%s:%s %s", path, line, predicate)
