"""Ends the delays of queued tasks early, so that a test need not wait for them.

Time is skipped only while no task can run, and only up to the next task that is due. Tasks thus run
in the order that real time would give them.
"""

from collections import Counter
from collections.abc import AsyncIterator, Container, Iterator, Mapping
from contextlib import suppress
from itertools import takewhile
from typing import Any, Final, Literal, NamedTuple, get_args

from dss.base.errors import Conflict, Forbidden, Invalid, NotFound
from dss.base.limits import LIST_ITEMS_MAX
from dss.client import Client, Queue, Retry
from dss.client.queues.queue import requests_of

Skip = Literal["backoffs", "all", "nothing"]

SKIPS_MAX: Final = 100
"""How often one task may snooze while all delays are skipped. Otherwise it could do so forever."""
_SHORT_BACKOFF_S: Final = 0.25
"""A backoff below this is not skipped, because a test may have chosen it to wait for something."""
_SIMULTANEOUS_S: Final = 0.05
"""Tasks that are due within this time of each other are released together."""
_TIMEOUT_SLACK: Final = 1.1
"""With this factor, the default backoffs always fit into the default timeout, despite jitter."""


class _Delayed(NamedTuple):
    """A delayed message. Its `left_s` is the rest of its delay, less the time that was skipped."""

    left_s: float
    queue: str
    id: str
    is_retry: bool
    is_skippable: bool


class DelaySkipper:
    """Skips the delays of one run.

    Args:
        only_backoffs: leave all other delays as they are, also those that would end earlier.
    """

    def __init__(self, skip: Skip, timeout_s: float, *, only_backoffs: bool) -> None:
        if skip not in get_args(Skip):
            raise Invalid(f'skip is "backoffs", "all" or "nothing", not {skip!r:.60}')
        self.ignored: Container[tuple[str, str]] = ()
        """The queues and ids of messages whose delays are not to be skipped."""
        self._skip = skip
        self._only_backoffs = only_backoffs
        self._limit_s = timeout_s * _TIMEOUT_SLACK
        self._skipped_s = 0.0
        self._skipped_before_s: dict[tuple[str, str, int], float] = {}
        """Maps a queue, a message id and its deliveries to `_skipped_s` when that delay began."""
        self._snoozes: Counter[tuple[str, str]] = Counter()

    async def advance(self, client: Client, stats: Mapping[str, Mapping[str, Any]]) -> str | None:
        """Release the next delayed tasks. If waiting for them is futile, return the reason."""
        if self._skip == "nothing" or any(counts["leased"] for counts in stats.values()):
            return None
        try:
            if self._skip == "all":
                for name, counts in stats.items():
                    await _end_timed_pauses(client.queue(name), counts)
            if any(counts["ready"] for counts in stats.values()):
                return None
            names = [name for name, counts in stats.items() if counts["delayed"]]
            return await self._release_next(client, await self._peek(client, names))
        except Conflict, Forbidden, Invalid, NotFound:
            if self._skip == "all":
                raise
            self._skip = "nothing"  # The token or the nodes do not allow it, so the test waits.
            return None

    async def _peek(self, client: Client, queues: list[str]) -> list[_Delayed]:
        """Return the delayed messages, starting with the one that is due next."""
        found, skipped_before_s = [], {}
        for name in queues:
            async for item in peeked_items(client.queue(name)):
                if self._only_backoffs and not _has_backoff(item):
                    continue
                if (name, item["id"]) in self.ignored:
                    continue
                delay = name, item["id"], item["deliveries"]
                skipped_before_s[delay] = self._skipped_before_s.get(delay, self._skipped_s)
                due_s = item.get("due_ms", 0) / 1_000
                left_s = due_s - (self._skipped_s - skipped_before_s[delay])
                is_skippable = self._skip == "all" or (
                    _has_backoff(item) and due_s > _SHORT_BACKOFF_S
                )
                found.append(
                    _Delayed(left_s, name, item["id"], "retry_cause" in item, is_skippable)
                )
        if queues:
            self._skipped_before_s = skipped_before_s
        return sorted(found)

    async def _release_next(self, client: Client, delayed: list[_Delayed]) -> str | None:
        if not delayed:
            return None
        next_s = delayed[0].left_s
        horizon_s = self._limit_s - self._skipped_s
        if self._skip == "all":
            horizon_s = next_s + _SIMULTANEOUS_S
        elif next_s > horizon_s and any(one.is_retry for one in delayed):
            return "the next retry is due only after the timeout"
        due = list(takewhile(lambda one: one.is_skippable and one.left_s <= horizon_s, delayed))
        snoozed = [(one.queue, one.id) for one in due if not one.is_retry]
        self._snoozes.update(snoozed)
        if any(self._snoozes[message] > SKIPS_MAX for message in snoozed):
            return f"a task has been snoozed or deferred {SKIPS_MAX} times"
        for name in {one.queue for one in due}:
            ids = [one.id for one in due if one.queue == name]
            await requests_of(client.queue(name)).call("promote", {"ids": ids})
        if due:
            self._skipped_s += max(0.0, next_s)
        return None


async def count_chosen_delays(queue: Queue) -> int:
    """Return how many of a queue's delayed messages wait for something other than a backoff."""
    return sum([not _has_backoff(item) async for item in peeked_items(queue)])


async def peeked_items(queue: Queue, state: str = "delayed") -> AsyncIterator[Mapping[str, Any]]:
    """Yield the messages of a queue that are in one state, as `peek` describes them."""
    args: dict[str, Any] = {"state": state, "limit": LIST_ITEMS_MAX, "body_bytes_max": 0}
    while True:
        page = await requests_of(queue).call("peek", args)
        for item in page["items"]:
            yield item
        if page.get("next") is None:
            return
        args["cursor"] = page["next"]


def _has_backoff(item: Mapping[str, Any]) -> bool:
    """Return True if a peeked message waits for a retry whose delay its task has not chosen."""
    error_type = item.get("retry_reason", "").partition(":")[0]
    return "retry_cause" in item and error_type not in _names_of(Retry)


def _names_of(kind: type[Retry]) -> Iterator[str]:
    """Yield the names of a class and its descendants."""
    yield kind.__name__
    for subclass in kind.__subclasses__():
        yield from _names_of(subclass)


async def _end_timed_pauses(queue: Queue, stats: Mapping[str, Any]) -> None:
    if not stats["ready"]:
        return
    if stats.get("pause_left_ms"):
        await requests_of(queue).call("resume", {})
    with suppress(Conflict):  # The queue is not fair.
        for override in await queue.key_overrides():
            if override["pause_left_ms"] and not override["paused"]:
                await queue.resume(key=override["key"])
