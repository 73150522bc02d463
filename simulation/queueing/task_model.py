"""The reference model's account of tasks: their ids, their endings, and how long those are kept.

The rules are those of docs/internals/tasks.md. The model keeps every ending in a list for ever, and
knows nothing of fingerprints or groups. It does not predict when a page closes either: it learns of
each page from the first replica, and then requires all replicas to have the same one.
"""

from collections import defaultdict
from collections.abc import Iterable
from typing import Final

import msgspec

from dss.base.task_ids import ID_HEADER, KIND_HEADER, TaskKind, parse_kind, task_key
from dss.server.core.queues.commands import TaskResult
from dss.server.core.queues.endings import CANCELLED, FAILED, MOVED, Ending

RETENTION_MS: Final = 600_000
TOMBSTONE_MS: Final = 60_000
"""These are replicated rules. They are not imported, so that a change of one is detected."""
NEVER_MS: Final = 2**62

Wanted = bytes | int
"""What a lookup asks for: a task's key, or a message's sequence number."""


class ModelTask(msgspec.Struct, frozen=True):
    """The identity of a message that has a task id."""

    key: bytes
    kind: TaskKind


def task_of(headers: dict[str, str] | None) -> ModelTask | None:
    """Return the identity that a message's headers give it, if they are complete and valid."""
    if headers is None or ID_HEADER not in headers:
        return None
    kind = parse_kind(headers.get(KIND_HEADER, ""))
    return kind and ModelTask(task_key(headers[ID_HEADER]), kind)


class ModelEnding(msgspec.Struct):
    """One ending of a message, of which the partition must keep a record. Times are Unix times.

    Attributes:
        reason: the error that the ending has stated, or "".
        result_ttl_ms: the TTL of the result that the consumer has sent, even if it was refused.
        is_optional: True if a trim may drop the record before `kept_until_ms`.
        may_be_dropped: True once a trim was allowed to drop the record.
        retried: see `ModelMessage`.
        may_lack_retries: True if the queue may have reached its limit on distinct failures.
    """

    sequence: int
    task: ModelTask | None
    name: str
    outcome: int
    reason: str
    result: bytes | None
    result_ttl_ms: int
    ended_at_ms: int
    kept_until_ms: int
    is_optional: bool
    keeps_payload: bool
    attempts: int = 0
    deliveries: int = 0
    may_be_dropped: bool = False
    retried: tuple[int, ...] = ()
    may_lack_retries: bool = False

    @property
    def key(self) -> bytes | None:
        return self.task.key if self.task else None

    def is_kept(self, now_ms: int) -> bool:
        """Return True if a lookup at Unix time `now_ms` must still find the record."""
        return now_ms < self.kept_until_ms and not self.may_be_dropped


class QueueTasks:
    """What one queue knows of its tasks, apart from their messages.

    Attributes:
        endings: the endings to which each key, alias and sequence number leads, oldest first.
        survivors: the messages into which the sends with each key were merged.
        tombstones: the log time until which each key's retries are cancelled on arrival.
    """

    def __init__(self) -> None:
        self.endings: defaultdict[Wanted, list[ModelEnding]] = defaultdict(list)
        self.survivors: defaultdict[Wanted, list[int]] = defaultdict(list)
        self.tombstones: dict[bytes, int] = {}
        self._kept: list[ModelEnding] = []

    def add(self, ending: ModelEnding, ids: Iterable[Wanted]) -> None:
        self._kept.append(ending)
        for wanted in ids:
            self.endings[wanted].append(ending)

    def add_unrecorded(self, sequence: int, task: ModelTask, now_ms: int) -> None:
        """Add the failure of a restored dead letter, of which only its row tells."""
        ending = ModelEnding(
            sequence, task, task.kind.name, FAILED, "", None, 0, now_ms, 0, True, False
        )
        self.add(ending, (sequence, task.key))

    def forget_alias(self, key: bytes) -> None:
        if key in self.endings:
            self.endings[key] = [each for each in self.endings[key] if each.key == key]

    def allow_trim(self, now_ms: int, drops_optional: bool) -> None:
        for ending in self._kept:
            is_expired = ending.kept_until_ms <= now_ms
            ending.may_be_dropped |= is_expired or (drops_optional and ending.is_optional)
        self._kept = [ending for ending in self._kept if not ending.may_be_dropped]


class PartitionTasks:
    """What all queues of a partition share.

    Attributes:
        stored: the payloads that only records need: pages, and the messages of Django tasks. Each
            has the Unix time by which all records that were older than it have expired.
        expired_by_ms: the Unix time by which all records so far have expired.
        are_stored: False from a trim that has left no record, until the next record.
        is_trimmed: True if the latest command has completed a trim.
        may_have_dropped: True if the latest log entry was allowed to drop records.
    """

    def __init__(self, retention_ms: int = RETENTION_MS, tombstone_ms: int = TOMBSTONE_MS) -> None:
        self.retention_ms = retention_ms
        self.tombstone_ms = tombstone_ms
        self.refuses_results = False
        self.stored: dict[int, int] = {}
        self.expired_by_ms = 0
        self.is_trimmed = False
        self.may_have_dropped = False
        self.are_stored = False

    def keep_for(self, ttl_ms: int, now_ms: int) -> int:
        """Return until when a new record is kept, given its result's TTL."""
        until_ms = now_ms + max(self.retention_ms, ttl_ms)
        self.expired_by_ms = max(self.expired_by_ms, until_ms)
        self.are_stored = True
        return until_ms

    def ending(
        self,
        sequence: int,
        task: ModelTask | None,
        ending: Ending,
        result: TaskResult | None,
        now_ms: int,
    ) -> ModelEnding:
        """Return what the record of a message that ends now must say."""
        framework, ttl_ms, name = task.kind if task else ("", 0, result.name if result else "")
        value = None if result is None or self.refuses_results else result.value
        if framework == "django":  # `get_result` shows the arguments.
            is_refused = bool(ttl_ms and self.refuses_results)
            keeps_payload = result is None and ending.outcome != MOVED and not is_refused
        else:  # The nodes notify the chord of a cancelled Celery task.
            keeps_payload = (framework, ending.outcome, result) == ("celery", CANCELLED, None)
        if keeps_payload:
            self.stored[sequence] = NEVER_MS  # It goes with its page, which has not closed yet.
        if result is not None and value is not None:
            ttl_ms = max(ttl_ms, result.ttl_ms)
        return ModelEnding(
            sequence,
            task,
            name,
            ending.outcome,
            ending.reason,
            value,
            result.ttl_ms if result else 0,
            now_ms,
            self.keep_for(ttl_ms, now_ms),
            is_optional=not ttl_ms,
            keeps_payload=keeps_payload,
        )

    def are_expiring(self, now_ms: int) -> bool:
        """Return True if records remain, unless a jump of the clock has put their end far off."""
        return self.are_stored and self.expired_by_ms <= now_ms + 10_000
