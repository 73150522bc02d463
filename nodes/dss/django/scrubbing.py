"""Applies `scrubbed` to the methods of a cache or a session engine, including inherited ones."""

import inspect
from collections.abc import Callable
from functools import wraps
from typing import Any

from dss.base.redaction import scrubbed


def scrub_methods[C: type](*names: str) -> Callable[[C], C]:
    """Return a class decorator that scrubs these methods, and async variants such as `aget`."""

    def decorate(cls: C) -> C:
        for name in (*names, *(f"a{name}" for name in names if hasattr(cls, f"a{name}"))):
            setattr(cls, name, scrubbed(vars(cls).get(name) or inherited(cls, name)))
        return cls

    return decorate


def inherited(cls: Any, name: str) -> Callable[..., Any]:
    """Return a method that calls `super()`, so that mixins and patches of the base still apply."""

    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        return getattr(super(cls, self), name)(*args, **kwargs)

    async def call_async(self: Any, *args: Any, **kwargs: Any) -> Any:
        return await call(self, *args, **kwargs)

    method = getattr(cls, name)
    return wraps(method)(call_async if inspect.iscoroutinefunction(method) else call)
