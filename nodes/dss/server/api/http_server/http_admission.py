"""Passes HTTP requests through the node's admission control."""

import asyncio
import re
from collections.abc import Awaitable, Iterable

from aiohttp import web

from dss.base.errors import Overloaded
from dss.base.overload import ABANDONED_REASON
from dss.server.api.common.problem import problem_response
from dss.server.api.common.requests import read_body, unread_body
from dss.server.api.common.routes import CLIENT_PREFIXES, Handler, Route
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.admission.flows import Flow, Job
from dss.server.services.admission.memory import LIGHT_BYTES


class _Exchange(Flow):
    """One request. HTTP has one at a time per connection, so the request is also the flow."""

    retries = False
    _wakeup: asyncio.Future[Overloaded | None]

    def on_decision(self, job: Job | None, refusal: Overloaded | None) -> None:
        if not self._wakeup.done():
            self._wakeup.set_result(refusal)

    def resume_upload(self) -> None:
        self.on_decision(None, None)

    async def wait(self, admission: AdmissionControl, job: Job) -> Overloaded | None:
        """Queue the job. Return None once it has started, or else its refusal."""
        self._wakeup = asyncio.get_running_loop().create_future()
        admission.enqueue(job)
        try:
            return await self._wakeup
        finally:
            self.jobs.clear()

    async def read_body(self, admission: AdmissionControl, request: web.Request) -> bytes:
        """Read the body before the request starts, so that a slow upload holds up no other."""

        async def on_progress(size: int) -> None:
            if not admission.memory.note_upload(self, size):
                self._wakeup = asyncio.get_running_loop().create_future()
                await self._wakeup

        try:
            return await read_body(request, on_progress)
        finally:
            admission.memory.end_upload(self)


def is_controlled(route: Route) -> bool:
    """Return True if the requests of a route can wait, and be refused."""
    return route.path.startswith(CLIENT_PREFIXES) and not (route.urgent or route.stays_open)


def urgent_paths(routes: Iterable[Route]) -> re.Pattern[str]:
    """Return a pattern for the paths of the client routes whose requests never wait."""
    patterns = [
        route.path_pattern
        for route in routes
        if route.path.startswith(CLIENT_PREFIXES) and not is_controlled(route)
    ]
    return re.compile("|".join(patterns))


def admitted(
    admission: AdmissionControl, route: Route, handler: Handler, urgent: re.Pattern[str]
) -> Handler:
    """Wrap the handler of a route for clients.

    Args:
        urgent: the `urgent_paths` of all routes of the node.
    """
    if not is_controlled(route):
        return handler
    controlled = _controlled(admission, route, handler, urgent)
    urgent_parameters = {name for name, variant in route.variants.items() if variant.urgent}
    if not urgent_parameters:
        return controlled

    def handle(request: web.Request) -> Awaitable[web.StreamResponse]:
        is_ordinary = urgent_parameters.isdisjoint(request.query)
        return controlled(request) if is_ordinary else handler(request)

    return handle


def _controlled(
    admission: AdmissionControl, route: Route, handler: Handler, urgent: re.Pattern[str]
) -> Handler:
    memory = admission.memory
    overload = admission.overload
    is_read = route.method == "GET" or route.bulk_read
    # An admin route reads its own body, because a restore has a higher size limit.
    has_body = route.request is not None and not route.permission.admin

    async def handle(request: web.Request) -> web.StreamResponse:
        transport = request.transport
        if transport is None:
            raise admission.refusal(ABANDONED_REASON, 1)
        if overload.is_shedding and (tracker := getattr(request.protocol, "tracker", None)):
            tracker.screen.add(route.path, admission, urgent)
        flow, size, response_bytes, upload = _Exchange(transport), 0, 0, b""
        if has_body:
            if is_read or not request.content.is_eof():  # A repeated read needs its body again.
                upload = await flow.read_body(admission, request)
            size = getattr(request.content, "total_bytes", 0)
        while True:
            job = Job(flow, 1, size, flow.on_decision)
            job.response_bytes = response_bytes
            try:
                must_wait = response_bytes or not admission.try_start(job)
                if must_wait and (refusal := await flow.wait(admission, job)):
                    return problem_response(refusal)
                if upload:
                    unread_body(request, upload)
                response = await handler(request)
            finally:
                if upload:  # An idle connection keeps its last request in memory.
                    unread_body(request, b"")
                admission.finish(job)
            body = response.body if isinstance(response, web.Response) else None
            if not isinstance(body, bytes) or len(body) <= LIGHT_BYTES:
                return response
            if response_bytes or not is_read or memory.may_respond(flow, len(body)):
                memory.set_unread(flow, len(body))
                return response
            # The read is repeated once there is memory for its response.
            response_bytes = len(body)
            del response, body

    return handle
