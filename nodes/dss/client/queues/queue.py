"""`client.queue(name)`: sends, receives and acknowledges messages, and administers the queue.

Durations are seconds or timedeltas in this API, and milliseconds on the wire.
"""

from collections.abc import AsyncIterator, Iterable, Mapping
from datetime import datetime
from functools import partial
from typing import Any, Final, Unpack

from dss.base.errors import Invalid, NotFound
from dss.base.limits import VISIBILITY_MS_DEFAULT
from dss.client.affinity import to_io_thread
from dss.client.checks import Duration
from dss.client.keywords import (
    CancelKeywords,
    DeadLetterKeywords,
    HistoryKeywords,
    KeyLimitKeywords,
    QueueKeywords,
    WireSendKeywords,
)
from dss.client.queues import task_lookups
from dss.client.queues.batches import Result, checked, in_order, slices
from dss.client.queues.consumer import Consumer
from dss.client.queues.messages import (
    DeadLetter,
    Message,
    PeekedMessage,
    dead_letter_of,
    peeked_of,
)
from dss.client.queues.new_messages import (
    NewMessage,
    arguments_of,
    compact_bodies,
    in_batches,
    listed,
    message_arguments,
)
from dss.client.queues.requests import QueueRequests, given, id_or_receipt
from dss.client.queues.settings import wire_settings
from dss.client.queues.signals import send_signal, signal_arguments
from dss.client.queues.snooze import Delay
from dss.client.queues.task_lookups import CANCEL_WAIT_S
from dss.client.queues.task_status import Cancellations, TaskStatus, status_of
from dss.client.transport.channel import Channel
from dss.client.user_code import run_user_code

LEASE_S: Final = VISIBILITY_MS_DEFAULT / 1_000


class Queue:
    """A queue, returned by `client.queue(name)`. It uses the client's connection.

    Methods that take several messages return a `Result` for each, in order. If any failed, they
    raise the first error, whose `extra["failed"]` lists the indexes of all failures. With
    `check=False` they return the results instead.

    Example:
        queue = client.queue("mails")
        print(await queue.send({"to": "a@example.org"}, key="a"))
        await queue.ack(*await queue.receive(10, wait=1))
    """

    def __init__(self, channel: Channel, name: str) -> None:
        self.name = name
        self._channel = channel
        self._requests = QueueRequests(channel, name)

    # --- sending --------------------------------------------------------------------------

    async def send(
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
        """Send one message, and return its id once a quorum of replicas has it on disk.

        The HTTP API's names for the times, such as `delay_ms`, are accepted too.

        Args:
            body: bytes, or any JSON value. Dates, UUIDs and Decimals arrive as strings.
            key: messages with the same key are delivered in FIFO order. A fair queue shares its
                consumers between the keys.
            delay: seconds before the message can be received, up to a year.
            at: the earliest delivery time, as a datetime or Unix seconds, instead of `delay`.
            ttl: seconds after which the message expires if it has not been delivered.
            priority: 0 to 9. Messages with a higher priority are delivered first.
            dedup_id: further sends with this id are ignored within the queue's `dedup_window`. The
                SDK then also retries a send whose outcome is unknown.
            unique_id: while a message with this id waits for its first delivery, the send stores
                nothing, and returns that message's id.
            headers: up to 32 string headers.

        Raises:
            ValueError: the body contains NaN or Infinity.
            TypeError: the body contains nested bytes, or an object that has no JSON form.
        """
        args = message_arguments(body, key, delay, at, ttl, priority, dedup_id, headers, unique_id)
        args["queue"] = self.name
        if more:
            args.update(more)
        return str((await self._channel.call("send", args))[1]["id"])

    async def _send(self, body: Any, **options: Any) -> Any:
        """Send one message like `send`, and return the whole response."""
        return await self._requests.call("send", message_arguments(body, **options))

    async def send_many(
        self, messages: Iterable[NewMessage | Any], *, check: bool = True
    ) -> list[Result]:
        """Send any number of bodies or `NewMessage`s, and return a result with the id of each."""
        items = listed(messages)
        bare = compact_bodies(items)
        arguments = arguments_of(items) if bare is None else []
        await to_io_thread()  # Serializers have run in the caller's thread.
        field, batches = (
            ("messages", in_batches(arguments)) if bare is None else (bare[0], [bare[1]])
        )
        return checked(await in_order(self._requests.call, "send", field, items, batches), check)

    async def withdraw(self, *ids: Message | str, check: bool = True) -> list[Result]:
        """Delete messages before they are consumed, by their ids or those from `Task.send`.

        A leased message fails with Conflict (`leased`), and one that is gone fails with NotFound.
        """
        message_ids = await task_lookups.message_ids(self._requests, list(map(_id, ids)))
        return await self._requests.each("withdraw", "ids", message_ids, ids, check)

    # --- receiving and settling -----------------------------------------------------------

    async def receive(
        self, max: int = 1, *, wait: Duration | None = 0.0, visibility: Duration | None = None
    ) -> list[Message]:
        """Receive up to `max` messages. Wait up to `wait` seconds for the first; None is no limit.

        Cancellation is safe. A message that was already on its way to the caller is released, which
        does not count as an attempt.

        Args:
            visibility: the visibility timeout: seconds until an unacknowledged message is
                redelivered.
        """
        return await self._requests.receive({"max": max}, wait, visibility)

    async def ack(
        self, *messages: Message | str, unstarted: bool = False, check: bool = True
    ) -> list[Result]:
        """Acknowledge messages (or receipts), which deletes them.

        This fails with Conflict (`stale_receipt`) if a message's lease has expired.

        Args:
            unstarted: the work was skipped, so refund its rate-limit tokens to the queue.
                `reject` and `release` take this option too.
        """
        return await self._requests.settle("ack", messages, check, unstarted=unstarted)

    async def nack(
        self,
        *messages: Message | str,
        delay: Duration = 0.0,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        check: bool = True,
    ) -> list[Result]:
        """Report a failed attempt, so that the messages are redelivered after `delay` seconds.

        A message that has used its last attempt becomes a dead letter.

        Args:
            reason: the first 1,024 characters are stored with the message or its dead letter.
            report: the `traceback`, `worker`, `host` and `pid` that the console shows for the
                failure. The HTTP API describes these fields.
        """
        return await self._requests.nack(
            *messages, delay=delay, reason=reason, report=report, check=check
        )

    async def reject(
        self,
        *messages: Message | str,
        reason: str = "",
        report: Mapping[str, Any] | None = None,
        unstarted: bool = False,
        check: bool = True,
    ) -> list[Result]:
        """Make the messages dead letters now, even if they have attempts left."""
        return await self._requests.reject(
            *messages, reason=reason, report=report, unstarted=unstarted, check=check
        )

    async def release(
        self, *messages: Message | str, unstarted: bool = False, check: bool = True
    ) -> list[Result]:
        """Requeue unprocessed messages for immediate redelivery, without using up an attempt."""
        return await self._requests.release(*messages, unstarted=unstarted, check=check)

    async def snooze(
        self, *messages: Message | str, delay: Delay, reason: str = "", check: bool = True
    ) -> list[Result]:
        """Redeliver messages after `delay`, as in `Snooze`, without using up an attempt."""
        return await self._requests.snooze(*messages, delay=delay, reason=reason, check=check)

    async def extend(
        self, *messages: Message | str, visibility: Duration = LEASE_S, check: bool = True
    ) -> list[Result]:
        """Make the messages' leases end `visibility` seconds from now, which may shorten them."""
        return await self._requests.extend(*messages, visibility=visibility, check=check)

    def consume(self, prefetch: int | None = None, *, idle: Duration | None = None) -> Consumer:
        """Return a consumer for `async for`, which acks each message after the loop body has run.

        The consumer extends each message's lease until then.

        Args:
            prefetch: how many messages to receive at once. Use 1 for long jobs, so that no message
                waits in this process while other consumers are idle. The default is 32, or 1 while
                the queue is fair or has a limit.
            idle: end the loop after this many seconds without a message. None never ends it.
        """
        return Consumer(self._requests, prefetch, idle, self._channel.run_in_background)

    # --- administration -------------------------------------------------------------------

    async def create(self, **settings: Unpack[QueueKeywords]) -> None:
        """Create the queue, or change the given settings of an existing queue and keep the others.

        The settings are below. The HTTP API's names, such as `visibility_ms`, are accepted too.

        * `visibility`: the visibility timeout in seconds (default 30).
        * `max_deliveries`: attempts before a message becomes a dead letter (default 20).
        * `max_length`: the most messages that the queue holds.
        * `max_bytes`: the most bytes of bodies, headers and keys, including dead letters.
        * `max_dead_letters`: the most dead letters to keep. The oldest are dropped.
        * `dead_letter_queue`: another queue that receives the dead letters.
        * `ordered`: deliver only one message per key at a time. Only a DSSQueue can change it.
        * `partitions`: how many partitions share the load (default 1). With more than one, only
          messages with the same key are in FIFO order. Only a DSSQueue can change it.
        * `dedup_window`: seconds for which a `dedup_id` is remembered (default 300).
        * `expires`: delete the queue after this many seconds without use.
        * `max_in_flight`: the most messages that are leased at once, across all consumers.
        * `rate`: a `Rate` that limits the deliveries, across all consumers.
        * `fair`: share the consumers, or the `rate`, equally between the keys.
        * `key_max_in_flight`, `key_rate`: the same limits for each key of a fair queue.
        * `history`: seconds for which ended messages are kept, for `status` and `history`.
        * `history_max_bytes`: the size of that history (default 1 GiB).

        None removes a limit.
        """
        await self._requests.create(**settings)

    async def settings(self) -> dict[str, Any]:
        """Return the queue's settings, named as in the HTTP API, such as `visibility_ms`.

        The `version` entry increases with each change of the settings.
        """
        return await self._requests.settings()

    async def pause(self, duration: Duration | None = None, *, key: str | None = None) -> None:
        """Stop deliveries until `resume`. Sends and acknowledgements still work.

        Args:
            duration: pause only for this many seconds, up to a day. Any consumer may do that, and
                it never shortens another pause.
            key: pause only this key of a fair queue.
        """
        if duration is None:
            await self._pause(True, key)
        else:
            await self._requests.pause(duration, key=key)

    async def resume(self, *, key: str | None = None) -> None:
        """End any `pause` of the whole queue, or of one key."""
        await self._pause(False, key)
        if key is None and (await self.stats()).get("pause_left_ms"):
            await self._requests.call("resume", {})

    async def _pause(self, paused: bool, key: str | None) -> None:
        if key is not None:
            await self._requests.call("key.change", {"key": key, "paused": paused})
            return
        await self.settings()  # raises NotFound, whereas `queue.change` would create the queue
        await self._requests.call("queue.change", {"settings": {"paused": paused}})

    async def stats(self) -> dict[str, Any]:
        """Return statistics, such as the `ready`, `leased`, `delayed` and `dead` message counts."""
        return await self._requests.stats()

    async def peek(
        self,
        limit: int = 10,
        *,
        newest: bool = False,
        state: str | None = None,
        key: str | None = None,
        search: str | None = None,
        substring: bool = False,
    ) -> list[PeekedMessage]:
        """Return the oldest messages, or the newest, without receiving them.

        Args:
            state: return only messages that are "ready", "leased", "delayed" or "behind".
            key: return only messages with this key.
            search: words that the task's name, arguments, key or error must all have, or a whole
                id. Arguments that are not JSON, or belong to a large Celery message, are searched
                only as far as they are listed.
            substring: find `search` also inside words and ids.
        """
        args = given(limit=limit, newest=newest, state=state, key=key)
        args |= task_lookups.search_arguments(search, substring)
        found: list[PeekedMessage] = []
        while True:  # A node that has searched many messages returns a short page.
            page = await self._requests.call("peek", args)
            items = list(map(peeked_of, page["items"]))
            found = items + found if newest else found + items
            is_complete = len(found) >= limit or (search is None and found)
            if is_complete or page.get("next") is None:
                return found
            args |= {"cursor": page["next"], "limit": limit - len(found)}

    async def busiest_keys(self, limit: int = 10) -> list[dict[str, Any]]:
        """Return up to 100 keys of a fair queue, starting with the one that has the most messages.

        Each item has the `key`, its `ready` and `leased` counts, and `throttled_by`.

        Raises:
            Conflict: the queue is not fair (`not_fair`).
        """
        return list((await self._requests.call("queue.keys", {"limit": limit}))["items"])

    async def key_stats(self, key: str) -> dict[str, Any]:
        """Return a key's message counts by state, its pauses, its limits and `throttled_by`."""
        return dict(await self._requests.call("key.stats", {"key": key}))

    async def limit_key(self, key: str, **limits: Unpack[KeyLimitKeywords]) -> None:
        """Give one key of a fair queue its own `max_in_flight` or `rate`.

        Each replaces `key_max_in_flight` or `key_rate` for that key, and None undoes this.

        Raises:
            Conflict: 1,000 other keys are paused or have limits (`too_many_keys`).
        """
        await self._requests.call("key.change", {"key": key, **wire_settings(limits)})

    async def key_overrides(self) -> list[dict[str, Any]]:
        """Return the keys that are paused or have limits of their own."""
        return list((await self._requests.call("queue.overrides", {}))["items"])

    async def purge(self, *, key: str | None = None) -> int:
        """Delete all waiting messages, or those with `key`, and return their number.

        Leased messages and the queue's own dead letters remain. Those that other queues have moved
        here are deleted.
        """
        op = "purge" if key is None else "key.purge"
        return int((await self._requests.call(op, given(key=key)))["count"])

    async def delete(self) -> bool:
        """Delete the queue with all its messages. Return False if it did not exist."""
        try:
            await self._requests.call("queue.delete", {})
        except NotFound:
            return False
        return True

    # --- single tasks ---------------------------------------------------------------------

    async def status(self, id: str) -> TaskStatus:
        """Return the state of a task, or of any other message.

        Args:
            id: the id that `send` returned, or that Celery, Dramatiq or Django has given to the
                task.
        """
        return await task_lookups.status(self._requests, id)

    async def watch(
        self, id: str, *, keepalive: Duration | None = None
    ) -> AsyncIterator[TaskStatus]:
        """Yield a task's status, and again after each change, until the task has ended.

        The watcher polls up to ten times a second, so it can skip brief states. It waits during an
        outage.

        Args:
            keepalive: seconds after which an unchanged status is yielded again, so that a web
                server can notice that its client has left.
        """
        async for status in task_lookups.watch(self.name, partial(self.status, id), keepalive):
            yield status

    async def cancel(self, id: str, *, wait: Duration | None = CANCEL_WAIT_S) -> TaskStatus:
        """Cancel a task, whether it waits or runs, and return its status afterwards.

        Check the `state`: the task may have ended in another way first. A task that is still
        `running` is not retried.

        Args:
            wait: seconds to wait for a worker to give up the task. None waits without limit.
        """
        task = {"id": task_lookups.checked_id(id)}
        return status_of(await task_lookups.cancel(self._requests, task, wait))

    async def signal(
        self, id: str, name: str, value: Any = None, *, dedup_id: str | None = None
    ) -> None:
        """Send a value to the run of a workflow in this queue. See `Workflow.signal`."""
        signal = await run_user_code(signal_arguments, name, value, dedup_id)
        await send_signal(self._requests, {"id": task_lookups.checked_id(id)}, signal)

    async def cancel_many(
        self,
        *,
        name: str | None = None,
        all: bool = False,
        wait: Duration = CANCEL_WAIT_S,
        **match: Unpack[CancelKeywords],
    ) -> Cancellations:
        """Cancel all unfinished tasks that meet the given conditions, and count them.

        No matching task starts once the nodes have accepted the request. Besides `name`, the
        conditions are:

        * `key`: the message's key.
        * `state`: "waiting" or "running".
        * `search`, `substring`: as in `peek`.

        Args:
            name: the task's exact name.
            all: pass True to cancel every task. Otherwise a condition is required.
            wait: seconds to wait for the workers to give up their tasks, up to 30.

        Raises:
            Conflict: some tasks have sent a retry to another queue (`retry_escaped`). The others
                were cancelled, and `extra` has the counts.
        """
        if name is None and not all and not match.keys() - {"substring"}:
            raise Invalid("cancel_many needs a condition, such as name=…, or else all=True")
        return await task_lookups.cancel_many(
            self._requests, match, wait, name=name, everything=all
        )

    async def history(self, **match: Unpack[HistoryKeywords]) -> AsyncIterator[TaskStatus]:
        """Yield the ended tasks that meet all given conditions, most recently sent first.

        They are the queue's dead letters and, with the setting `history`, all other ended messages.

        * `id`: the id of the message or of its task.
        * `name`: the task's exact name.
        * `search`, `substring`: as in `peek`.
        * `key`: the message's key.
        * `state`: how the task has ended, such as "failed".
        * `since`, `until`: the range of the task's end, as datetimes or Unix seconds.
        """
        async for page in task_lookups.history(self._requests, match):
            for status in page:
                yield status

    async def run_now(self, id: str) -> bool:
        """End the delay, backoff or snooze of a task or message. Return False if it has none.

        Raises:
            NotFound: the queue does not know the id.
        """
        return await task_lookups.run_now(self._requests, id)

    async def rerun(self, id: str) -> str:
        """Send an entry of the history again, or redrive a dead letter. Return the task's id.

        A task keeps its id, and its earlier result is outdated. For a message without a task id,
        this returns the id of the new message.

        Raises:
            Conflict: the task has not ended, or the queue no longer has its message.
        """
        return await task_lookups.rerun(self._requests, id)

    # --- dead letters ---------------------------------------------------------------------

    async def dead_letters(
        self,
        *,
        search: str | None = None,
        substring: bool = False,
        **match: Unpack[DeadLetterKeywords],
    ) -> AsyncIterator[DeadLetter]:
        """Yield all dead letters, or those that meet all given conditions, page by page.

        * `reason`: the exact reason, or "" for none.
        * `contains`: a text that the reason contains.
        * `cause`: "nacked", "rejected", "expired" or "ttl".
        * `group`: the id of a group in the HTTP API's summary of reasons.
        * `source`: select the messages that this other queue has moved to its `dead_letter_queue`.

        `search` and `substring` select letters as in `peek`.
        """
        async for page in self._dead_pages(search, substring, match):
            for letter in page:
                yield letter

    async def _dead_pages(
        self, search: str | None, substring: bool, match: DeadLetterKeywords
    ) -> AsyncIterator[list[DeadLetter]]:
        args = {**match, **task_lookups.search_arguments(search, substring)}
        async for items in self._requests.pages("dead.list", args):
            yield list(map(dead_letter_of, items))

    async def redrive(
        self,
        letters: Iterable[DeadLetter | str] | None = None,
        *,
        to: str | None = None,
        **match: Unpack[DeadLetterKeywords],
    ) -> int:
        """Requeue the given dead letters (or ids), by default all, and return their number.

        Instead of `letters`, you can give conditions as for `dead_letters`. The child of a workflow
        is requeued only if you give it in `letters`.

        Args:
            to: the destination queue, if not this one.
        """
        return await self._dead("dead.redrive", letters, match, given(to=to))

    async def drop_dead(
        self, letters: Iterable[DeadLetter | str] | None = None, **match: Unpack[DeadLetterKeywords]
    ) -> int:
        """Delete the given dead letters (or ids), by default all, and return their number.

        Instead of `letters`, you can give conditions as for `dead_letters`.
        """
        return await self._dead("dead.drop", letters, match, {})

    async def _dead(
        self,
        op: str,
        letters: Iterable[DeadLetter | str] | None,
        match: DeadLetterKeywords,
        more: dict[str, Any],
    ) -> int:
        if letters is None:
            selection = {"match": match} if match else {"all": True}
            return int((await self._requests.call(op, {**selection, **more}))["count"])
        if match:
            raise TypeError(
                f"give either dead letters or conditions ({', '.join(match)}), not both"
            )
        chosen = [letters] if isinstance(letters, DeadLetter | str) else letters
        ids = await task_lookups.message_ids(self._requests, list(map(_id, chosen)))
        return sum(
            [
                (await self._requests.call(op, {"ids": part, **more}))["count"]
                for part in slices(ids)
            ]
        )


def requests_of(queue: Queue) -> QueueRequests:
    """Return a queue's requests, for the SDK's own consumers and integrations."""
    return queue._requests


def _id(one: Message | DeadLetter | str) -> str:
    return one.id if isinstance(one, Message | PeekedMessage | DeadLetter) else id_or_receipt(one)
