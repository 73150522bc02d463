"""Batch requests to queue nodes, with one result for each message.

Large batches are split to fit the request limits. Items that failed temporarily, for example
because their partition had no leader, are retried under the same rules as single requests.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from itertools import repeat
from operator import attrgetter
from typing import Any, Final

import msgspec

from dss.base import error_text
from dss.base.compact_encoding import sent_ids
from dss.base.errors import DssError, Indeterminate, Invalid, Unavailable
from dss.base.limits import BATCH_ITEMS_MAX
from dss.client.affinity import to_io_thread
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE, error_of
from dss.client.transport.operations import QUEUE
from dss.client.transport.retries import BACKOFF, RETRY_S

SendRequest = Callable[[str, dict[str, Any]], Awaitable[Any]]
"""A function that sends `(op, args)` to the queue, and returns the response's body."""
_ERROR: Final = attrgetter("error")


class Result(msgspec.Struct, frozen=True):
    """The outcome for one item of a batch operation.

    Example:
        mails = client.queue("mails")
        for result in await mails.send_many(["hello", "bye"], check=False):
            print(result.id if result.ok else result.error)
    """

    item: Any
    """The message, receipt or id that the caller passed."""
    error: DssError | None = None
    id: str | None = None
    """The message's id, after a successful send."""
    duplicate: bool = False
    """True if the `dedup_id` or `unique_id` matched an earlier message, whose id is in `id`."""

    @property
    def ok(self) -> bool:
        """True if the operation succeeded for this item."""
        return self.error is None


async def in_order(
    call: SendRequest,
    op: str,
    field: str,
    items: Sequence[Any],
    batches: Iterable[Sequence[Any]],
    **more: Any,
) -> list[Result]:
    """Send the batches one after another, and return a result for each of `items`.

    `batches` holds the request arguments for `items`, in the same order. Each batch is sent in the
    request field named `field`. If the node rejects a batch, the items of later batches fail
    without being sent.
    """
    results: list[Result] = []
    waiting = deque(batches)
    while waiting:
        batch = waiting.popleft()
        own = items[len(results) : len(results) + len(batch)]
        try:
            results += await one_batch(call, op, field, own, batch, more)
        except DssError as error:
            if isinstance(error, Invalid) and error_text.is_about_item(error.message, field):
                if len(batch) > 1:  # the node does not say which item is invalid, so bisect
                    half = len(batch) // 2
                    waiting.extendleft((batch[half:], batch[:half]))
                    continue
                error = Invalid(error_text.with_item_index(error.message, field, len(results)))
            results += [Result(item, error) for item in own]
            later = Unavailable(f"not sent, because an earlier batch failed: {error.message}")
            results += [Result(item, later) for item in items[len(results) :]]
            break
    return results


def slices(items: Sequence[Any]) -> Iterable[Sequence[Any]]:
    """Split items into batches of the largest size that a request allows."""
    return (items[at : at + BATCH_ITEMS_MAX] for at in range(0, len(items), BATCH_ITEMS_MAX))


async def one_batch(
    call: SendRequest,
    op: str,
    field: str,
    items: Sequence[Any],
    args: Sequence[Any],
    more: dict[str, Any],
) -> list[Result]:
    """Send one batch and return its results. Raise if the node rejects the whole request."""
    body = await call(op, {field: args, **more})
    if "done" in body:
        return _all_done(items, body)
    found = body.get("results", ())
    good = [
        Result(item, None, one.get("id"), one.get("duplicate", False))
        for item, one in zip(items, found, strict=False)
        if one.get("ok")
    ]
    if len(good) == len(items):  # the usual case
        return good
    return await _retry_failed(call, op, field, items, args, more, body)


def _all_done(items: Sequence[Any], body: dict[str, Any]) -> list[Result]:
    """Return a successful result for each item of a batch that succeeded as a whole."""
    if "first" not in body:
        return list(map(Result, items))
    return list(map(Result, items, repeat(None), sent_ids(body, len(items))))


async def _retry_failed(
    call: SendRequest,
    op: str,
    field: str,
    items: Sequence[Any],
    args: Sequence[Any],
    more: dict[str, Any],
    body: dict[str, Any],
) -> list[Result]:
    """Retry the items that failed temporarily in the first response, and return all results."""
    results = [Result(item) for item in items]
    left = list(range(len(items)))
    unknown: dict[int, Indeterminate] = {}
    """Maps the index of each item that an earlier attempt may have executed to that attempt's
    error. The item's outcome stays unknown even if a retry is rejected.
    """
    end_s = clock_s() + RETRY_S
    retries = 0
    while True:
        for at, found in zip(left, body.get("results", ()), strict=False):
            if at in unknown:
                found = _adjust_retried(op, found)
            ok = found.get("ok", True)
            error = None if ok else error_of(int(found.get("status", 409)), found)
            if isinstance(error, RETRYABLE):
                error = unknown.get(at, error)
            results[at] = Result(items[at], error, found.get("id"), found.get("duplicate", False))
        left = [at for at in left if _is_retryable(op, results[at].error, args[at])]
        delay_s = BACKOFF.delay_s(retries)
        if not left or clock_s() + delay_s > end_s:
            return results
        for at in left:
            error = results[at].error
            if isinstance(error, Indeterminate):
                unknown[at] = error
        await to_io_thread()
        await asyncio.sleep(delay_s)
        retries += 1
        try:
            body = await call(op, {field: [args[at] for at in left], **more})
        except DssError as refusal:  # the other items already have their results
            for at in left:
                results[at] = Result(items[at], unknown.get(at, refusal))
            return results
        if "done" in body:
            for at, result in zip(left, _all_done([items[at] for at in left], body), strict=True):
                results[at] = result
            return results


def _is_retryable(op: str, error: DssError | None, args: Any) -> bool:
    if isinstance(error, Indeterminate):
        return QUEUE[op].is_idempotent(args if isinstance(args, dict) else {})
    return isinstance(error, RETRYABLE)


def _adjust_retried(op: str, found: dict[str, Any]) -> dict[str, Any]:
    """Turn a retried item's error into a success if its first attempt may have caused the error.

    For example, `stale_receipt` on a retried ack counts as success.
    """
    adjust = QUEUE[op].adjust_retried
    return adjust({"results": [found]})["results"][0] if adjust else found


def checked(results: list[Result], check: bool) -> list[Result]:
    """Return the results, or raise the first error if `check` is set.

    The error's `extra["failed"]` lists the indexes of all failed items.
    """
    if not check or not any(map(_ERROR, results)):
        return results
    failed = [at for at, result in enumerate(results) if result.error is not None]
    if failed:
        error = results[failed[0]].error
        assert error is not None, "chosen so"
        if len(results) > 1:
            error.extra["failed"] = failed
        raise error
    return results
