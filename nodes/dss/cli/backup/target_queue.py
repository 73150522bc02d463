"""The requests of `dss queue restore`. They are idempotent, and are retried during a failover."""

import sys
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.errors import EXIT_TRY_AGAIN
from dss.base.escapes import escape_controls
from dss.base.limits import CACHE_TTL_MS_MIN
from dss.cli.common.http import CliError, HttpClient, Problem, query, segment
from dss.server.core.queues.commands import KeySettings, QueueSettings
from dss.server.core.queues.schedule_commands import Schedule
from dss.server.services.queues.admin.restore import RestoreStatus
from dss.server.storage.cache_files import SavedValue

_RETRY_DELAY_S: Final = 0.5
_BAD_DEAD_LETTER_QUEUE: Final = ("unknown_queue", "ordered_target", "limited_target")


class TargetQueue:
    """The queue of a running cluster into which the restore `restore_id` writes."""

    def __init__(self, client: HttpClient, name: str, restore_id: str, wait_s: float) -> None:
        self.name = name
        self._client = client
        self._path = f"/v1/queues/{segment(name)}"
        self._id = restore_id
        self._wait_s = wait_s

    def status(self) -> RestoreStatus | None:
        """Return the state of the restore, or None if the queue does not exist."""
        return self._retry(self._status)

    def create(self, settings: QueueSettings) -> RestoreStatus:
        """Create the queue unless it exists, with those `settings` that the cluster allows."""
        fields = msgspec.to_builtins(msgspec.structs.replace(settings, managed=None))
        while (status := self.status()) is None:
            self._retry(partial(self._create, fields))
        return status

    def settings(self) -> QueueSettings:
        found = self._retry(partial(self._client.request, "queue", "GET", self._path)).json()
        known = {name: found[name] for name in QueueSettings.__struct_fields__ if name in found}
        return msgspec.convert(known, QueueSettings)

    def add_key_settings(self, saved: dict[str, KeySettings]) -> None:
        """Restore the pauses and limits of those keys that have no settings in the queue."""
        request = partial(self._client.request, "queue")
        live = self._retry(partial(request, "GET", f"{self._path}/overrides")).json()["items"]
        kept = {one["key"] for one in live if any(map(one.get, KeySettings.__struct_fields__))}
        for key in sorted(saved.keys() - kept):
            body = {name: value for name, value in msgspec.to_builtins(saved[key]).items() if value}
            self._retry(partial(request, "PATCH", f"{self._path}/key", {"key": key, **body}))

    def add(
        self, incarnation: int, messages: Sequence[msgspec.Raw], history: Sequence[msgspec.Raw]
    ) -> RestoreStatus:
        """Store a batch of encoded `SavedMessage`s and `SavedEntry`s."""
        fields = {"messages": messages} | ({"history": history} if history else {})
        return self._retry(partial(self._post, incarnation=incarnation, **fields))

    def add_records(self, incarnation: int, records: Sequence[msgspec.Raw]) -> RestoreStatus:
        """Store a batch of encoded `SavedRecord`s."""
        return self._retry(partial(self._post, incarnation=incarnation, records=records))

    def add_schedules(self, incarnation: int, schedules: Sequence[Schedule]) -> RestoreStatus:
        """Store those of the schedules whose names the queue does not have."""
        return self._retry(partial(self._post, incarnation=incarnation, schedules=schedules))

    def add_chunk(self, chunk: SavedValue) -> None:
        """Store a part of a large message in the cache, unless its key exists."""
        ttl_ms = chunk.ttl_ms and max(chunk.ttl_ms, CACHE_TTL_MS_MIN)
        path = f"/v1/cache:value{query(key=chunk.key, ttl_ms=ttl_ms)}"
        headers = {"Content-Type": chunk.content_type, "If-None-Match": "*"}
        put = partial(self._client.request, "cache", "PUT", path, raw=chunk.value, headers=headers)
        try:
            self._retry(put)
        except Problem as problem:
            if problem.status != 412:
                raise

    def _status(self) -> RestoreStatus | None:
        try:
            return self._post()
        except Problem as problem:
            if problem.code != "unknown_queue":
                raise
        return None

    def _create(self, fields: dict[str, Any]) -> None:
        """Try to create the queue. Adapt `fields` if the cluster refuses one of them."""
        try:
            if self._status() is None:  # An application may have created it since the last attempt.
                self._client.request("queue", "PATCH", self._path, fields)
        except Problem as problem:
            field = problem.document.get("field")
            if field == "partitions":
                fields[field] = problem.document["limit"]
            elif "dead_letter_queue" in fields and (
                field == "dead_letter_queue" or problem.code in _BAD_DEAD_LETTER_QUEUE
            ):
                print(
                    f"warning: the dead-letter queue {fields.pop('dead_letter_queue')!r} is "
                    f"missing or unsuitable, so dead letters stay in {self.name!r}",
                    file=sys.stderr,
                )
            else:
                raise

    def _post(self, **fields: Any) -> RestoreStatus:
        body = msgspec.msgpack.encode({"id": self._id, **fields})
        path, headers = f"{self._path}/restore", {"Content-Type": "application/octet-stream"}
        response = self._client.request("queue", "POST", path, raw=body, headers=headers)
        return msgspec.convert(response.json(), RestoreStatus)

    def _retry[Value](self, request: Callable[[], Value]) -> Value:
        deadline_s, is_first = time.monotonic() + self._wait_s, True
        while True:
            try:
                return request()
            except CliError as error:
                is_lost = error.code in ("indeterminate", "unreachable")
                may_pass = is_lost or error.exit_code == EXIT_TRY_AGAIN
                if not may_pass or time.monotonic() >= deadline_s:
                    raise
                if is_first:
                    cause = "no response from the cluster" if is_lost else error
                    notice = f"retrying for up to {self._wait_s:g} s: {cause}"
                    print(escape_controls(notice), file=sys.stderr)
            is_first = False
            time.sleep(_RETRY_DELAY_S)
