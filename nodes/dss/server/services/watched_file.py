"""Reloads a setting, such as the API tokens or the cluster secret, when its file changes.

Kubernetes updates a mounted Secret by swapping a symbolic link, while other tools rewrite the file.
Polling `stat` detects both. If the new content is invalid, the node logs one error and keeps the
previous value.

An editor may truncate or remove a file before it writes the new content. A file therefore counts as
emptied only after it has been empty or missing in EMPTY_POLLS consecutive polls.
"""

import asyncio
import logging
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Final

from dss.base.errors import ConfigProblem
from dss.base.tasks import BackgroundService, supervised
from dss.server.common.internal_limits import SETTING_FILE_BYTES_MAX, SETTING_FILE_POLL_S

EMPTY_POLLS: Final = 3

log = logging.getLogger("dss.node")


class WatchedFile(BackgroundService):
    """Polls a file, and calls `on_change` with its text whenever the text changes.

    The node stays ready if the file breaks, because the last valid value stays in use.

    Args:
        name: the setting's environment variable, for log messages.
        on_change: applies the text and returns True if the setting changed. It may raise
            ConfigProblem, which is logged, to keep the previous value.
        parse: converts the text for `on_change`, in a thread. It may raise ConfigProblem too.
        on_empty: called when the file has been emptied or deleted. Without it, an empty text goes
            to `on_change`, and a missing file is an error that keeps the previous value.
    """

    def __init__(
        self,
        name: str,
        path: str,
        on_change: Callable[[Any], bool],
        *,
        parse: Callable[[str], object] = str,
        on_empty: Callable[[], object] | None = None,
        poll_s: float = SETTING_FILE_POLL_S,
    ) -> None:
        super().__init__()
        self._name = name
        self._path = Path(path)
        self._on_change = on_change
        self._parse = parse
        self._on_empty = on_empty
        self._empty_polls = 0
        self._is_rejected = False
        self._poll_s = poll_s
        self._stamp: tuple[int, int, int] | None = None
        self._text: str | None = None
        self._problem = ""

    @property
    def is_failing(self) -> bool:
        """True if the file is invalid or unreadable, so that the previous value is in use."""
        return self._is_rejected or bool(self._problem)

    @supervised
    async def _run(self) -> None:
        while True:
            try:
                await self._apply(await asyncio.to_thread(self._read))
                self._problem = ""
            except ConfigProblem as problem:
                self._is_rejected = True
                self._report(problem.message)
            except (OSError, UnicodeDecodeError) as error:
                reason = getattr(error, "strerror", None) or "it is not UTF-8 text"
                self._report(f"{self._name}_FILE: {self._path} cannot be read: {reason}.")
            await asyncio.sleep(self._poll_s)

    async def _apply(self, changed_text: str | None) -> None:
        if self._on_empty is not None and not self._text:
            self._empty_polls += 1
            if self._empty_polls == EMPTY_POLLS:
                self._is_rejected = False
                self._on_empty()
        elif changed_text is not None:
            self._empty_polls = 0
            if self._on_change(await asyncio.to_thread(self._parse, changed_text)):
                log.info("%s: reloaded from %s", self._name, self._path)
            self._is_rejected = False

    def _read(self) -> str | None:
        """Return the file's text if it has changed since the previous call, else None."""
        try:
            return self._read_if_changed()
        except FileNotFoundError:
            if self._on_empty is None:
                raise
            self._stamp, self._text = None, ""
            return None

    def _read_if_changed(self) -> str | None:
        status = os.stat(self._path)
        stamp = (status.st_mtime_ns, status.st_size, status.st_ino)
        if stamp == self._stamp:
            return None
        with open(self._path, "rb") as file:
            text = file.read(SETTING_FILE_BYTES_MAX + 1).decode("utf-8-sig").rstrip()
        self._stamp = stamp
        if text == self._text:
            return None
        self._text = text
        return text

    def _report(self, problem: str) -> None:
        if problem != self._problem:  # log each problem once, not on every poll
            self._problem = problem
            log.error("%s The node keeps the previous value.", problem)
