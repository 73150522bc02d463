"""Writes or deletes many cache keys in batches, and reports a separate outcome for each key.

A key that fails temporarily is retried in its own request. So is every key of a batch that the node
rejects because of one bad item.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from functools import partial
from itertools import batched, islice
from typing import Any, Final, NamedTuple

from dss.base.errors import Conflict, DssError, Indeterminate, Invalid, TooLarge
from dss.base.limits import (
    BATCH_ITEMS_MAX,
    BODY_BYTES_MAX,
    STREAM_OUTBOX_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from dss.client.affinity import to_io_thread
from dss.client.cache.requests import CacheRequests
from dss.client.errors import RETRYABLE, error_of

SINGLE_REQUESTS_MAX: Final = 256
"""The most single-key requests in flight. Over HTTP, each needs a connection."""
SINGLE_READS_MAX: Final = STREAM_OUTBOX_BYTES_MAX // VALUE_BYTES_MAX // 2
"""The most single-key reads that `get_many` has in flight when it reads keys individually. It is
small because a node disconnects a client whose unread responses exceed a size limit.
"""
BATCHES_MAX: Final = 4
"""The most batches in flight. A node limits the pending requests of all its clients together."""
BATCH_BYTES: Final = BODY_BYTES_MAX // 2
"""The limit on a batch's keys and values, so that they fit in a request even as Base64."""
REFUSED: Final = (Conflict, Invalid, TooLarge)
"""The errors with which a node rejects a whole batch before executing any item."""
UNKNOWN_STATUS: Final = 504

type Outcomes[T] = Mapping[str, T | BaseException]


class Request[T](NamedTuple):
    """Describes a batch cache operation and its single-key equivalent.

    Args:
        op: the name of the batch operation.
        field: the request field that holds the items.
        item: builds the batch item for a key, and returns it with its size. If it raises, only
            that key fails.
        parse_result: converts one item's result to the value for the caller. It returns None if
            the item failed, and the key may then be retried with `alone`.
        alone: performs the operation for one key.
        idempotent: True if an item with an unknown outcome may be sent again.
    """

    op: str
    field: str
    item: Callable[[str], tuple[Any, int]]
    parse_result: Callable[[dict[str, Any]], T | None]
    alone: Callable[[str], Awaitable[T]]
    idempotent: bool


async def many[T](
    requests: CacheRequests, request: Request[T], keys: Sequence[str]
) -> dict[str, T]:
    """Perform the operation for all keys, and return the results by key.

    If any key fails, raise the first error, with all failed keys in its `extra["failed"]`.
    """
    keys = list(dict.fromkeys(keys))
    # the timeout applies per key, so a slow key must not fail others
    if len(keys) == 1 or requests.limits.wait_s is not None:
        return checked(await one_by_one(keys, request.alone))
    outcomes: dict[str, T | BaseException] = {}
    batches = _batches(request, keys, outcomes)
    while some := list(islice(batches, BATCHES_MAX)):
        for found in await _gather(partial(_batch, requests, request), some):
            if isinstance(found, BaseException):
                raise found
            outcomes |= found
    return checked({key: outcomes[key] for key in keys})


def _batches[T](
    request: Request[T], keys: Sequence[str], outcomes: dict[str, T | BaseException]
) -> Iterator[dict[str, Any]]:
    """Yield batches, each a dict from key to request item, that fit the request limits.

    If building a key's item raises, the key is skipped and the error is stored in `outcomes`.
    """
    batch: dict[str, Any] = {}
    capacity = BATCH_BYTES
    for key in keys:
        try:
            item, size = request.item(key)
        except Exception as error:
            outcomes[key] = error
            continue
        if batch and (size > capacity or len(batch) == BATCH_ITEMS_MAX):
            yield batch
            batch, capacity = {}, BATCH_BYTES
        batch[key] = item
        capacity -= size
    if batch:
        yield batch


async def _batch[T](
    requests: CacheRequests, request: Request[T], items: dict[str, Any]
) -> Outcomes[T]:
    if len(items) == 1:
        return await one_by_one(list(items), request.alone)
    try:
        _, body = await requests.call(request.op, {request.field: list(items.values())})
    except REFUSED:
        return await one_by_one(list(items), request.alone)
    except DssError as error:
        return dict.fromkeys(items, error)
    outcomes: dict[str, T | BaseException] = {}
    unknown: dict[str, DssError] = {}
    for key, result in zip(items, body["results"], strict=True):
        done = request.parse_result(result)
        if done is not None:
            outcomes[key] = done
        elif result["code"] == Indeterminate.code:
            outcomes[key] = unknown[key] = error_of(UNKNOWN_STATUS, result)
    left = [key for key in items if key not in outcomes or (request.idempotent and key in unknown)]
    for key, outcome in (await one_by_one(left, request.alone)).items():
        if key not in unknown or not isinstance(outcome, RETRYABLE):
            # a failed retry does not make the first attempt's outcome known
            outcomes[key] = outcome
    return outcomes


async def one_by_one[T](
    keys: Sequence[str], call: Callable[[str], Awaitable[T]], concurrency: int = SINGLE_REQUESTS_MAX
) -> Outcomes[T]:
    """Call `call` for each key, at most `concurrency` at a time, and return the outcomes."""
    outcomes: dict[str, T | BaseException] = {}
    for part in batched(keys, concurrency, strict=False):
        outcomes.update(zip(part, await _gather(call, part), strict=True))
    return outcomes


async def _gather[T](
    call: Callable[[Any], Awaitable[T]], arguments: Sequence[Any]
) -> Sequence[T | BaseException]:
    """Call `call` with each argument concurrently, and return the results and errors in order."""
    if len(arguments) > 1:
        await to_io_thread()
        return await asyncio.gather(*map(call, arguments), return_exceptions=True)
    try:  # a single call needs no task, so the blocking client can stay in the calling thread
        return [await call(arguments[0])]
    except Exception as error:
        return [error]


def checked[T](outcomes: Outcomes[T]) -> dict[str, T]:
    """Return the results, or raise the first error with all failed keys in `extra["failed"]`."""
    found: dict[str, T] = {}
    failed: dict[str, BaseException] = {}
    for key, outcome in outcomes.items():
        if isinstance(outcome, BaseException):
            failed[key] = outcome
        else:
            found[key] = outcome
    for error in failed.values():
        if isinstance(error, DssError):
            error.extra["failed"] = list(failed)
        raise error
    return found
