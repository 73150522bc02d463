"""Keeps new threads from inheriting DSS's context variables.

On free-threaded Python, and with `-X thread_inherit_context`, a thread starts with a copy of its
creator's context. The thread of a shared pool would then act for the task or call that happened to
start it, long after that has ended. A context that is passed on explicitly, as by
`asyncio.to_thread`, keeps all its variables.
"""

import sys
import threading
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any, Final

_variables: Final[set[ContextVar[Any]]] = set()


def uninherited[T](variable: ContextVar[T]) -> ContextVar[T]:
    """Return `variable`, which is unset in new threads on every build of Python."""
    _variables.add(variable)
    return variable


def _wrap_thread_start() -> None:
    start = threading.Thread.start

    @wraps(start)
    def start_without_variables(thread: threading.Thread) -> None:
        context = Context()
        for variable, value in copy_context().items():
            if variable not in _variables:
                context.run(variable.set, value)
        context.run(start, thread)

    threading.Thread.start = start_without_variables  # type: ignore[method-assign,assignment]


if sys.flags.thread_inherit_context:
    _wrap_thread_start()
