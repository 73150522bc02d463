"""Tasks: the functions that a worker runs, with their message format and retry policy."""

import inspect
from collections.abc import Callable, Mapping, Sequence
from typing import Any, ClassVar, Final, NamedTuple

from dss.base.backoff import Backoff
from dss.base.error_text import TIMEOUT_REASON_START
from dss.base.errors import Invalid
from dss.base.limits import CACHE_TTL_MS_MAX, CACHE_TTL_MS_MIN, QUEUE_DELIVERIES_MAX
from dss.client.checks import Duration, check_seconds, seconds_of
from dss.client.json_text import is_plain
from dss.client.typed_values.codec import Encoded
from dss.client.worker.task_arguments import ArgumentConverter

RETRIES: Final = 5
BACKOFF_S: Final = 1.0
BACKOFF_S_MAX: Final = 600.0


class RetryPolicy(NamedTuple):
    """A task's options, such as its number of retries and their backoff. Durations are seconds."""

    retries: int
    pause: float
    pause_max: float
    timeout: float | None
    convert: bool = True
    result_ttl: float | None = None

    @staticmethod
    def of(
        name: str,
        retries: int = RETRIES,
        pause: Duration = BACKOFF_S,
        pause_max: Duration = BACKOFF_S_MAX,
        timeout: Duration | None = None,
        convert: bool = True,
        result_ttl: Duration | None = None,
    ) -> RetryPolicy:
        """Validate a task's name and the options of `Worker.task`, or raise Invalid."""
        if not isinstance(name, str) or not name:
            raise Invalid(f"a task's name is a string, not {name!r:.60}: @worker.task('resize')")
        most = QUEUE_DELIVERIES_MAX - 1
        if not isinstance(retries, int) or not 0 <= retries <= most:
            raise Invalid(f"task {name!r}: retries is 0 to {most}, not {retries!r:.60}")
        ttl_s = None if result_ttl is None else _seconds("result_ttl", result_ttl)
        low_s, high_s = CACHE_TTL_MS_MIN / 1_000, CACHE_TTL_MS_MAX / 1_000
        if ttl_s is not None and not low_s <= ttl_s <= high_s:
            raise Invalid(
                f"task {name!r}: result_ttl is {low_s:g} to {high_s:,.0f} seconds, or None to "
                f"store no result; not {ttl_s:g}"
            )
        timeout_s = None if timeout is None else _seconds("timeout", timeout)
        pauses_s = _seconds("pause", pause), _seconds("pause_max", pause_max)
        return RetryPolicy(retries, *pauses_s, timeout_s, convert, ttl_s)

    def backoff_s(self, tries: int) -> float:
        """Return the seconds to wait after `tries` failed attempts: exponential, with jitter."""
        return Backoff(self.pause, self.pause_max, jitter=True).delay_s(tries - 1)


def _seconds(option: str, duration: Duration) -> float:
    check_seconds(option, duration)
    return seconds_of(option, duration)


def timeout_reason(timeout_s: float) -> str:
    """Return the failure reason to record for a task that exceeded its timeout."""
    return f"{TIMEOUT_REASON_START} of {timeout_s:g} s"


class TaskBase[**P, R]:
    """A task's function and options, and the format of its messages."""

    is_workflow: ClassVar[bool] = False

    def __init__(
        self, name: str, function: Callable[P, R], retry_policy: RetryPolicy, *, may_await: bool
    ) -> None:
        self.name = name
        self.function: Final = function  # Final, so that type checkers infer a covariant `R`.
        self.retry_policy = retry_policy
        self.is_async = inspect.iscoroutinefunction(function)
        self._may_await = may_await
        self._converter = ArgumentConverter(name, function)
        self.__doc__ = function.__doc__
        self._run = self._entry_point()

    def _entry_point(self) -> Callable[..., Any]:
        """Return what a worker calls with a message's arguments."""
        return self.function

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> R:
        """Call the function directly in this process, as a test would."""
        return self.function(*args, **kwargs)

    def __repr__(self) -> str:
        return f"<task {self.name!r}{self._converter.signature}>"

    def check(self, /, *args: Any, **kwargs: Any) -> None:
        """Raise Invalid unless the arguments match the function's signature."""
        self._converter.check(args, kwargs)

    @property
    def arguments_run_user_code(self) -> bool:
        """True if `body` and `arguments` may run the application's validators or serializers."""
        return self.retry_policy.convert and self._converter.arguments_run_user_code

    def result_runs_user_code(self, value: Any) -> bool:
        """Return True if encoding a result may run the application's validators or serializers."""
        return not is_plain(value) or (
            self.retry_policy.convert and self._converter.result_runs_user_code
        )

    def arguments(
        self, args: Sequence[Any], kwargs: Mapping[str, Any], hints: Any = None
    ) -> tuple[Sequence[Any], Mapping[str, Any]]:
        """Validate a message's arguments and return them, converted to the annotated types.

        Args:
            hints: the message's field `dss_hints`.

        Raises:
            Invalid: the arguments do not match the function's signature or annotations.
        """
        if self.retry_policy.convert:
            return self._converter.decode(args, kwargs, hints if isinstance(hints, dict) else {})
        self._converter.check(args, kwargs)
        return args, kwargs

    def advice_for(self, error: BaseException) -> str:
        """Return what to append to the reason of a failure that a conversion may have caused."""
        return self._converter.advice_for(error) if self.retry_policy.convert else ""

    def encode_result(self, value: Any) -> Encoded:
        """Return a result as it is stored. Raise TypeError or ValueError if JSON cannot hold it."""
        return self._converter.encode_result(value) if self.retry_policy.convert else Encoded(value)

    def decode_result(self, data: Any, hints: Any) -> Any:
        """Return a stored result, or raise Invalid if it cannot arrive as it was returned."""
        return self._converter.decode_result(data, hints, convert=self.retry_policy.convert)

    async def finish(self, result: Any) -> Any:
        """Return the task function's result, after awaiting it if it is awaitable.

        Even a plain `def` function can return an awaitable, as when a decorator wraps an `async
        def` function.

        Raises:
            TypeError: the result is a generator. The blocking worker also raises this for a
                coroutine, which it cannot await.
        """
        while result is not None and self._may_await and inspect.isawaitable(result):
            result = await result
        if result is None:
            return None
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
        return result

    def body(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> dict[str, Any]:
        """Return the message body for a call of this task, or raise Invalid for bad arguments."""
        if self.retry_policy.convert:
            return self._converter.encode(args, kwargs)
        self._converter.check(args, kwargs)
        body: dict[str, Any] = {"task": self.name, "args": args}
        return {**body, "kwargs": kwargs} if kwargs else body
