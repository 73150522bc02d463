"""`GET /v1/locks:events`: a resumable stream of lock events, as server-sent events.

Each event's id is its sequence number. To resume on any node, a client passes the last id that it
saw as `since` or as `Last-Event-ID` (which browsers send automatically). A node that knows no Raft
leader may be missing events. It therefore rejects new streams and closes idle ones, so that clients
move to another node.

Source: WHATWG HTML § Server-sent events.
"""

from contextlib import aclosing
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.errors import Invalid, NoQuorum, Overloaded
from dss.base.limits import EVENTS_COMMENT_S, NAME_BYTES_MAX
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import on_any_name, on_prefix
from dss.server.api.common.routes import Operation, Route
from dss.server.config.scopes import LOCK_READ
from dss.server.core.locks.commands import FollowEvents
from dss.server.services.locks.events import RETRY_MS, LockEvents

LAST_EVENT_ID: Final = "Last-Event-ID"
_HEADERS: Final = {
    "Content-Type": "text/event-stream; charset=utf-8",
    "Cache-Control": "no-store",
    "X-Accel-Buffering": "no",
    "Server": "dss",
}
_encode = msgspec.json.Encoder().encode
_QUERY: Final = {
    "prefix": "Only send events of locks whose names start with this prefix.",
    "since": "Resume after the event with this number. By default, only new events are sent.",
    "reconnect": "If true, respond with an empty stream instead of 429 or 503, which would stop "
    "a browser's EventSource from reconnecting.",
}


async def _follow(events: LockEvents, route: Route, request: web.Request) -> web.StreamResponse:
    prefix = request.query.get("prefix", "")
    if len(prefix) > NAME_BYTES_MAX:
        raise Invalid(f"prefix has at most {NAME_BYTES_MAX} characters")
    caller_of(request).authorize(route, FollowEvents(prefix))
    since = _since(request)
    reconnect = request.query.get("reconnect", "false")
    if reconnect not in ("true", "false"):
        raise Invalid(f"reconnect must be true or false, not {reconnect[:40]!r}")
    try:
        events.open_stream()
    except (NoQuorum, Overloaded) as refusal:
        if reconnect == "false":
            raise
        position = "" if since is None else f"id: {since}\n"
        body = f"retry: {RETRY_MS}\n{position}: {refusal.message}\n\n"
        return web.Response(body=body.encode(), headers=_HEADERS)
    try:
        return await _stream(request, events, prefix, since)
    finally:
        events.close_stream()


FOLLOW: Final = Route(
    name="events", id="follow_lock_events", method="GET", path="/v1/locks:events",
    handler=_follow, permission=on_prefix(LOCK_READ), waits=True,
    query=_QUERY, query_types={"prefix": str, "since": int, "reconnect": bool},
    headers={LAST_EVENT_ID: "Overrides `since`. Browsers send it when they reconnect."},
    media_types=("text/event-stream",), errors=(429, 503),
    summary="Stream lock grants, releases and waits as server-sent events",
)  # fmt: skip
UNFOLLOW: Final = Operation(name="events.stop", permission=on_any_name(LOCK_READ))
"""Ends a subscription on a WebSocket. An HTTP client closes its connection instead."""


def _since(request: web.Request) -> int | None:
    # An EventSource reconnects to its original URL, so the header is newer than `since`.
    text = request.headers.get(LAST_EVENT_ID) or request.query.get("since")
    if not text:
        return None
    if not (text.isascii() and text.isdigit() and len(text) <= 16):
        raise Invalid(f"since must be an event number, not {text[:40]!r}")
    return int(text)


async def _stream(
    request: web.Request, events: LockEvents, prefix: str, since: int | None
) -> web.StreamResponse:
    within = partial(caller_of(request).prefixes, LOCK_READ)
    response = web.StreamResponse(headers=_HEADERS)
    await response.prepare(request)
    number = events.newest if since is None else since
    # Send an id immediately, so that a client can resume even before its first event.
    await response.write(f"retry: {RETRY_MS}\nid: {number}\n: connected\n\n".encode())
    async with aclosing(events.follow(number, prefix, within, EVENTS_COMMENT_S)) as batches:
        async for number, found in batches:
            if found:
                await response.write(b"".join(map(_event, found)))
            else:
                await response.write(f"id: {number}\n: nothing new\n\n".encode())
    return response


def _event(event: dict[str, Any]) -> bytes:
    return b"id: %d\nevent: %s\ndata: %s\n\n" % (
        event["index"],
        event["event"].encode(),
        _encode(event),
    )
