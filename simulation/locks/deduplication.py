"""A reference model of exactly-once execution for commands with a `seq` or an Idempotency-Key.

It follows the log to decide whether a command must be executed or is a retry, and which result
every retry must get (docs/guides/locks.md). It shares no code with the real state machine.
"""

from typing import Any, Final

import msgspec

from dss.server.core.machine import Result
from simulation.locks.model import Wait

KEY_MS: Final = 600_000
"""How long an idempotency key is kept: 10 minutes by the leader's clock in the Raft log."""
WINDOW: Final = 1_024
RETRYABLE_STATUSES: Final = (429, 503)
"""Statuses meaning that nothing was done. These results are not stored."""

DedupId = tuple[str, int | str]
"""Identifies a command across retries: (session id, sequence number) or ("", idempotency key)."""


class _Key(msgspec.Struct):
    digest: bytes
    until_ms: int


class DeduplicationModel:
    """Predicts which lock commands are retries, and which result each retry must get.

    Attributes:
        final: the result of each completed command, kept even after the client acknowledges it.
        replays: the number of retries that were deduplicated instead of executed.
    """

    def __init__(self) -> None:
        self.final: dict[DedupId, Result] = {}
        self.replays = 0
        self._waiting: dict[DedupId, Wait] = {}
        self._keys: dict[str, _Key] = {}
        self._floors: dict[str, int] = {}
        self._known: dict[str, dict[int, None]] = {}

    def begin(self, name: DedupId, digest: bytes, ack: int, now_ms: int) -> Result | Wait | None:
        """Predict whether the lock state machine executes a command or treats it as a retry.

        `name` is the command's deduplication id: its sequence number or its Idempotency-Key.

        Returns:
            None if the command is new and must be executed. For a retry, the first attempt's
            result, or its wait queue entry (`Wait`) if it has no result yet. An error result if the
            id is refused, for example because the sequence number is too old.
        """
        refused = self._key(name[1], digest, now_ms) if not name[0] else self._number(name, ack)
        if refused is not None:
            return refused
        wait = self._waiting.get(name)
        if wait is None and name not in self.final:
            return None
        self.replays += 1
        return wait if wait is not None else self.final[name]

    def _key(self, key: Any, digest: bytes, now_ms: int) -> Result | None:
        for old in [each for each, entry in self._keys.items() if entry.until_ms <= now_ms]:
            del self._keys[old]
            self.final.pop(("", old), None)
            self._waiting.pop(("", old), None)
        known = self._keys.setdefault(key, _Key(digest, now_ms + KEY_MS))
        if known.digest != digest:
            return 422, {"code": "idempotency_key_reused"}
        return None

    def _number(self, name: DedupId, ack: int) -> Result | None:
        session, number = name
        assert isinstance(number, int)
        floor = self._floors[session] = max(ack, self._floors.get(session, 0))
        known = self._known.setdefault(session, {})
        for old in [each for each in known if each <= floor]:
            del known[old]
        if number in known:
            return None
        if number <= floor:
            return 409, {"code": "sequence_too_old"}
        if number > floor + WINDOW:
            return 429, {"code": "overloaded"}
        assert name not in self.final, f"{name} would be executed a second time"
        known[number] = None
        return None

    def record_result(self, name: DedupId, result: Result) -> None:
        """Record the command's result, and check that it matches any earlier one."""
        if result[0] in RETRYABLE_STATUSES:
            self.forget(name)
        else:
            earlier = self.final.setdefault(name, result)
            assert earlier == result, f"{name} returned {earlier} before, but {result} now"

    def waits(self, name: DedupId, wait: Wait) -> None:
        self._waiting[name] = wait

    def woken(self, wait: Wait, result: Result) -> None:
        """Record the final `result` of a queued lock request. Its retries must get the same result.

        If a newer request has taken over the wait queue entry, the result belongs to the newer
        request.
        """
        for name in dedup_ids_of(wait):
            if self._waiting.pop(name, None) is not None:
                self.record_result(name, result)

    def forget(self, name: DedupId) -> None:
        """Forget a command that had no effect, so that a retry is expected to execute."""
        self._waiting.pop(name, None)
        if not name[0]:
            self._keys.pop(str(name[1]), None)
        elif isinstance(name[1], int):
            self._known.get(name[0], {}).pop(name[1], None)

    def ended(self, session: str) -> None:
        """Stop tracking an ended session's sequence numbers, but keep its commands' results."""
        self._floors.pop(session, None)
        self._known.pop(session, None)


def dedup_ids_of(wait: Wait) -> list[DedupId]:
    """Return the ids (`seq`, Idempotency-Key) that identify retries of a waiting lock request.

    A newer request can take over the wait queue entry `wait` from an older one. The ids are then
    those of the newer request.
    """
    names: list[DedupId] = []
    if wait.seq:
        names.append((wait.holder[0], wait.seq))
    if wait.key:
        names.append(("", wait.key))
    return names
