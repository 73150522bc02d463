"""`Run.step`: calls a function, and records its result or its final failure."""

import asyncio
import inspect
import logging
from collections.abc import Awaitable, Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from functools import partial
from typing import Any, Final, NamedTuple
from uuid import UUID
from weakref import WeakKeyDictionary

import msgspec

from dss.base.errors import Invalid
from dss.base.journals import Step
from dss.base.limits import BODY_BYTES_MAX
from dss.client.clock import clock_s
from dss.client.json_text import json_text
from dss.client.queues.consumer import reason_of
from dss.client.queues.task_logs import label_of, log_task
from dss.client.signatures import signature_of
from dss.client.typed_values import codec
from dss.client.typed_values.reflection import SCALARS, is_record
from dss.client.worker.errors import Reject, TaskFailed, is_rejection
from dss.client.worker.task_arguments import ArgumentConverter
from dss.client.worker.tasks import TaskBase
from dss.client.worker.workflows.errors import InvalidStep, Unreadable
from dss.client.worker.workflows.execution import Ended, Execution
from dss.client.worker.workflows.operations import Operation, error_text
from dss.client.worker.workflows.step_arguments import digests_of
from dss.client.worker.workflows.task_branches import scope

SLOW_TEXT_CHARS: Final = 20_000
"""Decoding a longer value could block the event loop."""

_log = logging.getLogger("dss.worker")
_UNTYPED: Final = ArgumentConverter("", lambda: None)
_converters: Final[WeakKeyDictionary[Any, ArgumentConverter]] = WeakKeyDictionary()
_STANDARD: Final = {
    kind.__name__: ArgumentConverter.of_type(kind)
    for kind in (date, datetime, time, timedelta, Decimal, UUID)
}
"""The results that need no annotation, because `datetime.now` and `uuid4` cannot get one."""


class _Result(msgspec.Struct, frozen=True):
    """The value of a step's entry."""

    value: Any = None
    hints: Any = None
    type: str = ""
    """The key in `_STANDARD`, if the function has no annotation."""


_decode_result: Final = msgspec.json.Decoder(_Result).decode


class _Stored(NamedTuple):
    """A step's result as JSON text, and as a replay decodes it."""

    text: str
    copy: Any


def call_blocking(name: str, function: Callable[[], Any]) -> Any:
    """Call the `def` function of the step `name`."""
    token = scope.set("step")
    try:
        return function()
    finally:
        scope.reset(token)


async def call_async(name: str, function: Callable[[], Awaitable[Any]]) -> Any:
    """Call the `async def` function of the step `name`."""
    token = scope.set("step")
    try:
        return await function()
    finally:
        scope.reset(token)


def _converter_of(function: Callable[..., Any]) -> ArgumentConverter:
    """Return the converter of a function's results. Resolving an annotation is slow."""
    while isinstance(function, partial) or inspect.ismethod(function):
        function = function.func if isinstance(function, partial) else function.__func__
    if not inspect.isfunction(function):
        return _new_converter(function)
    if function not in _converters:
        _converters[function] = _new_converter(function)
    return _converters[function]


def _new_converter(function: Callable[..., Any]) -> ArgumentConverter:
    if isinstance(function, type) and is_record(function):
        return ArgumentConverter.of_type(function)
    try:
        is_typed = signature_of(function).return_annotation is not inspect.Signature.empty
    except ValueError:  # It is implemented in C.
        is_typed = False
    return ArgumentConverter.of_result(function) if is_typed else _UNTYPED


class FunctionStep(Operation):
    """One call of `Run.step`."""

    step_type = "step"

    def __init__(
        self,
        execution: Execution,
        name: str,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> None:
        super().__init__(execution, name)
        if isinstance(function, TaskBase):
            function = function.function
        if not callable(function):
            raise InvalidStep(
                f"step {name!r:.60} takes a function and its arguments, not a "
                f"{type(function).__name__}: write run.step(name, function, 1), without a call"
            )
        self._converter = _converter_of(function)
        self._is_async = inspect.iscoroutinefunction(function)
        if self._is_async and execution.is_blocking:
            raise InvalidStep(f"step {name!r:.60} is `async def`, so its workflow must be too")
        self._function = partial(function, *args, **kwargs)
        self._arguments = digests_of(self._function)
        self._stored: _Stored | None = None
        self._error: BaseException | None = None

    async def _conclude(self) -> Step:
        execution = self._execution
        entry = self._journal.steps.get(self.name)
        recorded = () if entry is None else entry.arguments
        if former := execution.moved_arguments.former_step(self.name, recorded, self._arguments):
            raise Unreadable(
                f"step {self.name!r} has an argument that step {former!r} had when it ran, so the "
                "run would repeat one item and skip another, as in a loop over a set",
                "Give the items their first order, and loop over sorted(items) in new runs",
            )
        # A cancellation must not leave a compensation half done, so it waits for such steps.
        if execution.attempt.is_cleanup and self._scheduler.branches.handles_error():
            execution.handler_steps.add(self.name)
        return await super()._conclude()

    async def _execute(self, waiting: Step | None) -> Step:
        execution = self._execution
        slots = execution.environment.subscription.slots
        if slots is not None and slots.is_draining and execution.has_progressed:
            execution.suspend_at_once()  # Another worker continues, before the grace period ends.
        await execution.check_lease(self._call)
        await self._halt_if_stopping()
        # A concurrent step that is recorded meanwhile resets the attempts.
        is_last_attempt = execution.attempt.tries > execution.policy.retries
        began_s = clock_s()
        stored, error = await self._run()
        duration_ms = round(1_000 * (clock_s() - began_s))
        record = partial(self._record, duration_ms=duration_ms, arguments=self._arguments)
        attempt = execution.attempt
        if execution.is_interrupted and (
            error is not None or attempt.is_requeued or attempt.subprocesses.has_stopped_any
        ):
            await self._halt_if_stopping()  # The interruption may have caused this outcome.
        if error is None:
            self._stored = stored
            return await record("succeeded", value=stored.text)
        # An error such as SystemExit or `Snooze` says nothing about the step.
        if not (is_rejection(error) or (is_last_attempt and isinstance(error, Exception))):
            execution.fail_attempt(error)
            await self._halt()
        self._error = error
        reason = error_text(reason_of(error))
        label = label_of(attempt.queue, attempt.message)
        text = "%s: step %r has failed: %s"
        log_task(_log, logging.WARNING, label, text, self.name, reason, error=error)
        return await record("failed", error=reason)

    async def _run(self) -> Ended:
        """Call the function. The value of the result is a `_Stored`."""
        function: Callable[[], Any] = self._function
        if not self._is_async:
            ended = await self._execution.call_blocking(partial(Ended.of, self._run_in_thread))
            if ended.error is not None or isinstance(ended.value, _Stored):
                return ended
            awaitable = ended.value
            function = lambda: awaitable  # noqa: E731 (a `def` would redefine the variable)
        task = asyncio.current_task()
        assert task is not None
        cancellations = task.cancelling()
        ended = await Ended.of_async(partial(call_async, self.name, function))
        if ended.error is not None:
            if task.cancelling() > cancellations:
                raise asyncio.CancelledError from ended.error
            return ended
        is_slow = type(ended.value) not in SCALARS and codec.is_slow_to_encode(ended.value)
        store = partial(Ended.of, partial(self._store, ended.value))
        return await self._execution.convert(store, is_slow=is_slow)

    def _run_in_thread(self) -> _Stored | Awaitable[Any]:
        value = call_blocking(self.name, self._function)
        if inspect.isawaitable(value) and not self._execution.is_blocking:
            return value  # as from a decorator around an `async def` function
        return self._store(value)

    def _store(self, value: Any) -> _Stored:
        """Encode a result. Raise Reject if that fails, because a retry would repeat the effects."""
        try:
            text = self._encode(value)
            return _Stored(text, self._decode(text))
        except Exception as error:
            raise Reject(f"the step ran, but its result was not stored: {error}") from error

    def _encode(self, value: Any) -> str:
        if inspect.iscoroutine(value):
            value.close()
            raise TypeError("it is a coroutine, which only an `async def` workflow awaits")
        is_untyped = self._converter is _UNTYPED and type(value) not in SCALARS
        if is_untyped and any(True for _ in codec.outermost_records(value)):
            raise TypeError("it would arrive as a dict: annotate the function's return type")
        type_name = type(value).__name__
        is_standard = is_untyped and type_name in _STANDARD
        converter = _STANDARD[type_name] if is_standard else self._converter
        data, hints = converter.encode_result(value)
        if hints is not None and hints.refusal:
            raise TypeError(f"{hints.refusal} (of the function's return type)")
        result = {"value": data} if hints is None else {"value": data, "hints": hints}
        text = json_text(result | {"type": type_name} if is_standard else result)
        if len(text) > BODY_BYTES_MAX:
            raise Invalid(
                f"it has {len(text):,} bytes as JSON, and at most {BODY_BYTES_MAX:,} are allowed. "
                "Store the data elsewhere, and return a reference"
            )
        return text.decode()

    def _decode(self, text: str) -> Any:
        stored = _decode_result(text)
        converter = self._converter
        if converter is _UNTYPED:
            converter = _STANDARD.get(stored.type, converter)
        return converter.restore_result(stored.value, stored.hints)

    async def _result(self, entry: Step) -> Any:
        if entry.state == "failed":
            message = f"step {self.name!r} failed: {entry.error}"
            raise TaskFailed(message, step=self.name, error=entry.error) from self._error
        if self._stored is not None:
            return self._stored.copy
        text = entry.value or ""
        try:
            if self._execution.is_blocking and not self._converter.result_runs_user_code:
                return self._decode(text)
            decode = partial(self._decode, text)
            return await self._execution.convert(decode, is_slow=len(text) > SLOW_TEXT_CHARS)
        except (codec.Mismatch, msgspec.MsgspecError) as error:
            raise self._unreadable(f"its result cannot be read: {error}") from None
