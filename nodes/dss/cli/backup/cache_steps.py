"""Reads the cache in the steps that keep it consistent with a backup's queues."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator
from typing import Final

from dss.base.control_keys import is_control_key, is_message_chunk
from dss.base.errors import Unavailable
from dss.base.limits import BACKUP_CHUNKS_MS_MAX
from dss.cli.backup.cache_export import CacheFetcher
from dss.cli.backup.renewal import renewing
from dss.cli.common.http import CliError, HttpClient, Problem
from dss.server.storage.cache_files import SavedValue

_HOLD_PATH: Final = "/v1/cache:hold-messages"


class CacheSteps:
    """Holds Celery's large messages (server/services/cache/message_holds.py), and reads the values.

    Within `holding`, read `control_state` and then `other_values`. Both raise Unavailable.
    """

    def __init__(self, client: HttpClient, fetcher: CacheFetcher) -> None:
        self._client = client
        self._fetcher = fetcher
        self._is_holding = False
        self._is_unprotected = False
        self._deadline_s = time.monotonic() + BACKUP_CHUNKS_MS_MAX / 1_000
        self._has_chunks = False

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        try:
            self._fetcher.request("POST", _HOLD_PATH, {"delta": 1})
            self._is_holding = True
        except CliError as error:
            # Cache nodes of an older release have no holds, and their partitions have no marks.
            self._is_unprotected = not (isinstance(error, Problem) and error.status in (404, 405))
        try:
            with renewing(self._renew):
                yield
        finally:
            self._release()

    def _renew(self) -> None:
        if self._is_holding:
            with contextlib.suppress(CliError):
                self._is_unprotected |= not self._change(0)

    def _release(self) -> None:
        if self._is_holding:
            self._is_holding = False
            with contextlib.suppress(CliError):  # The hold then expires.
                self._change(-1)

    def _change(self, delta: int) -> int:
        response = self._client.request("cache", "POST", _HOLD_PATH, {"delta": delta})
        return int(response.json()["holds"])

    def control_state(self) -> Iterator[SavedValue]:
        def is_wanted(key: str) -> bool:
            self._has_chunks |= is_message_chunk(key)
            return is_control_key(key)

        yield from self._fetcher.values(is_wanted)

    def other_values(self) -> Iterator[SavedValue]:
        if not self._has_chunks:
            yield from self._fetcher.values(lambda key: not is_control_key(key))
        else:
            # The chunks get a scan of their own, because the other values may take much longer.
            yield from self._fetcher.values(_is_chunk)
            self._check_hold()
            self._release()
            yield from self._fetcher.values(lambda key: not (is_control_key(key) or _is_chunk(key)))
        self._release()

    def _check_hold(self) -> None:
        self._renew()
        if self._is_unprotected or (self._is_holding and time.monotonic() > self._deadline_s):
            raise Unavailable(
                "large messages that were acknowledged during the backup may be missing, because "
                f"the cache was unreachable, or took over {BACKUP_CHUNKS_MS_MAX // 60_000} minutes"
            )


def _is_chunk(key: str) -> bool:
    return is_message_chunk(key) and not is_control_key(key)
