"""The queues of the blocking client."""

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any, Unpack

from dss.client.checks import Duration
from dss.client.keywords import (
    CancelKeywords,
    DeadLetterKeywords,
    HistoryKeywords,
    KeyLimitKeywords,
    QueueKeywords,
    WireSendKeywords,
)
from dss.client.queues import queue as queues
from dss.client.queues import task_lookups
from dss.client.queues.batches import Result
from dss.client.queues.messages import DeadLetter, Message, PeekedMessage
from dss.client.queues.new_messages import NewMessage, listed
from dss.client.queues.queue import LEASE_S
from dss.client.queues.snooze import Delay
from dss.client.queues.task_lookups import CANCEL_WAIT_S
from dss.client.queues.task_status import Cancellations, TaskStatus
from dss.client.sync.loop_thread import Wrapper
from dss.client.sync.worker import Consumer


class Queue(Wrapper[queues.Queue]):
    """The blocking form of `dss.client.Queue`, which documents the arguments.

    Example:
        client.queue("mails").send("hello", key="a")
        client.queue("mails").ack(*client.queue("mails").receive(10, wait=1))
    """

    @property
    def name(self) -> str:
        """The queue's name."""
        return self._inner.name

    def send(
        self,
        body: Any,
        *,
        key: str | None = None,
        delay: Duration = 0.0,
        at: datetime | float | None = None,
        ttl: Duration | None = None,
        priority: int = 0,
        dedup_id: str | None = None,
        unique_id: str | None = None,
        headers: dict[str, str] | None = None,
        **more: Unpack[WireSendKeywords],
    ) -> str:
        """Send one message, and return its id once a quorum of replicas has it on disk."""
        return self._loop.run_direct(
            self._inner.send(
                body, key=key, delay=delay, at=at, ttl=ttl, priority=priority, dedup_id=dedup_id,
                unique_id=unique_id, headers=headers, **more,
            )
        )  # fmt: skip

    def send_many(
        self, messages: Iterable[NewMessage | Any], *, check: bool = True
    ) -> list[Result]:
        """Send any number of bodies or `NewMessage`s, and return a result with the id of each."""
        return self._loop.run_direct(self._inner.send_many(listed(messages), check=check))

    def withdraw(self, *ids: Message | str, check: bool = True) -> list[Result]:
        """Delete messages by id before they are consumed. A leased message cannot be withdrawn."""
        return self._loop.run(self._inner.withdraw(*ids, check=check))

    def receive(
        self, max: int = 1, *, wait: Duration | None = 0.0, visibility: Duration | None = None
    ) -> list[Message]:
        """Receive up to `max` messages, waiting up to `wait` seconds. Ctrl-C loses no message."""
        queue = self._inner
        receive = queue.receive(max, wait=wait, visibility=visibility)
        return self._loop.run_direct(
            receive, undo=lambda messages: queue.release(*messages, unstarted=True)
        )

    def consume(self, prefetch: int | None = None, *, idle: Duration | None = None) -> Consumer:
        """Return a consumer for a `for` loop, which acks each message after the loop body has run.

        The consumer extends each message's lease until then.
        """
        return Consumer(self._loop, self._inner.consume(prefetch, idle=idle))

    def ack(
        self, *messages: Message | str, unstarted: bool = False, check: bool = True
    ) -> list[Result]:
        """Acknowledge messages (or receipts), which deletes them."""
        return self._loop.run_direct(self._inner.ack(*messages, unstarted=unstarted, check=check))

    def nack(
        self,
        *messages: Message | str,
        delay: Duration = 0.0,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        check: bool = True,
    ) -> list[Result]:
        """Report a failed attempt. Messages with attempts left are redelivered after `delay`."""
        reason = str(reason or "")  # an exception's `__str__` is the caller's code
        return self._loop.run_direct(
            self._inner.nack(*messages, delay=delay, reason=reason, report=report, check=check)
        )

    def reject(
        self,
        *messages: Message | str,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        unstarted: bool = False,
        check: bool = True,
    ) -> list[Result]:
        """Make the messages dead letters now, even if they have attempts left."""
        reason = str(reason or "")
        return self._loop.run_direct(
            self._inner.reject(
                *messages, reason=reason, report=report, unstarted=unstarted, check=check
            )
        )

    def release(
        self, *messages: Message | str, unstarted: bool = False, check: bool = True
    ) -> list[Result]:
        """Requeue unprocessed messages for immediate redelivery, without using up an attempt."""
        return self._loop.run_direct(
            self._inner.release(*messages, unstarted=unstarted, check=check)
        )

    def snooze(
        self, *messages: Message | str, delay: Delay, reason: str = "", check: bool = True
    ) -> list[Result]:
        """Redeliver messages after `delay`, as in `Snooze`, without using up an attempt."""
        reason = str(reason or "")
        return self._loop.run_direct(
            self._inner.snooze(*messages, delay=delay, reason=reason, check=check)
        )

    def extend(
        self, *messages: Message | str, visibility: Duration = LEASE_S, check: bool = True
    ) -> list[Result]:
        """Make the messages' leases end `visibility` seconds from now, which may shorten them."""
        return self._loop.run_direct(
            self._inner.extend(*messages, visibility=visibility, check=check)
        )

    def create(self, **settings: Unpack[QueueKeywords]) -> None:
        """Create the queue, or change the given settings and keep the others."""
        self._loop.run(self._inner.create(**settings))

    def settings(self) -> dict[str, Any]:
        """Return the queue's settings, named as in the HTTP API, such as `visibility_ms`."""
        return self._loop.run(self._inner.settings())

    def pause(self, duration: Duration | None = None, *, key: str | None = None) -> None:
        """Stop the deliveries of the queue or of one key, for `duration` or until `resume`."""
        self._loop.run(self._inner.pause(duration, key=key))

    def resume(self, *, key: str | None = None) -> None:
        """End any `pause` of the whole queue, or of one key."""
        self._loop.run(self._inner.resume(key=key))

    def stats(self) -> dict[str, Any]:
        """Return statistics, such as the `ready`, `leased`, `delayed` and `dead` message counts."""
        return self._loop.run(self._inner.stats())

    def peek(
        self,
        limit: int = 10,
        *,
        newest: bool = False,
        state: str | None = None,
        key: str | None = None,
        search: str | None = None,
        substring: bool = False,
    ) -> list[PeekedMessage]:
        """Return the oldest messages, or the newest, without receiving them."""
        return self._loop.run(
            self._inner.peek(
                limit, newest=newest, state=state, key=key, search=search, substring=substring
            )
        )

    def busiest_keys(self, limit: int = 10) -> list[dict[str, Any]]:
        """Return the keys of a fair queue that have the most messages, with their counts."""
        return self._loop.run(self._inner.busiest_keys(limit))

    def key_stats(self, key: str) -> dict[str, Any]:
        """Return a key's message counts by state, its pauses, its limits and `throttled_by`."""
        return self._loop.run(self._inner.key_stats(key))

    def limit_key(self, key: str, **limits: Unpack[KeyLimitKeywords]) -> None:
        """Give one key of a fair queue its own `max_in_flight` or `rate`."""
        self._loop.run(self._inner.limit_key(key, **limits))

    def key_overrides(self) -> list[dict[str, Any]]:
        """Return the keys that are paused or have limits of their own."""
        return self._loop.run(self._inner.key_overrides())

    def purge(self, *, key: str | None = None) -> int:
        """Delete all waiting messages, or those with `key`, and return their number.

        Leased messages and dead letters remain.
        """
        return self._loop.run(self._inner.purge(key=key))

    def delete(self) -> bool:
        """Delete the queue with all its messages. Return False if it did not exist."""
        return self._loop.run(self._inner.delete())

    def status(self, id: str) -> TaskStatus:
        """Return the state of a task, or of any other message."""
        return self._loop.run(self._inner.status(id))

    def watch(self, id: str, *, keepalive: Duration | None = None) -> Iterator[TaskStatus]:
        """Yield a task's status, and again after each change, until the task has ended."""
        yield from self._loop.iterate(self._inner.watch(id, keepalive=keepalive))

    def cancel(self, id: str, *, wait: Duration | None = CANCEL_WAIT_S) -> TaskStatus:
        """Cancel a task, whether it waits or runs, and return its status afterwards."""
        return self._loop.run(self._inner.cancel(id, wait=wait))

    def signal(self, id: str, name: str, value: Any = None, *, dedup_id: str | None = None) -> None:
        """Send a value to the run of a workflow in this queue."""
        self._loop.run(self._inner.signal(id, name, value, dedup_id=dedup_id))

    def cancel_many(
        self,
        *,
        name: str | None = None,
        all: bool = False,
        wait: Duration = CANCEL_WAIT_S,
        **match: Unpack[CancelKeywords],
    ) -> Cancellations:
        """Cancel all unfinished tasks that meet the given conditions, and count them."""
        return self._loop.run(self._inner.cancel_many(name=name, all=all, wait=wait, **match))

    def history(self, **match: Unpack[HistoryKeywords]) -> Iterator[TaskStatus]:
        """Yield the ended tasks that meet all conditions in `match`, most recently sent first."""
        yield from self._loop.iterate_pages(task_lookups.history(self._inner._requests, match))

    def run_now(self, id: str) -> bool:
        """End the delay, backoff or snooze of a task or message. Return False if it has none."""
        return self._loop.run(self._inner.run_now(id))

    def rerun(self, id: str) -> str:
        """Send an entry of the history again, or redrive a dead letter. Return the task's id."""
        return self._loop.run(self._inner.rerun(id))

    def dead_letters(
        self,
        *,
        search: str | None = None,
        substring: bool = False,
        **match: Unpack[DeadLetterKeywords],
    ) -> Iterator[DeadLetter]:
        """Yield all dead letters, or those that meet all conditions in `match`, page by page."""
        yield from self._loop.iterate_pages(self._inner._dead_pages(search, substring, match))

    def redrive(
        self,
        letters: Iterable[DeadLetter | str] | None = None,
        *,
        to: str | None = None,
        **match: Unpack[DeadLetterKeywords],
    ) -> int:
        """Requeue the given dead letters (or ids), by default all, and return their number."""
        return self._loop.run(self._inner.redrive(_listed(letters), to=to, **match))

    def drop_dead(
        self, letters: Iterable[DeadLetter | str] | None = None, **match: Unpack[DeadLetterKeywords]
    ) -> int:
        """Delete the given dead letters (or ids), by default all, and return their number."""
        return self._loop.run(self._inner.drop_dead(_listed(letters), **match))


def _listed(letters: Iterable[DeadLetter | str] | None) -> list[DeadLetter | str] | None:
    """Turn the dead letters into a list in the caller's thread.

    The iterable may be this client's `dead_letters()`, which cannot run in the I/O thread.
    """
    if letters is None:
        return None
    return [letters] if isinstance(letters, DeadLetter | str) else list(letters)
