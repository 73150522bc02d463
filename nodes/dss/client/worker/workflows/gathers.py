"""`Run.gather`: sends tasks as children, and waits for their outcomes."""

import asyncio
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from hashlib import blake2b
from itertools import batched, islice
from typing import Any, Final, cast

import msgspec

from dss.base.errors import DssError, Invalid
from dss.base.journals import ChildOutcome, GatherState, RunState, Step
from dss.base.limits import BATCH_ITEMS_MAX, GATHER_CHILDREN_MAX
from dss.base.task_formats import CANCELLED_REASON
from dss.base.task_ids import ID_HEADER
from dss.base.task_states import TaskState
from dss.client.queues.leases import retry_during_outage
from dss.client.queues.settings import create_queue
from dss.client.queues.snooze import Snooze
from dss.client.worker.errors import TaskFailed
from dss.client.worker.lookups import gone_reason
from dss.client.worker.prepared_calls import PreparedCall, may_merge, task_message
from dss.client.worker.results import decode_stored
from dss.client.worker.tasks import TaskBase
from dss.client.worker.workflows.errors import InvalidStep
from dss.client.worker.workflows.execution import Execution
from dss.client.worker.workflows.journal import ABANDONED
from dss.client.worker.workflows.journal_client import BATCH_BYTES, text_bytes
from dss.client.worker.workflows.operations import Operation, error_text
from dss.client.worker.workflows.steps import SLOW_TEXT_CHARS

CALLS_PER_ITERATION: Final = 500
"""How many children are prepared or decoded before the event loop does other work."""
FULL_NODE_DELAY_S: Final = 5.0
_CHILD_BYTES: Final = 128
"""An upper bound for the framing of a child."""
_ADVICE: Final = "gather takes a list of calls, such as [task.prepare(1), task.prepare(2)]"


class _Plan(msgspec.Struct, frozen=True):
    """What a gather's entries have as their value, so that a replay notices other calls."""

    total: int
    fail_fast: bool
    digest: str
    checksum: int
    """Unlike `digest`, it does not depend on the order of the calls."""


class _HasValue(msgspec.Struct):
    """Tells a result of None from another consumer's JSON object."""

    value: msgspec.Raw


_decode_presence: Final = msgspec.json.Decoder(_HasValue).decode


def child_message(call: PreparedCall) -> dict[str, Any]:
    """Return a child as the arguments of a request, without its index and queue."""
    message = task_message(call.body, "", call.task._kind, call.task._send_options)
    del message["dedup_id"], message["headers"][ID_HEADER]  # The node chooses the id.
    return message


class Gather(Operation):
    """One call of `Run.gather`. It is its own `Condition`."""

    step_type = "gather"
    deadline_ms: int | None = None
    wants_signals = False

    def __init__(
        self, execution: Execution, name: str, calls: Iterable[PreparedCall], *, fail_fast: bool
    ) -> None:
        super().__init__(execution, name)
        if not isinstance(calls, Iterable):
            raise InvalidStep(f"{_ADVICE}, not {type(calls).__name__}")
        self._source = iter(calls)
        self._calls: list[PreparedCall] = []
        self._plan = _Plan(0, fail_fast, "", 0)

    @property
    def _state(self) -> GatherState | None:
        return self._journal.gathers.get(self.name)

    def ready_at_ms(self) -> int | None:
        is_done = self._state is not None and self._state.is_done
        return self._journal.children[self.name].last_at_ms if is_done else None

    # --- sending ------------------------------------------------------------------------------

    async def _conclude(self) -> Step:
        await self._list_calls()
        return await super()._conclude()

    async def _list_calls(self) -> None:
        """Consume the calls in slices, because a generator may prepare each of them."""
        digest, checksum = blake2b(digest_size=8), 0
        while True:
            part = await self._execution.convert(
                lambda: list(islice(self._source, CALLS_PER_ITERATION))
            )
            for call in part:
                self._check_call(call)
                digest.update(call.body)
                checksum += zlib.crc32(call.body)
                self._calls.append(call)
            if len(part) < CALLS_PER_ITERATION:
                break
            await asyncio.sleep(0)
        self._plan = _Plan(len(self._calls), self._plan.fail_fast, digest.hexdigest(), checksum)

    def _check_call(self, call: PreparedCall) -> None:
        index = len(self._calls)
        if not isinstance(call, PreparedCall):
            raise InvalidStep(f"{_ADVICE}, but calls[{index}] is of type {type(call).__name__}")
        if index >= GATHER_CHILDREN_MAX:
            raise InvalidStep(
                f"gather {self.name!r} has more than {GATHER_CHILDREN_MAX:,} children: divide them "
                "among several gathers, or among nested workflows"
            )
        if may_merge(call.task._send_options):
            raise InvalidStep(
                f"gather {self.name!r}: calls[{index}] has a dedup_id or a unique_id, which could "
                "merge it into a task of another run. Remove that option: a child is sent once"
            )

    def _recorded_plan(self) -> _Plan:
        return msgspec.json.decode(self._journal.plans[self.name], type=_Plan)

    def _check_plan(self, *, must_upload: bool = False) -> None:
        recorded = self._recorded_plan()
        if recorded.total != self._plan.total:
            counts = f"{recorded.total:,} children, and the code now has {self._plan.total:,}"
            raise self._unreadable(f"it was recorded with {counts}")
        if recorded.fail_fast != self._plan.fail_fast:
            raise self._unreadable("it was recorded with another value of `return_exceptions`")
        if recorded.digest != self._plan.digest and recorded.checksum == self._plan.checksum:
            raise self._unreadable(
                "its calls are in another order, as those from a set can be, so its results would "
                "not match them"
            )
        if must_upload and recorded.digest != self._plan.digest:
            raise self._unreadable("some of its children were sent, and the calls have changed")

    async def _execute(self, waiting: Step | None) -> Step:
        state = self._state
        is_retry = waiting is None and state is not None  # as after a redrive
        if state is not None:
            self._check_plan(must_upload=is_retry or state.unsent > 0)
        if self._calls:
            if is_retry:
                await self._wait(self)
            if waiting is None or state is None or (state.unsent and not state.is_done):
                await self._upload(is_new=waiting is None, is_retry=is_retry)
            await self._wait(self)
        value = msgspec.json.encode(self._plan).decode()
        if self._plan.fail_fast and (failure := self._first_failure()) is not None:
            return await self._record("failed", value=value, error=error_text(str(failure)))
        return await self._record("succeeded", value=value)

    async def _upload(self, *, is_new: bool, is_retry: bool) -> None:
        """Record the children that the gather lacks."""
        state = self._state
        start = 0
        steps = []
        if is_new:
            steps.append(self._entry("waiting", value=msgspec.json.encode(self._plan).decode()))
        elif state is not None:
            start = state.first_unsent
        action = "retry" if is_retry else "send"
        for children in self._batches(start):
            state = (await self._send(steps, self._request(action, children))).gathers[self.name]
            steps, action = [], "send"
            if state.is_done or not state.unsent:
                return
            await self._halt_if_stopping()

    def _batches(self, start: int) -> Iterator[list[dict[str, Any]]]:
        """Yield the children without a success from `start` on, in at least one batch."""
        successes = self._journal.children[self.name].successes
        batch: list[dict[str, Any]] = []
        batch_bytes = 0
        for index in range(start, len(self._calls)):
            if index in successes:
                continue
            call = self._calls[index]
            child = child_message(call)
            child |= {"index": index, "queue": call.task.queue, "body_json": call.body.decode()}
            texts = [call.task.queue, child.get("key") or "", str(child["headers"])]
            size = _CHILD_BYTES + len(call.body) + sum(text_bytes(str(text)) for text in texts)
            if batch and (len(batch) == BATCH_ITEMS_MAX or batch_bytes + size > BATCH_BYTES):
                yield batch
                batch, batch_bytes = [], 0
            batch.append(child)
            batch_bytes += size
        yield batch

    def _request(self, action: str, children: list[dict[str, Any]]) -> dict[str, Any]:
        gather = {
            "name": self.name,
            "total": self._plan.total,
            "fail_fast": self._plan.fail_fast,
            "key": self._execution.attempt.message.key,
            "action": action,
            "children": children,
        }
        return {"gather": gather}

    async def _send(self, steps: list[Step], request: dict[str, Any]) -> RunState:
        """Write children, and create their queues if necessary."""
        tasks = {
            one["queue"]: self._calls[one["index"]].task for one in request["gather"]["children"]
        }
        while True:
            response = await self._execution.client.record(steps, request)
            if not isinstance(response, Exception):
                return response
            if isinstance(response, DssError) and response.code == "unknown_queue":
                name = response.extra.get("queue", "")
                if (task := tasks.pop(name, None)) is not None:
                    worker = task._default
                    queue = self._execution.environment.queue_named(name)
                    create = partial(create_queue, queue, worker._options.settings_of(name))
                    try:
                        await retry_during_outage(name, create)
                    except DssError as error:
                        response = error
                    else:
                        worker._on_queue_created(name)
                        continue
            if isinstance(response, DssError) and response.code == "queue_full":
                # Earlier children free the space, and may need this slot to do so.
                self._execution.fail_attempt(Snooze(FULL_NODE_DELAY_S))
            else:
                self._execution.fail(response)
            await self._halt()

    # --- cancelling ---------------------------------------------------------------------------

    def _abandon(self, entry: Step | None) -> None:
        if entry is None:
            super()._abandon(entry)
        elif entry.state == "waiting":
            cancelled = self._entry("cancelled", value=entry.value, error=ABANDONED)
            self._execution.client.record([cancelled], self._request("cancel", []))

    async def _await_stop(self) -> None:
        if self._state is None:
            return
        self._plan = self._recorded_plan()  # Changed calls must not prevent a cancellation.
        if not self._state.is_done:  # The gather may be newer than the run's cancellation.
            await self._write([], self._request("cancel", []))
        await self._wait(self)

    # --- the outcomes -------------------------------------------------------------------------

    def _failures(self) -> dict[int, ChildOutcome]:
        state = self._state
        failures = self._journal.children[self.name].failures
        return {} if state is None else failures.get(state.round, {})

    def _first_failure(self) -> TaskFailed | None:
        """Return the failure that has made the gather cancel its other children, if any."""
        if len(self._journal.children[self.name].successes) == len(self._calls):
            return None
        outcomes = self._failures().values()
        first = min(outcomes, key=lambda child: child.state == TaskState.CANCELLED, default=None)
        if first is None:
            return TaskFailed(f"step {self.name!r} failed: {CANCELLED_REASON}", step=self.name)
        return self._failure(first.index, first)

    def _failure(self, index: int, child: ChildOutcome | None, problem: str = "") -> TaskFailed:
        error = None
        if child is None or child.state == TaskState.CANCELLED:
            problem = CANCELLED_REASON
        elif child.state == TaskState.FAILED:
            error = problem = child.error or "its reason is unknown"
        elif not problem:
            problem = child.error or gone_reason({"state": child.state})
        task_id = child and child.id
        subject = f"its child {index}, task {self._calls[index].task.name!r}, id {task_id},"
        message = f"step {self.name!r} failed, because {subject} failed: {problem}"
        return TaskFailed(message, step=self.name, error=error, task_id=task_id or None)

    async def _result(self, entry: Step) -> list[Any]:
        self._check_plan()
        if entry.state == "failed" and (failure := self._first_failure()) is not None:
            raise failure
        successes = self._journal.children[self.name].successes
        results: list[Any] = []
        for indexes in batched(range(len(self._calls)), CALLS_PER_ITERATION, strict=False):
            if results:
                await asyncio.sleep(0)
            size = sum(len(successes[at].result or "") for at in indexes if at in successes)
            decode = partial(self._decode, indexes)
            results += await self._execution.convert(decode, is_slow=size > SLOW_TEXT_CHARS)
        return results

    def _decode(self, indexes: Sequence[int]) -> list[Any]:
        successes, failures = self._journal.children[self.name].successes, self._failures()
        results = []
        for index in indexes:
            try:
                if index not in successes:
                    raise self._failure(index, failures.get(index))
                results.append(self._value_of(successes[index]))
            except TaskFailed as failure:
                if self._plan.fail_fast:
                    raise
                results.append(failure.with_traceback(None))
        return results

    def _value_of(self, child: ChildOutcome) -> Any:
        """Decode a result. Raise TaskFailed if no worker could read it."""
        try:
            _decode_presence(child.result or "")
            stored = decode_stored(child.result or "")
        except msgspec.MsgspecError:
            problem = "it has succeeded, but its worker has stored no result of a Worker task"
            raise self._failure(child.index, child, problem) from None
        try:
            task = cast(TaskBase[..., Any], self._calls[child.index].task)
            return task.decode_result(stored.value, stored.hints)
        except Invalid as error:
            if isinstance(stored.hints, dict) and stored.hints.get("refusal"):
                raise self._failure(child.index, child, error.message) from None
            raise self._unreadable(f"child {child.index}: {error.message}") from None
