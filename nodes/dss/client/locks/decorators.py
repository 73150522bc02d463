"""Checks the functions that a lock handle decorates, for the asyncio and the blocking client."""

import inspect


def check_decorated(function: object, *, blocking: bool) -> None:
    """Raise TypeError unless a call of `function` does all its work before it returns.

    Otherwise the lock would be released before the protected code runs.
    """
    if not callable(function) or inspect.isclass(function):
        raise TypeError(f"a lock decorates a function, not {function!r:.60}")
    name = _name_of(function)
    inner = inspect.unwrap(function)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise TypeError(
            f"{name} is a generator, whose body runs after the call has returned: take the lock "
            "with a `with` block inside it"
        )
    is_async = inspect.iscoroutinefunction(function)
    if is_async and blocking:
        raise TypeError(
            f"{name} is an `async def` function: decorate it with a lock of the asyncio client, "
            "from dss.client.connect"
        )
    if not (blocking or is_async or inspect.iscoroutinefunction(inner)):
        raise TypeError(
            f"{name} is not an `async def` function: decorate it with a lock of the blocking "
            "client, from dss.client.sync"
        )


def check_result[T](function: object, result: T) -> T:
    """Return a blocking function's result, or raise TypeError if it is a coroutine.

    `check_decorated` cannot tell whether a plain wrapper of an `async def` function runs it.
    """
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(
            f"{_name_of(function)} returned a coroutine, which would run after the lock is "
            "released: decorate it with a lock of the asyncio client, from dss.client.connect"
        )
    return result


def _name_of(function: object) -> str:
    return getattr(function, "__qualname__", type(function).__qualname__)
