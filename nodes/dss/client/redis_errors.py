"""Lets handlers that were written for redis-py catch the outages of a DSS cache backend."""

import copy
import copyreg
from functools import cache
from importlib import import_module
from typing import Final

from dss.base.errors import Indeterminate, Unauthenticated
from dss.client.errors import RETRYABLE

CONNECTION_ERRORS: Final = (*RETRYABLE, Indeterminate, Unauthenticated)
"""The errors for which redis-py raises ConnectionError or TimeoutError, as for a wrong password."""


class _Combined(type):
    """The metaclass of the combined errors. They are pickled as their DSS class, which a process
    of any release can import, for example to read the result of a failed task.
    """


copyreg.pickle(_Combined, lambda kind: (copy.copy, (kind.__base__,)))


def load_redis_errors() -> None:
    """Import redis-py now. Call this before a backend's first request.

    In a busy process, the import can take seconds, which would add to the pause of a failover.
    """
    import_module("redis.exceptions")


def add_redis_bases(error: BaseException) -> None:
    """Make an outage also an instance of redis-py's ConnectionError and TimeoutError.

    It is both, because the client retries refused connections until a timeout. The error keeps its
    class name, fields and traceback. Other errors do not change.
    """
    kind: type = type(error)
    if isinstance(error, CONNECTION_ERRORS) and not isinstance(kind, _Combined):
        error.__class__ = _combined(kind)


@cache
def _combined(kind: type) -> type:
    from redis import exceptions  # redis-py is slow to load

    members = {"__module__": kind.__module__, "__repr__": Exception.__repr__}
    bases = kind, exceptions.ConnectionError, exceptions.TimeoutError
    return _Combined(kind.__name__, bases, vars(exceptions.ConnectionError()) | members)
