"""`Run.signal` and `Run.sleep`: waits that a signal or the log's time ends."""

import logging
import time
from collections.abc import Callable
from datetime import datetime
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.errors import Invalid
from dss.base.journals import Signal, Step
from dss.client.checks import Duration, check_seconds
from dss.client.queues.signals import check_name
from dss.client.queues.task_logs import label_of, log_task
from dss.client.typed_values import codec
from dss.client.typed_values.conversion import check_type, is_plain_type
from dss.client.typed_values.reflection import declared_by
from dss.client.worker.workflows.errors import InvalidStep, SignalTimeout, Unreadable
from dss.client.worker.workflows.execution import Execution
from dss.client.worker.workflows.operations import Operation
from dss.client.worker.workflows.steps import SLOW_TEXT_CHARS

TIMEOUT_MS_MAX: Final = 100 * 366 * 24 * 3_600_000
"""A century. Any deadline is then a valid `datetime`."""

timer_skippers: Final[list[Callable[[str, str], bool]]] = []
"""Each takes a run's id and a step's name, and returns True if that step's deadline counts as
passed. Only `dss.testing` adds any.
"""

_log = logging.getLogger("dss.worker")


def _timeout_ms(option: str, limit: Duration | datetime) -> int:
    if isinstance(limit, datetime):
        limit = max(0.0, limit.timestamp() - time.time())
    try:
        timeout_ms = check_seconds(option, limit)
    except Invalid as error:
        raise InvalidStep(error.message) from None
    if timeout_ms > TIMEOUT_MS_MAX:
        raise InvalidStep(f"{option} is at most 100 years, not {limit!s:.60}")
    return timeout_ms


class _Wait(Operation):
    """An operation whose first entry fixes its deadline. It is its own `Condition`."""

    wants_signals = False

    def __init__(self, execution: Execution, name: str, timeout_ms: int | None) -> None:
        super().__init__(execution, name)
        self.deadline_ms: int | None = None
        self._timeout_ms = timeout_ms

    async def _start(self, waiting: Step | None) -> None:
        if waiting is None:
            waiting = self._entry("waiting", timeout_ms=self._timeout_ms)
            at_ms = (await self._write([waiting])).now_ms
        else:
            at_ms = waiting.at_ms
        if waiting.timeout_ms is not None:
            self.deadline_ms = at_ms + waiting.timeout_ms

    def ready_at_ms(self) -> int | None:
        if self.deadline_ms is None:
            return None
        run_id = self._execution.attempt.task_id
        is_skipped = any(skips(run_id, self.name) for skips in timer_skippers)
        return self.deadline_ms if is_skipped or self._journal.now_ms > self.deadline_ms else None


class Sleep(_Wait):
    """One call of `Run.sleep`."""

    step_type = "sleep"

    def __init__(self, execution: Execution, name: str, duration: Duration | datetime) -> None:
        super().__init__(execution, name, _timeout_ms("duration", duration))

    async def _execute(self, waiting: Step | None) -> Step:
        await self._start(waiting)
        await self._wait(self)
        return await self._record("succeeded")

    async def _result(self, entry: Step) -> None:
        return None


class SignalWait(_Wait):
    """One call of `Run.signal`."""

    step_type = "signal"
    wants_signals = True

    def __init__(
        self,
        execution: Execution,
        signal: str,
        kind: Any,
        timeout: Duration | datetime | None,
        step: str | None,
    ) -> None:
        timeout_ms = None if timeout is None else _timeout_ms("timeout", timeout)
        super().__init__(execution, signal if step is None else step, timeout_ms)
        check_name(signal, "signal", InvalidStep)
        self._signal = signal
        self._kind = kind
        self._values: dict[int, Any] = {}

    def _timely_signal(self) -> Signal | None:
        signal = self._journal.next_signal(self._signal)
        if signal is None or (self.deadline_ms is not None and signal.at_ms > self.deadline_ms):
            return None
        return signal

    def ready_at_ms(self) -> int | None:
        signal = self._timely_signal()
        return super().ready_at_ms() if signal is None else signal.at_ms

    async def _execute(self, waiting: Step | None) -> Step:
        if waiting is None and self._kind is not Any:
            try:
                check_type(self._kind)
            except Exception as error:
                raise InvalidStep(f"signal {self._signal!r}: wrong `type`: {error}") from None
        await self._start(waiting)
        while True:
            await self._wait(self)
            if (signal := self._timely_signal()) is None:
                return await self._record("timed_out")
            if await self._accept(signal):
                return await self._record("succeeded", signal=signal.number)

    async def _accept(self, signal: Signal) -> bool:
        """Decode a new signal. Return False if it is skipped, because the run was redriven."""
        try:
            await self._value_of(signal)
        except codec.Mismatch as error:
            problem = f"signal {signal.name!r} does not have the type that this worker expects"
            if signal.number not in self._journal.skippable_signals:
                remedy = "Start a worker that can read it, or let the redrive skip this signal"
                raise Unreadable(f"{problem}: {error}", remedy, signal.number) from None
            attempt = self._execution.attempt
            label = label_of(attempt.queue, attempt.message)
            log_task(_log, logging.WARNING, label, "%s skips a signal: %s", problem)
            self._journal.consume(signal.number)
            return False
        return True

    async def _value_of(self, signal: Signal) -> Any:
        if signal.number not in self._values:
            decode = partial(_decode, signal, self._kind)
            is_slow = len(signal.value) > SLOW_TEXT_CHARS
            self._values[signal.number] = await self._execution.convert(decode, is_slow=is_slow)
        return self._values[signal.number]

    def _abandon(self, entry: Step | None) -> None:
        # The signal of a wait that has lost a race remains for a later wait.
        super()._abandon(None if entry is not None and entry.signal is not None else entry)

    async def _result(self, entry: Step) -> Any:
        if entry.signal is None:
            error = SignalTimeout(f"the signal {self._signal!r} has not arrived in time")
            error.step = self.name
            raise error
        signal = self._journal.signal(entry.signal)
        if signal.name != self._signal:
            raise self._unreadable(f"it has consumed the signal {signal.name!r}")
        try:
            return await self._value_of(signal)
        except codec.Mismatch as error:
            raise self._unreadable(f"its signal cannot be read: {error}") from None


def _decode(signal: Signal, kind: Any) -> Any:
    if kind is not Any:
        wants_json = declared_by(kind).has_any and is_plain_type(kind)
        return codec.decode(signal.value.encode(), None if wants_json else signal.hints, kind)
    try:
        return msgspec.json.decode(signal.value)
    except msgspec.MsgspecError as error:
        raise codec.Mismatch(str(error)) from None
