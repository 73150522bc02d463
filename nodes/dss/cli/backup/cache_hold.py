"""A backup's hold on the cache (server/services/cache/backup_holds.py), and the order of reads."""

import contextlib
import time
from collections.abc import Iterator
from typing import Any, Final

import msgspec

from dss.base.control_keys import is_deleted_by_tasks, is_finished_chord, is_needed_by_tasks
from dss.base.errors import Unavailable
from dss.base.limits import BACKUP_COPIES_MS_MAX
from dss.cli.backup.cache_export import CacheFetcher
from dss.cli.backup.partition_marks import PartitionMarks
from dss.cli.backup.renewal import renewing
from dss.cli.common.http import CliError, HttpClient
from dss.server.storage.cache_files import SavedValue

_HOLDS_PATH: Final = "/v1/backups/holds"


class CacheHold:
    """Reads the cache values that fit the partitions' marks. Enter `holding` before those begin."""

    def __init__(self, client: HttpClient, fetcher: CacheFetcher, marks: PartitionMarks) -> None:
        self._client = client
        self._fetcher = fetcher
        self._marks = marks
        self._copies_after: int | None = None
        """The number of the newest copy before the hold began, or None without a hold."""
        self._has_lapsed = False
        self._deadline_s = time.monotonic() + BACKUP_COPIES_MS_MAX / 1_000

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        # Without a hold, the backup is incomplete only if the cache has something to hold.
        with contextlib.suppress(CliError):
            holds = self._fetcher.request("POST", _HOLDS_PATH, {"delta": 1}).json()
            self._copies_after = holds["copies"]
        try:
            with renewing(self._renew):
                yield
        finally:
            self._release()

    def _renew(self) -> None:
        if self._copies_after is not None:
            with contextlib.suppress(CliError):
                self._has_lapsed |= not self._change({"delta": 0})["holds"]

    def _release(self) -> None:
        after, self._copies_after = self._copies_after, None
        # After a lapse, the remaining holds are those of other backups.
        if after is not None and not self._has_lapsed:
            with contextlib.suppress(CliError):  # The hold then expires.
                self._change({"delta": -1, "free_after": after})

    def _change(self, body: dict[str, int]) -> Any:
        return self._client.request("cache", "POST", _HOLDS_PATH, body).json()

    def values(self) -> Iterator[SavedValue]:
        """Yield the values to save, or raise Unavailable."""
        if not self._marks.is_supported:
            yield from self._fetcher.values()
            return
        # These get a scan of their own, because the others may take longer than a copy lasts. A
        # chord may have sent its body after the seal, so its requeued tasks must finish it again.
        needs_hold = False
        for saved in self._fetcher.values(is_needed_by_tasks):
            needs_hold |= is_deleted_by_tasks(saved.key) or is_finished_chord(saved.key)
            if not is_finished_chord(saved.key):
                yield saved
        for saved in self._copies():
            needs_hold = True
            yield saved
        has_held = self._copies_after is not None and not self._has_lapsed
        if needs_hold and not (has_held and time.monotonic() < self._deadline_s):
            raise Unavailable(
                "chords and large messages that ended during the backup may be missing: the cache "
                "was unreachable or full, runs an older release, or took over "
                f"{BACKUP_COPIES_MS_MAX // 60_000} minutes to list"
            )
        self._release()
        yield from self._fetcher.values(lambda key: not is_needed_by_tasks(key))

    def _copies(self) -> Iterator[SavedValue]:
        """Yield the values that were deleted since the hold began."""
        after, request = self._copies_after, self._fetcher.request
        if after is None:
            return
        try:
            holds = request("POST", _HOLDS_PATH, {"delta": 0}).json()
            self._has_lapsed |= not holds["holds"] or holds["copies"] < after
            while after < holds["copies"]:
                wanted = {"after": after, "through": holds["copies"]}
                body = request("POST", "/v1/backups/copies", wanted).body
                found = msgspec.msgpack.decode(body, type=list[SavedValue | None])
                for copy in filter(None, found):
                    yield msgspec.msgpack.decode(copy.value, type=SavedValue)
                after += len(found)
        except CliError as error:
            raise Unavailable(str(error)) from error
