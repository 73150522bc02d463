"""Deduplicates retried writes (`incr` and `add`) by their request ids.

Theory of operation
-------------------

A request id consists of the client's Unix time and a random number, and is the same in all attempts
of a request. The key's home executes a request only if it can prove that no other attempt has been
executed. If another attempt has, the home repeats that attempt's outcome. If the home cannot tell,
it refuses the request without effect (`request_id_expired`).

The home has two records of outcomes. Each has a *horizon*, and is complete for the ids that are
newer than its horizon:

* The table in its memory. Its horizon is the time at which the home acquired the key's slot, or the
  newest id that the table has dropped. It covers lost responses, even if the key is deleted
  meanwhile.
* The *write log* that is stored with a value, in the same write. It has the value's latest outcomes
  and survives a failover. A plain write or a delete discards it.

A client's clock does not have to be right, because horizons are compared with the id and not with
the time of arrival. A node refuses ids from the future, so an id that an earlier home has executed
is older than the acquisition of the slot plus CACHE_ID_MARGIN_MS.

A refused precondition is recorded too. Otherwise a delayed attempt could succeed after the client
has been told that the request failed. Such an outcome is not stored, so after a failover a log
proves nothing about an `add` unless the key still has its value, which refuses the `add` again.

The service repeats a write that has met a value with an invalidated tag (services/cache/). The
first write's outcome is then not the request's outcome, so it is recorded as UNKNOWN for any value
with tags.
"""

import base64
from collections import OrderedDict
from collections.abc import Iterable, Sequence
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.server.core.mesi.messages import TAGS, WRITE_LOG, Record, RequestId

CACHE_OUTCOMES_MAX: Final = 65_536
"""How many outcomes of `incr` and `add` a cache node remembers, to deduplicate retries. Each takes
about 400 bytes. A retry whose outcome was dropped gets an error, and is not executed again.
"""
CACHE_WRITE_LOG_MAX: Final = 32
"""How many outcomes of `incr` and `add` are stored with a value, to deduplicate retries after a
failover. Each adds about 45 bytes to every write of the value.
"""
CACHE_ID_RETENTION_MS: Final = 20_000
"""How long the outcome of an `incr` or `add` is kept at most. The SDK retries for less time."""
CACHE_ID_MARGIN_MS: Final = 2_000
"""An id that a key's previous home has executed can be this much newer than the takeover. The
margin allows for CACHE_ID_AHEAD_MS, and for one second between the clocks of cache nodes.
"""
FINAL_REFUSAL: Final = "precondition_recorded"
"""The internal code of a 412 that is recorded as a request's outcome. The service must not repeat
such a write, and reports it as `precondition_failed`.
"""
UNKNOWN: Final = 0
REFUSED: Final = -1
Outcome = tuple[int, int]
"""The version that a request wrote, or UNKNOWN or REFUSED; and the sum, for an increment."""
Outcomes = Sequence[tuple[RequestId, Outcome]]


class WriteLog(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The latest outcomes of the requests that wrote a value, oldest first."""

    horizon_ms: int
    outcomes: tuple[tuple[RequestId, Outcome], ...] = ()

    def extended(self, outcomes: Outcomes) -> WriteLog:
        """Return this log with more outcomes, and without those that exceed its size or age."""
        if not outcomes:
            return self
        every = (*self.outcomes, *outcomes)
        oldest_ms = outcomes[-1][0][0] - CACHE_ID_RETENTION_MS
        first = max(0, len(every) - CACHE_WRITE_LOG_MAX)
        while every[first][0][0] < oldest_ms:
            first += 1
        dropped = (time_ms for (time_ms, _), _ in every[:first])
        return WriteLog(max((self.horizon_ms, *dropped)), every[first:])


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(WriteLog).decode


def with_log(content_type: str, log: WriteLog | None) -> str:
    """Return the content type to store: the log is a parameter, which precedes any cache tags."""
    if log is None:
        return content_type
    plain, mark, tags = content_type.partition(TAGS)
    text = base64.urlsafe_b64encode(_encode(log)).rstrip(b"=").decode()
    return f"{plain}{WRITE_LOG}{text}{mark}{tags}"


def split_log(stored_type: str) -> tuple[str, WriteLog | None]:
    """Split the output of `with_log`. Any other content type is returned unchanged."""
    plain, found, rest = stored_type.rpartition(WRITE_LOG)
    if not found:
        return stored_type, None
    text, mark, tags = rest.partition(TAGS)
    try:
        return plain + mark + tags, _decode(base64.urlsafe_b64decode(text + "=="))
    except ValueError, msgspec.DecodeError:  # a client of an older release chose this type
        return stored_type, None


def without_log(record: Record | None) -> tuple[Record | None, WriteLog | None]:
    """Separate a record from the backing store into what clients see, and its log."""
    if record is None or WRITE_LOG not in record.content_type:
        return record, None
    content_type, log = split_log(record.content_type)
    return replace(record, content_type=content_type), log


class OutcomeTable:
    """The outcomes of the recent requests with an id that one directory has executed."""

    def __init__(self) -> None:
        self._outcomes: OrderedDict[tuple[str, RequestId], Outcome] = OrderedDict()
        self._dropped_ms = 0
        """The time of the newest id that has been dropped from `_outcomes`."""
        self._acquired_ms: dict[int, int] = {}
        """By slot, a time that no id exceeds which an earlier owner of the slot has executed."""
        self._newest_ms: dict[int, int] = {}
        """By slot, a time that no id exceeds which has been executed by anyone."""
        self._inherited_ms: dict[str, int] = {}
        """By key, the horizon of an earlier owner's log, whose outcomes are in `_outcomes`. Busy
        counters need this, because new writes soon push those outcomes out of the log.
        """

    def on_slots_acquired(self, slots: Iterable[int], unix_ms: int) -> None:
        """Start a period of ownership. No earlier owner has written the slots after `unix_ms`.

        The time in a slot's sequence number cannot replace `unix_ms`. It is the time at which the
        acquisition was sent, and the earlier owner keeps writing until the store has applied it.
        """
        self._inherited_ms.clear()
        acquired_ms = unix_ms + CACHE_ID_MARGIN_MS
        for slot in slots:
            self._acquired_ms[slot] = acquired_ms
            self._newest_ms[slot] = max(acquired_ms, self._newest_ms.get(slot, 0))

    def inherit(self, key: str, slot: int, log: WriteLog) -> None:
        """Copy the outcomes in a key's log, if the log reaches back to an earlier owner."""
        if log.horizon_ms < self._acquired_ms[slot] and key not in self._inherited_ms:
            if len(self._inherited_ms) >= CACHE_OUTCOMES_MAX:
                self._inherited_ms.clear()
            self._inherited_ms[key] = log.horizon_ms
            self.record(key, slot, log.outcomes)

    def find(
        self, key: str, requests: Iterable[RequestId], log: WriteLog | None
    ) -> list[Outcome | None]:
        """Return the recorded outcome of each request, or None for a request that has none.

        The log is searched whatever the horizons say, because they depend on the nodes' clocks.
        """
        logged = {} if log is None else dict(log.outcomes)
        return [self._outcomes.get((key, request)) or logged.get(request) for request in requests]

    def horizon_ms(self, key: str, slot: int, log: WriteLog | None, *, inherited: bool) -> int:
        """Return the time after which `find` knows every executed id of this key.

        Args:
            log: the log of the key's current value, if it may serve as proof.
            inherited: whether an earlier owner's log may serve as proof.
        """
        horizon_ms = self._acquired_ms[slot]
        if inherited:
            horizon_ms = min(horizon_ms, self._inherited_ms.get(key, horizon_ms))
        horizon_ms = max(horizon_ms, self._dropped_ms)
        return horizon_ms if log is None else min(horizon_ms, log.horizon_ms)

    def new_log(self, slot: int) -> WriteLog:
        """Return the log for a value that has none. It says nothing about earlier requests."""
        return WriteLog(self._newest_ms[slot])

    def record(self, key: str, slot: int, outcomes: Iterable[tuple[RequestId, Outcome]]) -> None:
        table, newest_ms = self._outcomes, self._newest_ms[slot]
        for request, outcome in outcomes:
            table[key, request] = outcome
            newest_ms = max(newest_ms, request[0])
            oldest_ms = request[0] - CACHE_ID_RETENTION_MS
            while len(table) > CACHE_OUTCOMES_MAX or next(iter(table))[1][0] < oldest_ms:
                (_, (time_ms, _)), _ = table.popitem(last=False)
                self._dropped_ms = max(self._dropped_ms, time_ms)
        self._newest_ms[slot] = newest_ms
