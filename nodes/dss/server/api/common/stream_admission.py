"""Passes the requests of one WebSocket through the node's admission control."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import lru_cache
from itertools import groupby
from operator import itemgetter
from typing import Annotated, Any, Final, NoReturn, Protocol

import msgspec

from dss.base.errors import Invalid, Overloaded
from dss.base.limits import KIB, STREAM_IN_FLIGHT_MAX
from dss.base.overload import ABANDONED_REASON, BACKLOG_OP, CANCEL_OP
from dss.base.websocket import WebSocketConnection
from dss.server.api.common.routes import Operation
from dss.server.common.internal_limits import SMALL_REQUEST_BYTES
from dss.server.core.machine import DECODE_ERRORS
from dss.server.services.admission.control import IN_FLIGHT, AdmissionControl
from dss.server.services.admission.flows import Flow, Job
from dss.server.services.admission.memory import LIGHT_BYTES

Request = tuple[int, str, msgspec.Raw]
"""A request's id, operation and encoded arguments."""

JOB_REQUESTS_MAX: Final = 128
"""A message with more requests, or with several that exceed LIGHT_BYTES, becomes several jobs."""
_op_of: Final = itemgetter(1)


class _Backlog(msgspec.Struct, forbid_unknown_fields=True):
    unsent: Annotated[int, msgspec.Meta(ge=0)] = 0
    abandoned: Annotated[set[int], msgspec.Meta(max_length=2 * STREAM_IN_FLIGHT_MAX)] = set()


class Executor(Protocol):
    """The connection that a `StreamFlow` belongs to."""

    def execute(self, requests: Sequence[Request], payload: bytes | None) -> None: ...

    def respond(self, request_id: int, status: int, body: Any) -> None: ...

    def flush_soon(self) -> None: ...


def urgent_names(operations: Iterable[Operation]) -> frozenset[str]:
    """Return the names of a stream's urgent operations, including the protocol's own."""
    declared = [operation.name for operation in operations if operation.urgent]
    return frozenset((BACKLOG_OP, *declared))


class StreamFlow(Flow):
    """Turns a connection's messages into jobs.

    Args:
        urgent_ops: see `urgent_names`. A message that must wait is split if it has one of these.

    Attributes:
        pending: the job of each request that has no response yet, by request id.
        free_pass: stands for the job of the requests that need none. It never finishes.
    """

    def __init__(
        self,
        admission: AdmissionControl,
        transport: asyncio.Transport,
        websocket: WebSocketConnection,
        connection: Executor,
        urgent_ops: frozenset[str],
    ) -> None:
        super().__init__(transport)
        self.pending: dict[int, Job] = {}
        self.free_pass = Job(self, 0, 0, self._on_decision)
        self.free_pass.left = -1
        self._admission = admission
        self._memory = admission.memory
        self._websocket = websocket
        self._connection = connection
        self._urgent_ops = urgent_ops
        websocket.on_partial = self._on_partial

    def submit(self, requests: list[Request], payload: bytes) -> None:
        """Start, queue or refuse each request. Raise Invalid if an id is 0 or already in flight."""
        pending, count = self.pending, len(requests)
        job = Job(self, count, len(payload), self._on_decision)
        before = len(pending)
        for request in requests:
            pending.setdefault(request[0], job)
        if len(pending) != before + count or 0 in pending:
            self._reject_ids(job)
        if count == 1 and requests[0][1] == BACKLOG_OP and len(payload) <= 2 * LIGHT_BYTES:
            job.cost = 0  # Reports would inflate the throughput, from which the window follows.
            self._admission.start(job)
            self._on_backlog(requests[0])
            return
        is_plain = count == 1 or (count <= JOB_REQUESTS_MAX and len(payload) <= LIGHT_BYTES)
        if is_plain and before + count <= STREAM_IN_FLIGHT_MAX and self._admission.try_start(job):
            self._connection.execute(requests, payload)
            return
        is_small = len(payload) <= SMALL_REQUEST_BYTES and before + count <= STREAM_IN_FLIGHT_MAX
        if is_plain and is_small and self._urgent_ops.isdisjoint(map(_op_of, requests)):
            job.requests = requests  # This is the usual case under overload, so it must be cheap.
            self._admission.enqueue(job)
            return
        for request in requests:
            del pending[request[0]]
        self._submit_in_parts(requests, STREAM_IN_FLIGHT_MAX - before)

    def _reject_ids(self, job: Job) -> NoReturn:
        request_ids = [each for each, owner in self.pending.items() if owner is job]
        for request_id in request_ids:
            del self.pending[request_id]
        if 0 in request_ids:
            raise Invalid("request id 0 is reserved for pushes")
        raise Invalid("a request id was used twice while its first request was still in flight")

    def _submit_in_parts(self, requests: list[Request], free: int) -> None:
        admission = self._admission
        urgent: list[Request] = []
        ordinary: list[Request] = []
        excess: list[Request] = []
        for request in requests:
            _, op, args = request
            # A cancel is never shed either, but it must not overtake the request that it cancels.
            is_urgent = op in self._urgent_ops and op != CANCEL_OP and len(args) <= 2 * LIGHT_BYTES
            if free > 0 or ((is_urgent or _is_cancel(request)) and free > -STREAM_IN_FLIGHT_MAX):
                (urgent if is_urgent else ordinary).append(request)
                free -= 1
            else:
                excess.append(request)
        if excess:
            admission.start(job := self._register(excess))
            self._on_decision(job, admission.refusal(IN_FLIGHT, len(excess)))
        if urgent:
            admission.start(job := self._register(urgent))
            self._on_decision(job, None)
        for is_cancel, run in groupby(ordinary, _is_cancel):
            self._offer(list(run), len(requests), is_sheddable=not is_cancel)

    def _offer(self, requests: list[Request], message_count: int, *, is_sheddable: bool) -> None:
        admission = self._admission
        for part in _parts(requests):
            job = self._register(part)
            if admission.try_start(job):
                self._on_decision(job, None)
                continue
            if len(part) < message_count:  # or the part would keep the whole message in memory
                job.requests = [(request_id, op, raw.copy()) for request_id, op, raw in part]
            job.is_sheddable = is_sheddable
            admission.enqueue(job)

    def _register(self, requests: list[Request]) -> Job:
        size = sum([len(op) + len(raw) for _, op, raw in requests])
        job = Job(self, len(requests), size, self._on_decision)
        job.requests = requests
        self.pending.update({request[0]: job for request in requests})
        return job

    def _on_decision(self, job: Job, refusal: Overloaded | None) -> None:
        requests, job.requests = job.requests, ()
        if refusal is None:
            self._connection.execute(requests, None)
        else:
            self._refuse(requests, refusal)

    def _refuse(self, requests: Sequence[Request], refusal: Overloaded) -> None:
        body = _encoded(refusal)
        for request in requests:
            self._connection.respond(request[0], refusal.status, body)
        self._connection.flush_soon()

    def _on_backlog(self, request: Request) -> None:
        """Record the client's backlog, and drop the waiting requests that it has abandoned."""
        self._connection.flush_soon()
        try:
            report = msgspec.msgpack.decode(request[2], type=_Backlog)
        except DECODE_ERRORS as cause:
            error = Invalid(f"the args of {BACKLOG_OP}: {cause!s:.200}")
            self._connection.respond(request[0], error.status, error.body())
            return
        self._connection.respond(request[0], 200, {})
        if report.unsent > self.reported_backlog:
            self._admission.overload.note_withheld()
        self.reported_backlog = report.unsent
        dropped = []
        for job in list(self.jobs) if report.abandoned else ():
            if job.is_sheddable:
                dropped += [each for each in job.requests if each[0] in report.abandoned]
                job.requests = [each for each in job.requests if each[0] not in report.abandoned]
                if not job.requests:
                    self.jobs.remove(job)
        if dropped:
            self._refuse(dropped, self._admission.refusal(ABANDONED_REASON, len(dropped)))

    def reserve_response(self, request_id: int, size: int, repeat: Callable[[], None]) -> bool:
        """Return True if a read's response of `size` bytes may be sent now.

        Otherwise the caller must discard the response, so that it takes no memory meanwhile.
        `repeat` is called once there is memory for it, and must execute the read again.
        """
        job = self.pending.get(request_id)
        if job is None:
            return True
        if job.response_bytes or self._memory.may_respond(self, size):
            self.add_unread(size)
            return True

        def on_decision(_: Job, refusal: Overloaded | None) -> None:
            if refusal is None:
                repeat()
            else:
                self._refuse([(request_id, "", msgspec.Raw())], refusal)

        again = Job(self, 1, job.size // job.left, on_decision)
        again.response_bytes, again.is_sheddable = size, False
        self._forget(request_id)
        self.pending[request_id] = again
        self._admission.enqueue(again)
        return False

    def add_unread(self, size: int) -> None:
        """Count a response that the next flush sends."""
        if self.pending:  # or the connection has closed
            self.unread_bytes += size
            self._memory.response_bytes += size

    def note_sent(self) -> None:
        """Count what the socket has not taken."""
        self._memory.set_unread(self, self.measure_unread())

    def withdraw_waiting(self) -> None:
        """Forget the requests that have not started, without a response."""
        waiting = set(self.jobs)
        self.jobs.clear()
        for request_id in [each for each, job in self.pending.items() if job in waiting]:
            self._forget(request_id)

    def close(self) -> None:
        """Forget all requests, because the connection is closing."""
        if waiting := sum(job.left for job in self.jobs):
            self._admission.refusal(ABANDONED_REASON, waiting)
        self.jobs.clear()
        for request_id in list(self.pending):
            self._forget(request_id)
        self._memory.end_upload(self)
        self._memory.set_unread(self, 0)

    def detach(self) -> None:
        """Break the reference cycles of a closed flow, which must receive no further message."""
        del self.free_pass, self._connection

    def _forget(self, request_id: int) -> None:
        job = self.pending.pop(request_id)
        job.left -= 1
        if not job.left:
            self._admission.finish(job)

    def _on_partial(self, size: int) -> None:
        if not self._memory.note_upload(self, size) and not self.transport.is_closing():
            self.transport.pause_reading()

    def resume_upload(self) -> None:
        if not self.transport.is_closing():
            self.transport.resume_reading()

    def keep_alive(self) -> None:
        self._websocket.last_read_s = now_s = self._websocket.loop.time()
        self._websocket.report_progress(now_s)


@lru_cache(1)
def _encoded(refusal: Overloaded) -> msgspec.Raw:
    """Encode a refusal once for all the jobs that are shed together."""
    return msgspec.Raw(msgspec.msgpack.encode(refusal.body()))


def _is_cancel(request: Request) -> bool:
    return request[1] == CANCEL_OP and len(request[2]) <= KIB


def _parts(requests: list[Request]) -> Iterator[list[Request]]:
    """Split requests into jobs, in order. A large request is a job of its own."""
    start = total = 0
    for at, (_, _, raw) in enumerate(requests):
        size = LIGHT_BYTES if len(raw) > SMALL_REQUEST_BYTES else len(raw)
        if at > start and (total + size > LIGHT_BYTES or at - start == JOB_REQUESTS_MAX):
            yield requests[start:at]
            start, total = at, 0
        total += size
    if requests:
        yield requests[start:]
