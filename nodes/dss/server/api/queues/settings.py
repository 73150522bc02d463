"""The operations that create a queue, read or change its settings, and delete it."""

from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final

from aiohttp import web

from dss.base.errors import Forbidden, NotFound
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import Permission, Requirement
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, read_json
from dss.server.api.common.routes import NoArgs, Route
from dss.server.api.queues.execution import (
    QUEUE_PATH,
    READ_ERRORS,
    WRITE_ERRORS,
    BodyRenderer,
    destination,
    on_queue,
    serve,
)
from dss.server.api.queues.schemas import QueueDetail, parse_settings, render_detail
from dss.server.api.queues.stream_schemas import SettingsArgs
from dss.server.config.scopes import QUEUE_CREATE, QUEUE_DESCRIBE, QUEUE_MANAGE
from dss.server.core.machine import Result
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.queues.registry import PRESERVED_SETTINGS
from dss.server.services.queues.service import QueueService

_SIZES: Final = frozenset({"max_bytes", "history_ms", "history_max_bytes"})


async def _check_declared(
    service: QueueService, caller: Caller, queue: str, fields: Collection[str]
) -> None:
    """Keep a token with `declared_queues_only` from bypassing its namespace's quota."""
    if caller.token is None or not caller.token.spec.declared_queues_only:
        return
    restriction = f"the token {caller.name!r} is limited to declared queues"
    if "managed" in fields:
        raise Forbidden(f"{restriction}, so it cannot set `managed`: edit the DSSQueue instead")
    try:
        entry = await service.get(queue)
    except NotFound:
        raise Forbidden(
            f"queue {queue!r} does not exist, and {restriction}: create a DSSQueue for it"
        ) from None
    if entry.settings.managed is None and not _SIZES.isdisjoint(fields):
        raise Forbidden(f"{restriction}, so it cannot resize {queue!r}: create a DSSQueue for it")


async def put(
    service: QueueService,
    caller: Caller,
    queue: str,
    fields: dict[str, Any],
    *,
    nested: bool = False,
) -> Result:
    """Create a queue, or replace its settings with those in `fields`.

    Omitted settings are reset to their defaults, except PRESERVED_SETTINGS, which are kept.

    `nested` is True if `fields` is the request's `settings` field rather than the whole request. It
    only affects the field paths in errors.
    """
    settings, named = parse_settings(fields, nested=nested)
    await _check_declared(service, caller, queue, {*fields, "max_bytes"})
    preserved = tuple(name for name in PRESERVED_SETTINGS if name in named)
    entry, created = await service.put(queue, settings, preserved)
    return 201 if created else 200, render_detail(entry)


async def change(
    service: QueueService,
    caller: Caller,
    queue: str,
    fields: dict[str, Any],
    *,
    nested: bool = False,
) -> Result:
    """Create a queue, or update only the settings that `fields` names."""
    settings, named = parse_settings(fields, nested=nested)
    await _check_declared(service, caller, queue, fields)
    entry, created = await service.change(queue, settings, named)
    return 201 if created else 200, render_detail(entry)


async def _get(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    return 200, render_detail(await service.get(queue))


async def _delete(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    await service.delete(queue)
    return 204, None


async def _put_over_http(service: QueueService, route: Route, request: web.Request) -> web.Response:
    return result_response(*await put(service, *await _read_settings(route, request)))


async def _change_over_http(
    service: QueueService, route: Route, request: web.Request
) -> web.Response:
    return result_response(*await change(service, *await _read_settings(route, request)))


async def _read_settings(route: Route, request: web.Request) -> tuple[Caller, str, dict[str, Any]]:
    """Return the caller, the queue's name and the settings of an authorized HTTP request."""
    name = path_name(request)
    fields = await read_json(request, dict[str, Any])
    caller = caller_of(request)
    caller.authorize(route, SettingsArgs(name, fields))
    return caller, name, fields


def _put_requirements(args: SettingsArgs) -> Iterator[Requirement]:
    yield Requirement(QUEUE_MANAGE, args.queue)
    yield from destination(args.settings.get("dead_letter_queue"))


def _change_requirements(args: SettingsArgs) -> Iterable[Requirement]:
    return _put_requirements(args) if args.settings else (Requirement(QUEUE_CREATE, args.queue),)


ROUTES: Final = (
    Route(
        name="queue.put", id="replace_queue_settings", method="PUT", path=QUEUE_PATH,
        handler=_put_over_http, permission=Permission(QUEUE_MANAGE, _put_requirements),
        args=SettingsArgs, request=QueueSettings,
        status=201, response=QueueDetail, also={200: QueueDetail}, errors=WRITE_ERRORS,
        summary="Create a queue (201) or replace its settings; omitted ones get their "
        "defaults, except `ordered`, `fair`, `partitions`, `paused`, those of the history and "
        "managed ones",
    ),
    Route(
        name="queue.change", id="create_or_update_queue", method="PATCH", path=QUEUE_PATH,
        handler=_change_over_http, permission=Permission(QUEUE_CREATE, _change_requirements),
        args=SettingsArgs, request=QueueSettings,
        status=201, response=QueueDetail, also={200: QueueDetail}, errors=WRITE_ERRORS,
        summary="Create a queue (201) or update some settings; omitted ones keep their values",
    ),
    Route(
        name="queue.get", id="get_queue", method="GET", path=QUEUE_PATH,
        handler=serve, execute=_get, permission=on_queue(QUEUE_DESCRIBE),
        response=QueueDetail, errors=READ_ERRORS,
        summary="Get a queue's settings",
    ),
    Route(
        name="queue.delete", id="delete_queue", method="DELETE", path=QUEUE_PATH,
        handler=serve, execute=_delete, permission=on_queue(QUEUE_MANAGE),
        audit_event="queue_deleted",
        status=204, errors=(404, 503, 504),
        summary="Delete a queue and its messages",
    ),
)  # fmt: skip
