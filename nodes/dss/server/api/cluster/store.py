"""The routes that report on the cache's backing store, adopt it, and change a pair's primary.

They do not depend on the node's readiness, because they are needed most when the store is down.
"""

from typing import Annotated

import msgspec
from aiohttp import web

from dss.base.errors import Conflict
from dss.base.limits import NAME_BYTES_MAX
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import ADMIN_ONLY, ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import read_json
from dss.server.api.common.routes import Route
from dss.server.backing_store.ports import BackingStore
from dss.server.common.store_status import PairStatus, StoreStatus
from dss.server.core.machine import Result
from dss.server.services.cache.store_monitor import StoreMonitor
from dss.server.services.cache.store_owner import StoreOwner


class PromoteRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The server of a Redis pair that should become the primary."""

    server: Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
    """The server's name, as listed by `GET /v1/store`."""
    force: bool = False
    """True to promote the server even if it may lack acknowledged writes, which are then lost."""


class AdoptRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The installation whose backing store this cluster should take over."""

    installation: Annotated[str, msgspec.Meta(min_length=1, max_length=64)]
    """The id that the error in `GET /v1/store` names, or `older` for an older SQLite file."""


def routes(monitor: StoreMonitor, memory: BackingStore, owner: StoreOwner) -> list[Route]:
    """Return a cache node's routes for its backing store."""

    async def status(request: web.Request) -> web.Response:
        return result_response(200, monitor.status())

    async def change_primary(body: PromoteRequest) -> Result:
        if memory.pair is None:
            raise Conflict(
                "not_a_pair",
                "the backing store is not a Redis pair, so DSS cannot promote a server. A pair's "
                "MEMORY_URL starts with redis+pair:// or rediss+pair://",
            )
        await memory.pair.promote(body.server, force=body.force)
        return 200, memory.pair.status()

    async def promote(route: Route, request: web.Request) -> web.Response:
        body = await read_json(request, PromoteRequest)
        result = await caller_of(request).audit_outcome(
            route.audit_event, change_primary(body), server=body.server, force=body.force
        )
        return result_response(*result)

    async def take_over(body: AdoptRequest) -> Result:
        await owner.adopt(body.installation)
        return 200, body

    async def adopt(route: Route, request: web.Request) -> web.Response:
        body = await read_json(request, AdoptRequest)
        result = await caller_of(request).audit_outcome(
            route.audit_event, take_over(body), installation=body.installation
        )
        return result_response(*result)

    return [
        Route(
            id="get_store", method="GET", path="/v1/store",
            handler=status, permission=ANY_TOKEN,
            response=StoreStatus,
            summary="Get the backing store's reachability and usage, and the roles in a Redis pair",
        ),
        Route(
            id="promote_store_server", method="POST", path="/v1/store/promote",
            handler=promote, permission=ADMIN_ONLY, audit_event="store_promoted",
            request=PromoteRequest, response=PairStatus, errors=(409, 503),
            summary="Make one server of a Redis pair the primary",
        ).bind(),
        Route(
            id="adopt_store", method="POST", path="/v1/store/adopt",
            handler=adopt, permission=ADMIN_ONLY, audit_event="store_adopted",
            request=AdoptRequest, response=AdoptRequest, errors=(409,),
            summary="Take over the backing store of another installation, with its values",
        ).bind(),
    ]  # fmt: skip
