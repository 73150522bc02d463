"""Many keys of the cache by few requests, each key with the answer that it would get alone.

What a request for many leaves open is asked for key by key: what could not be done for a moment, a
batch that was refused for one item, and whatever an older node does not know.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, Final, Generic, NamedTuple, TypeVar

from dss.base.errors import Conflict, DssError, Indeterminate, Invalid, TooLarge
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.client.cache.requests import CacheRequests
from dss.client.errors import RETRYABLE, error_of

T = TypeVar("T")
TOGETHER: Final = 256
"""Requests at once, where each key has one of its own: over HTTP each takes a connection."""
BATCHES_TOGETHER: Final = 4
"""A node's homes may have CACHE_PENDING_MAX requests unanswered, of all its clients."""
BATCH_BYTES: Final = BODY_BYTES_MAX // 2
"""Of values and keys: as Base64 in JSON they still fit a body."""
REFUSED: Final = (Conflict, Invalid, TooLarge)
"""The whole batch, before anything was done."""
UNKNOWN_STATUS: Final = 504

Outcomes = Mapping[str, T | BaseException]


class Request(NamedTuple, Generic[T]):
    """For many keys.

    Args:
        op, field: the operation, and its argument that has the items.
        item: what it says about a key, and its size. What it raises is the key's outcome.
        done: a result's meaning; None: ask for that key alone.
        alone: for one key.
        again: a lost one is repeated.
    """

    op: str
    field: str
    item: Callable[[str], tuple[Any, int]]
    done: Callable[[dict[str, Any]], T | None]
    alone: Callable[[str], Awaitable[T]]
    again: bool


async def many(requests: CacheRequests, request: Request[T], keys: Sequence[str]) -> dict[str, T]:
    """What `request.alone` gives for each key; raises as `checked`."""
    keys = list(dict.fromkeys(keys))
    if requests.limits.wait_s is not None:  # which is for each key: one that is late is no other's
        return checked(await one_by_one(keys, request.alone))
    outcomes: dict[str, T | BaseException] = {}
    batches = _batches(request, keys, outcomes)
    while some := list(islice(batches, BATCHES_TOGETHER)):
        for found in await asyncio.gather(*(_batch(requests, request, items) for items in some)):
            outcomes |= found
    return checked({key: outcomes[key] for key in keys})


def _batches(
    request: Request[T], keys: Sequence[str], outcomes: dict[str, T | BaseException]
) -> Iterator[dict[str, Any]]:
    """Items by key; those that cannot be made go to `outcomes`."""
    batch: dict[str, Any] = {}
    room = BATCH_BYTES
    for key in keys:
        try:
            item, size = request.item(key)
        except Exception as error:
            outcomes[key] = error
            continue
        if batch and (size > room or len(batch) == BATCH_ITEMS_MAX):
            yield batch
            batch, room = {}, BATCH_BYTES
        batch[key] = item
        room -= size
    if batch:
        yield batch


async def _batch(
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
        done = request.done(result)
        if done is not None:
            outcomes[key] = done
        elif result["code"] == Indeterminate.code:
            outcomes[key] = unknown[key] = error_of(UNKNOWN_STATUS, result)
    left = [key for key in items if key not in outcomes or (request.again and key in unknown)]
    for key, outcome in (await one_by_one(left, request.alone)).items():
        if key not in unknown or not isinstance(outcome, RETRYABLE):
            outcomes[key] = outcome  # else it says that nothing was done, which is not known
    return outcomes


async def one_by_one(
    keys: Sequence[str], ask: Callable[[str], Awaitable[T]], together: int = TOGETHER
) -> Outcomes[T]:
    """Ask about each, so many side by side."""
    outcomes: dict[str, T | BaseException] = {}
    for at in range(0, len(keys), together):
        part = keys[at : at + together]
        answers = await asyncio.gather(*map(ask, part), return_exceptions=True)
        outcomes.update(zip(part, answers, strict=True))
    return outcomes


def checked(outcomes: Outcomes[T]) -> dict[str, T]:
    """Raises the first error; its `extra["failed"]` has the keys of all."""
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
