"""The list of queues, with its filter, sort orders and paging."""

from bisect import bisect_right
from typing import Annotated, ClassVar, Final, Literal

import msgspec
from aiohttp import web

from dss.base.errors import Invalid
from dss.base.limits import LIST_ITEMS_MAX, NAME_BYTES_MAX
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import on_prefix
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import read_query
from dss.server.api.common.routes import Route
from dss.server.api.queues.schemas import QueueStats
from dss.server.config.scopes import QUEUE_DESCRIBE
from dss.server.services.queues.service import QueueService

_Text = Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]

_SORT_FIGURES: Final = {"ready": "ready", "dead": "dead", "age": "oldest_ready_age_ms"}
"""The statistic by which each order other than `name` sorts."""


class ListRequest(msgspec.Struct):
    prefix: _Text = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=LIST_ITEMS_MAX)] | None = None
    cursor: _Text | None = None
    sort: Literal["name", "ready", "dead", "age"] = "name"


class QueueItem(msgspec.Struct, omit_defaults=True):
    """A queue's name, current message counts and main lifetime counters."""

    described_by: ClassVar[type] = QueueStats

    name: str
    ready: int
    leased: int
    delayed: int
    dead: int
    behind: int
    bytes: int
    sent: int
    acked: int
    dead_lettered: int
    paused: bool
    """True if the queue delivers no messages."""
    dead_letter_queue: str | None
    """The queue that receives this queue's failed messages, or null if they stay in this queue."""
    consumers: int
    """The number of clients that are receiving from the queue, or have done so recently."""
    oldest_age_ms: int | None
    """The age of the oldest stored message in ms, or null if there is none."""
    oldest_ready_age_ms: int | None
    """How long the oldest ready message has waited for a consumer in ms, or null if none is ready.
    """
    dead_from_others: int
    """How many of the messages failed in queues that use this one as their dead-letter queue."""
    leaderless_partitions: int
    """How many of the queue's partitions have no reachable leader."""
    throttled: int
    demand: int
    managed_by: str = ""
    """Where the queue's settings are declared. Absent unless they are `managed`."""
    history: int = 0
    """The number of entries in the queue's history. Absent if there are none."""
    history_bytes: int = 0
    """The size that `history_max_bytes` limits. Absent if the history is empty."""


class QueuePage(msgspec.Struct):
    """One page of queues."""

    items: list[QueueItem]
    """One entry per queue."""
    next: str | None
    """The `cursor` for the next page, or null if this is the last page."""
    total: int
    """The number of queues whose names start with `prefix`, on all pages."""


async def list_queues(service: QueueService, args: ListRequest, caller: Caller) -> QueuePage:
    """Return a page of queues. The full statistics are read only for the queues on that page.

    In name order, the cursor is the last name of the previous page. In the other orders it is a
    position, because the figures change between requests.
    """
    entries = {one.name: one for one in await service.list_queues()}
    prefixes = caller.prefixes(QUEUE_DESCRIBE, args.prefix)
    names = [name for name in entries if name.startswith(prefixes)]
    figure = _SORT_FIGURES.get(args.sort)
    if figure is None:
        start = bisect_right(names, args.cursor or "")
    else:
        start = _position(args.cursor or "0")
        values = await service.figures(figure)
        names.sort(key=lambda name: -values.get(name, -1))
    end = start + (args.limit or len(names))
    page = names[start:end]
    following = None if end >= len(names) else page[-1] if figure is None else str(end)
    stats, consumers = await service.stats(page), await service.consumers.counts(page)
    if figure is not None:
        page.sort(key=lambda name: (-stats[name].get(figure, -1), name))
    items = []
    for name in page:
        part, settings = stats[name], entries[name].settings
        is_paused = settings.paused or bool(part.get("pause_left_ms"))
        items.append(
            QueueItem(
                name, part["ready"], part["leased"], part["delayed"], part["dead"], part["behind"],
                part["bytes"], part["sent"], part["acked"], part["dead_lettered"], is_paused,
                settings.dead_letter_queue, consumers[name], part.get("oldest_age_ms"),
                part.get("oldest_ready_age_ms"), part["dead_from_others"],
                part.get("leaderless_partitions", 0), part["throttled"], part["demand"],
                managed_by=settings.managed.by if settings.managed else "",
                history=part.get("history", 0), history_bytes=part.get("history_bytes", 0),
            )
        )  # fmt: skip
    return QueuePage(items, following, len(names))


def _position(cursor: str) -> int:
    if not (cursor.isascii() and cursor.isdigit()):
        raise Invalid(
            f"field 'cursor': {cursor[:40]!r} is not a cursor of this sort order. Pass the `next` "
            "of the previous page, with the same `sort`",
            field="cursor",
        )
    return int(cursor)


async def _list_over_http(
    service: QueueService, route: Route, request: web.Request
) -> web.Response:
    args = read_query(request, ListRequest)
    caller = caller_of(request)
    caller.authorize(route, args)
    return result_response(200, await list_queues(service, args, caller))


_LIST_QUERY: Final = {
    "prefix": "List only the queues whose names start with this text",
    "sort": "`name` (default), or the highest first of `ready`, `dead` or `age`, which is "
    "`oldest_ready_age_ms`",
    "limit": "The page size, 1 to 1,000; by default all queues",
    "cursor": "The `next` cursor of the previous page",
}

ROUTES: Final = (
    Route(
        name="queue.list", id="list_queues", method="GET", path="/v1/queues",
        handler=_list_over_http, permission=on_prefix(QUEUE_DESCRIBE),
        query=_LIST_QUERY, query_types=ListRequest, response=QueuePage, errors=(503,),
        summary="List queues with their message counts, ages and numbers of consumers",
    ),
)  # fmt: skip
