"""Functions that workers call: their names, how they are sent, and when they are tried again."""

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
PAUSE_S: Final = 1.0
PAUSE_S_MAX: Final = 600.0


class Rules(NamedTuple):
    """When a task that failed is tried again, and how long a try may take."""

    retries: int
    pause: float
    pause_max: float
    timeout: float | None
    convert: bool = False

    def check(self, name: str, function: Callable[..., Any]) -> None:
        """Raises Invalid."""
        if not isinstance(name, str) or not name:
            raise Invalid(f"a task's name is a text, not {name!r:.60}: @worker.task('resize')")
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
                    "give what it waits for a time-out"
                )

    def pause_after(self, tries: int) -> float:
        """Seconds: doubled with each try, and spread, so that what failed together does not come
        back together."""
        return Backoff(self.pause, self.pause_max, jitter=True).delay_s(tries - 1)


class TaskBase(Generic[P, R]):
    """What tasks of both kinds of clients have."""

    def __init__(
        self, name: str, function: Callable[P, R], rules: Rules, *, may_await: bool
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
        """Call the function here and now, as a test would."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<task {self.name!r}{self._signature}>"

    def check(self, /, *args: Any, **kwargs: Any) -> None:
        """Raises Invalid unless the function can be called so."""
        try:
            self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise Invalid(f"task {self.name}{self._signature}: {error}") from None

    def arguments(
        self, args: Sequence[Any], kwargs: Mapping[str, Any]
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Return the function's arguments for those of a message, or raise Invalid."""
        self.check(*args, **kwargs)
        return self._converter.convert(args, kwargs) if self.rules.convert else (args, kwargs)

    async def finish(self, result: Any) -> None:
        """What its function has returned may be the work itself, as under a plain decorator.

        Raises:
            TypeError: that work cannot be done here.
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
                f"task {self.name!r} has returned a generator, which nobody runs: leave `yield` out"
            )

    def body(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """The message that asks for it. Raises Invalid."""
        self.check(*args, **kwargs)
        if self.rules.convert:  # refuse now what the worker would refuse
            self._converter.convert(*msgspec.json.decode(json_text([args, kwargs])))
        body: dict[str, Any] = {"task": self.name, "args": args}
        return {**body, "kwargs": kwargs} if kwargs else body
