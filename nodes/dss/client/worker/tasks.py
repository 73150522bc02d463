"""Tasks: the functions that a worker runs, with their message format and retry policy."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, Generic, NamedTuple, ParamSpec, TypeVar

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import QUEUE_DELIVERIES_MAX
from dss.client.backoff import Backoff
from dss.client.checks import check_seconds
from dss.client.json_text import json_text
from dss.client.signatures import signature_of
from dss.client.worker.task_arguments import ArgumentConverter

P = ParamSpec("P")
R = TypeVar("R")

RETRIES: Final = 5
BACKOFF_S: Final = 1.0
BACKOFF_S_MAX: Final = 600.0


class RetryPolicy(NamedTuple):
    """A task's options: its number of retries, their backoff, and the timeout of each attempt."""

    retries: int
    pause: float
    pause_max: float
    timeout: float | None
    convert: bool = False

    def check(self, name: str, function: Callable[..., Any]) -> None:
        """Raise Invalid if the task's name or one of its options is not valid."""
        if not isinstance(name, str) or not name:
            raise Invalid(f"a task's name is a string, not {name!r:.60}: @worker.task('resize')")
        most = QUEUE_DELIVERIES_MAX - 1
        if not isinstance(self.retries, int) or not 0 <= self.retries <= most:
            raise Invalid(f"task {name!r}: retries is 0 to {most}, not {self.retries!r:.60}")
        check_seconds("pause", self.pause)
        check_seconds("pause_max", self.pause_max)
        if self.timeout is not None:
            check_seconds("timeout", self.timeout)
            if not inspect.iscoroutinefunction(function):
                raise Invalid(
                    f"task {name!r}: timeout is for `async def`, since a thread cannot be stopped; "
                    "set timeouts on the task's own I/O instead"
                )

    def backoff_s(self, tries: int) -> float:
        """Return the seconds to wait after `tries` failed attempts: exponential, with jitter."""
        return Backoff(self.pause, self.pause_max, jitter=True).delay_s(tries - 1)


class TaskBase(Generic[P, R]):
    """The base class of the asyncio and the blocking `Task`."""

    def __init__(
        self, name: str, function: Callable[P, R], rules: RetryPolicy, *, may_await: bool
    ) -> None:
        rules.check(name, function)
        self.name = name
        self.function = function
        self.rules = rules
        self.is_async = inspect.iscoroutinefunction(function)
        self._may_await = may_await
        self._signature = signature_of(function)
        self._converter = ArgumentConverter(name, function, self._signature)
        self.__doc__ = function.__doc__

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function directly in this process, as a test would."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<task {self.name!r}{self._signature}>"

    def check(self, /, *args: Any, **kwargs: Any) -> None:
        """Raise Invalid unless the arguments match the function's signature."""
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise Invalid(f"task {self.name}{self._signature}: {error}") from None

    def arguments(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Validate a message's arguments and return them, converted if the task has `convert`.

        Raises:
            Invalid: the arguments do not match the function's signature or annotations.
        """
        self.check(*args, **kwargs)
        return self._converter.convert(args, kwargs) if self.rules.convert else (args, kwargs)

    async def finish(self, result: Any) -> None:
        """Await the task function's result if it is awaitable.

        Even a plain `def` function can return an awaitable, as when a decorator wraps an `async
        def` function.

        Raises:
            TypeError: the result is a generator. The blocking worker also raises this for a
                coroutine, which it cannot await.
        """
        while self._may_await and inspect.isawaitable(result):
            result = await result
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(
                f"task {self.name!r} is `async def` under its decorator, and this is the client "
                "for code that blocks: use `def`, or dss.client.Worker"
            )
        if inspect.isgenerator(result) or inspect.isasyncgen(result):
            raise TypeError(
                f"task {self.name!r} returned a generator, which is never run: remove `yield`"
            )

    def body(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the message body for a call of this task, or raise Invalid for bad arguments."""
        self.check(*args, **kwargs)
        if self.rules.convert:  # refuse now what the worker would refuse
            self._converter.convert(*msgspec.json.decode(json_text([args, kwargs])))
        body: dict[str, Any] = {"task": self.name, "args": args}
        return {**body, "kwargs": kwargs} if kwargs else body
