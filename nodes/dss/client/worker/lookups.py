"""Follows, cancels and awaits one call of a worker's tasks by its id.

The queue's partition says what became of a task. Only if it does not know the id, a lookup reads
the outboxes, whose rows it has not received yet, or an outcome that 0.4.0 has cached.
"""

import asyncio
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import suppress
from itertools import count
from typing import Any, Final, NamedTuple

import msgspec

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Forbidden, Indeterminate, NotFound, Unavailable
from dss.base.task_formats import CANCELLED_REASON, TASK_TEXT_CHARS_MAX
from dss.base.task_ids import fitting_name, is_outbox_id, is_own_id
from dss.base.task_states import TaskState
from dss.client.checks import Duration, check_wait
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues import task_lookups
from dss.client.queues.requests import QueueRequests
from dss.client.queues.signals import send_signal
from dss.client.queues.task_status import TaskStatus, status_of
from dss.client.queues.task_waiting import UNDECIDED, request, wait_for_end
from dss.client.worker.cached_results import may_be_cached, with_cached_outcome
from dss.client.worker.errors import TaskFailed, TaskGone
from dss.client.worker.outbox.base import OutboxBase
from dss.client.worker.outbox.lookups import describe_row, hold
from dss.client.worker.outbox.rows import PENDING, Row, id_age_s
from dss.client.worker.results import StoredValue, stored_value
from dss.client.worker.task_owner import OwnedTask, TaskOwner

POLL_BACKOFF: Final = Backoff(0.01, 1.0, factor=1.5)
"""The intervals at which a task is looked up that has not reached its queue."""
WATCH_COMMIT_S: Final = 10.0
RESULT_COMMIT_S: Final = 3_600.0
"""For how long after its send an absent row may still be committed, for a watcher and for a caller
that waits for the result. A web framework can send the response with the id before it commits.
"""
NODES_S: Final = 1.0
"""How long a status waits for the nodes before it checks whether the task is still in an outbox."""

_UNKNOWN: Final[dict[str, Any]] = {"state": TaskState.UNKNOWN}
_GONE_REASONS: Final[Mapping[str, str]] = {
    TaskState.UNKNOWN: "DSS does not know it: the id is wrong or belongs to another task, or the "
    "task has ended and its result has expired",
    TaskState.EXPIRED: "it has expired before it ran",
    TaskState.DELETED: "it was withdrawn or purged",
}
_MISSING_REASONS: Final = {
    "not_stored": "its worker has stored none. Check that the worker's task has a result_ttl",
    "expired": "its result has expired",
    "results_full": "the queue nodes had no capacity for its result. Give them more disk and "
    "memory, or lower result_ttl",
    "unreadable": "its result cannot be read from the queue nodes' disks",
}


class _Sighting(NamedTuple):
    """What one lookup has found."""

    queue: str
    response: dict[str, Any]
    id: str | None = None
    """The id by which the queue knows the task, or None if the task is only a row."""
    outbox: OutboxBase | None = None
    row: Row | None = None


class Lookup:
    """Looks up one id, which is unknown unless it belongs to one of `tasks`.

    Args:
        queues: the queues that may have the task, besides that of its outbox's row.
        owner: if the task is unknown in `queues`, look in the other queues of this worker.
    """

    __slots__ = ("_client", "_id", "_known", "_outboxes", "_owner", "_queues", "tasks")

    def __init__(
        self,
        client: Client,
        task_id: str,
        tasks: Sequence[OwnedTask],
        queues: Sequence[str],
        outboxes: Sequence[OutboxBase],
        owner: TaskOwner | None = None,
    ) -> None:
        self._owner = owner
        self._client = client
        self._id = task_lookups.checked_id(task_id)
        self.tasks = tasks
        self._queues = queues
        self._outboxes = outboxes
        self._known: _Sighting | None = None
        """Where a queue had the task at the previous lookup of a watcher."""

    @property
    def _may_have_row(self) -> bool:
        return bool(self._outboxes) and is_own_id(self._id)

    # --- the operations -----------------------------------------------------------------------

    async def status(self) -> TaskStatus:
        return await self._status_of(await self._find())

    def watch(self, keepalive: Duration | None) -> AsyncIterator[TaskStatus]:
        async def committed_status() -> TaskStatus:
            polls = count()
            seen = await self._find()
            while self._may_arrive(seen, WATCH_COMMIT_S):
                await asyncio.sleep(POLL_BACKOFF.delay_s(next(polls)))
                seen = await self._find()
            return await self._status_of(seen)

        return task_lookups.watch(self._queues[0], committed_status, keepalive)

    async def cancel(self, wait: Duration | None) -> TaskStatus:
        check_wait(wait)
        if len(self.tasks) == len(self._queues) == 1 and not self._may_have_row:
            seen = _Sighting(self._queues[0], _UNKNOWN, self._id)  # The node checks the name.
        else:
            seen = await self._find()
            if seen.outbox is not None and seen.row is not None and seen.row.state == PENDING:
                await hold(seen.outbox, seen.row, self._client)
                seen = await self._find()
            if seen.id is None or seen.response["state"] == TaskState.UNKNOWN:
                return await self._status_of(seen)
        queue = QueueRequests(self._client._queues, seen.queue)
        response = await task_lookups.cancel(queue, self._named(seen.id or self._id), wait)
        if response["state"] == TaskState.UNKNOWN and await self._try_other_queues():
            return await self.cancel(wait)
        return await self._status_of(seen._replace(response=response))

    async def signal(self, signal: Mapping[str, Any]) -> None:
        """Send the result of `signal_arguments` to a run, which may still be in an outbox."""
        if len(self._queues) == 1:
            try:
                return await self._signal_in(self._queues[0], self._id, signal)
            except NotFound:
                if not (self._may_have_row or self._owner):
                    raise
        deadline_s = clock_s() + WATCH_COMMIT_S
        polls = count()
        seen = await self._find()
        while _is_pending(seen) or self._may_arrive(seen, WATCH_COMMIT_S):
            if clock_s() >= deadline_s:
                raise Unavailable(
                    f"the run {self._id} has not reached its queue, so it got no signal: commit "
                    "its transaction, start a worker that relays the outbox, and signal it again"
                )
            await asyncio.sleep(POLL_BACKOFF.delay_s(next(polls)))
            seen = await self._find()
        return await self._signal_in(seen.queue, seen.id or self._id, signal)

    async def _signal_in(self, queue: str, known_id: str, signal: Mapping[str, Any]) -> None:
        run = self._named(known_id)
        del run["by"]
        await send_signal(QueueRequests(self._client._queues, queue), run, signal)

    async def result(self, wait_s: float) -> StoredValue:
        """Wait for the task's end, and return its result. Raise as `Task.result` does."""
        if self._outboxes or is_outbox_id(self._id):
            queue, response, known_id, *_ = await self._relayed_end(wait_s)
        else:
            known_id = self._id
            requests = QueueRequests(self._client._queues, self._queues[0])
            named = self._named(known_id)
            queue, response = await wait_for_end(requests, named, wait_s, "task.result")
            if response["state"] == TaskState.UNKNOWN and await self._try_other_queues():
                return await self.result(wait_s)
        try:
            if (stored := stored_value(response)) is None and known_id is not None:
                response = await self._completed(queue, known_id, response, "task.result")
                stored = stored_value(response)
        except msgspec.ValidationError as error:
            raise TaskGone(
                f"{self._subject()} has a result that no Worker has stored: {error}",
                status_of(response),
            ) from None
        if stored is None:
            raise self._error_for(response, wait_s, is_relayed=known_id is not None)
        return stored

    def _subject(self) -> str:
        return f"task {self.tasks[0].name!r}, id {self._id},"

    def _error_for(self, response: dict[str, Any], wait_s: float, *, is_relayed: bool) -> Exception:
        state, task = response["state"], self._subject()
        if state in UNDECIDED:
            cause = "it has not ended yet"
            if not is_relayed:
                cause = (
                    "its transaction has not committed, or no worker has relayed it from the outbox"
                )
            return TimeoutError(f"{task} has no result after {wait_s:g} s: {cause}")
        if state == TaskState.CANCELLED:
            return TaskFailed(f"{task} failed: {CANCELLED_REASON}")
        if state == TaskState.FAILED:
            return TaskFailed(f"{task} failed: {failure_reason(response)}")
        return TaskGone(f"{task} has no result: {gone_reason(response)}", status_of(response))

    async def _relayed_end(self, wait_s: float) -> _Sighting:
        """Wait until a row's task has reached its queue, and then for its end."""
        deadline_s = clock_s() + wait_s

        async def wait_in(queue: str, known_id: str) -> _Sighting:
            requests = QueueRequests(self._client._queues, queue)
            left_s = deadline_s - clock_s()
            found = await wait_for_end(requests, self._named(known_id), left_s, "task.result")
            return _Sighting(found.queue, found.body, known_id)

        polls = count()
        while True:
            try:
                seen = await wait_in(self._queues[0], self._id)
                if seen.response["state"] == TaskState.UNKNOWN and self._may_have_row:
                    seen = await self._in_outboxes("task.result") or seen
                    if seen.id is not None and seen.response["state"] != TaskState.UNKNOWN:
                        seen = await wait_in(seen.queue, seen.id)
                        if seen.response["state"] != TaskState.UNKNOWN:
                            return seen
                        # Only its row leads to a task of 0.4.0 that has ended meanwhile.
                        seen = await self._in_outboxes("task.result") or seen
                if _is_absent(seen) and await self._try_other_queues():
                    continue
            except (Indeterminate, *RETRYABLE):
                if clock_s() >= deadline_s:
                    if pending := await self._pending_row():
                        return pending
                    raise
            else:
                if not (_is_pending(seen) or self._may_arrive(seen, RESULT_COMMIT_S)):
                    return seen
                if clock_s() >= deadline_s:
                    return _Sighting(seen.queue, {"state": TaskState.WAITING})
            await asyncio.sleep(min(POLL_BACKOFF.delay_s(next(polls)), deadline_s - clock_s()))

    def _may_arrive(self, seen: _Sighting, within_s: float) -> bool:
        """Return True if an unknown id may belong to a transaction that has not committed yet."""
        return _is_absent(seen) and is_outbox_id(self._id) and id_age_s(self._id) < within_s

    # --- finding the task ---------------------------------------------------------------------

    async def _find(self) -> _Sighting:
        if (known := self._known) is not None and known.id is not None:
            seen = await self._in_queue(known.queue, known.id)
            if seen.response["state"] != TaskState.UNKNOWN:
                return seen
        if not self._may_have_row:
            seen = await self._in_queues()
        else:
            try:
                async with asyncio.timeout(NODES_S):
                    seen = await self._in_queues()
            except (TimeoutError, Indeterminate, Forbidden, *RETRYABLE):
                if pending := await self._pending_row():
                    return pending
                seen = await self._in_queues()
            if seen.response["state"] == TaskState.UNKNOWN:
                seen = await self._in_outboxes("task.status") or seen
        if _is_absent(seen) and await self._try_other_queues():
            return await self._find()
        if seen.response["state"] != TaskState.UNKNOWN:
            self._known = seen
        return seen

    async def _try_other_queues(self) -> bool:
        """Switch to the queue to which a `with_options` has sent the task. Return True if found."""
        if self._owner is None or not is_own_id(self._id):
            return False
        for queue in _queues_of(self._owner):
            if queue in self._queues:
                continue
            with suppress(Forbidden):  # A sender's token need not allow all of the worker's queues.
                if (await self._in_queue(queue, self._id)).response["state"] != TaskState.UNKNOWN:
                    self._queues = (queue,)
                    self._owner = None
                    return True
        return False

    async def _in_queues(self) -> _Sighting:
        if len(self._queues) == 1:
            return await self._in_queue(self._queues[0], self._id)
        lookups = [self._in_queue(queue, self._id) for queue in self._queues]
        errors = []
        for seen in await asyncio.gather(*lookups, return_exceptions=True):
            if isinstance(seen, BaseException):
                errors.append(seen)
            elif seen.response["state"] != TaskState.UNKNOWN:
                return seen
        if errors:  # The queue that has not responded may have the task.
            raise min(errors, key=lambda error: isinstance(error, Forbidden))
        return _Sighting(self._queues[0], _UNKNOWN, self._id)

    async def _in_queue(self, queue: str, known_id: str, op: str = "task.status") -> _Sighting:
        response = await self._request(op, queue, self._named(known_id))
        if len(self.tasks) == 1 or response["state"] == TaskState.UNKNOWN:
            return _Sighting(queue, response, known_id)
        if self._is_foreign(response, known_id):
            response = _UNKNOWN
        elif not response.get("name"):  # The token may not peek, so the node compares the names.
            named = [self._named(known_id, task) for task in self.tasks]
            found = await asyncio.gather(*[self._request(op, queue, args) for args in named])
            response = next((own for own in found if own["state"] != TaskState.UNKNOWN), _UNKNOWN)
        return _Sighting(queue, response, known_id)

    async def _row(self) -> tuple[OutboxBase, Row] | None:
        for outbox in self._outboxes:
            if (row := await outbox._row(self._id, self._client)) is not None:
                return outbox, row
        return None

    async def _pending_row(self) -> _Sighting | None:
        """Return the task's row if that shows its state, for use if the nodes do not."""
        with suppress(DssError):
            if (found := await self._row()) and found[1].state == PENDING:
                return self._of_row(*found)
        return None

    async def _in_outboxes(self, op: str) -> _Sighting | None:
        """Follow the id's row, if there is one."""
        if (found := await self._row()) is None:
            return None
        outbox, row = found
        # The row may have been relayed meanwhile, or to the queue of a `with_options`.
        try:
            seen = await self._in_queue(row.queue, self._id, op)
        except Forbidden:
            if row.state != PENDING:
                raise
            return self._of_row(outbox, row)  # It waits for a relay that may use its queue.
        if seen.response["state"] != TaskState.UNKNOWN:
            return seen
        if row.message_id is None:
            return self._of_row(outbox, row)
        # A row of 0.4.0 has no task id, so only its message leads to the task. That message has a
        # task id if the row was merged into a newer task.
        message = await self._request(op, row.queue, {"id": row.message_id, "by": "message"})
        seen = await self._in_queue(row.queue, message.get("task_id") or row.message_id, op)
        if seen.response["state"] != TaskState.UNKNOWN:
            seen = seen._replace(response={"task_id": row.id, **seen.response})
        return seen._replace(row=row)

    def _of_row(self, outbox: OutboxBase, row: Row) -> _Sighting:
        response = describe_row(row)
        if self._is_foreign(response, row.id):
            return _Sighting(row.queue, _UNKNOWN, row=row)
        return _Sighting(row.queue, response, None, outbox, row)

    def _named(self, known_id: str, task: OwnedTask | None = None) -> dict[str, str]:
        """Return the arguments that name the task. No id makes a node search for another kind."""
        named = {"id": known_id, "by": "task" if is_own_id(known_id[:32]) else "message"}
        if task is not None or len(self.tasks) == 1:
            name = (task or self.tasks[0]).name
            named["name"] = name if len(name) <= TASK_TEXT_CHARS_MAX else fitting_name(name)
        return named

    async def _request(self, op: str, queue: str, named: Mapping[str, str]) -> dict[str, Any]:
        return await request(self._client._queues, op, {"queue": queue, **named})

    def _is_foreign(self, response: Mapping[str, Any], known_id: str) -> bool:
        """Return True for another task, and for the guessable message id of one with a task id."""
        if response.get("task_id") and not is_own_id(known_id[:32]):
            return True
        name = response.get("name") or (response.get("task") or {}).get("name")
        names = {form for task in self.tasks for form in (task.name, fitting_name(task.name))}
        return name is not None and name not in names

    # --- the outcomes of 0.4.0 ----------------------------------------------------------------

    async def _status_of(self, seen: _Sighting) -> TaskStatus:
        response = seen.response
        has_results = any(task.retry_policy.result_ttl for task in self.tasks)
        is_undecided = response["state"] in (TaskState.UNKNOWN, TaskState.ACKNOWLEDGED)
        if seen.id is not None and has_results and is_undecided:
            response = await self._completed(seen.queue, seen.id, response, "task.status")
        return status_of(response)

    async def _completed(
        self, queue: str, known_id: str, response: dict[str, Any], op: str
    ) -> dict[str, Any]:
        """Add the outcome that a worker of 0.4.0 may have cached."""
        if not may_be_cached(response):
            return response
        message_id = response.get("id")
        if response["state"] == TaskState.UNKNOWN:
            if is_own_id(known_id[:32]):
                return response
            # A cached outcome has no name, so it must not reveal a task that the node has hidden.
            anyones = await self._request(op, queue, {"id": known_id, "by": "message"})
            if not may_be_cached(anyones) or self._is_foreign(anyones, known_id):
                return response
            message_id = known_id
        if not message_id:
            return response
        return await with_cached_outcome(self._client, queue, message_id, response)


def worker_lookup(worker: TaskOwner, task_id: str, client: Client) -> Lookup:
    """Return the lookup of an id that may belong to any of a worker's tasks."""
    tasks = list(worker._tasks.values())
    return Lookup(client, task_id, tasks, _queues_of(worker), worker._outboxes)


def _queues_of(worker: TaskOwner) -> list[str]:
    tasks = list(worker._tasks.values())
    queues = [worker.queue, *[task.queue for task in tasks], *(worker._options.queues or ())]
    if tasks and worker.queue not in queues[1:]:
        del queues[0]  # The bearer token need not allow a queue that the worker never uses.
    return list(dict.fromkeys(queues))


def _is_pending(seen: _Sighting) -> bool:
    return seen.id is None and seen.response["state"] == TaskState.WAITING


def _is_absent(seen: _Sighting) -> bool:
    return seen.response["state"] == TaskState.UNKNOWN and seen.row is None


def failure_reason(response: Mapping[str, Any]) -> str:
    """Return the text of the last error in a node's response."""
    error = response.get("error") or {}
    parts = filter(None, [error.get("type"), error.get("message")])
    return error.get("reason") or ": ".join(parts) or "its reason is unknown, or needs queue.peek"


def gone_reason(response: Mapping[str, Any]) -> str:
    """Return why a task that has ended without a failure has no result."""
    state = response["state"]
    missing = _MISSING_REASONS.get(response.get("result_missing", ""), "it has stored no result")
    return _GONE_REASONS.get(state) or f"its state is {state}, but {missing}"
