"""Dramatiq on DSS: a broker, a result backend and a rate limiter backend.

    import dramatiq
    from dss.dramatiq import DssBroker

    dramatiq.set_broker(DssBroker())

This module can be imported without Dramatiq. Accessing one of its classes then raises ImportError.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

from dss.client_common import celery_scheme

if TYPE_CHECKING:
    from dss.dramatiq.backends import DssRateLimiterBackend, DssResultBackend, TaskGone
    from dss.dramatiq.broker import DssBroker

__all__ = ["DssBroker", "DssRateLimiterBackend", "DssResultBackend", "TaskGone"]

celery_scheme.register()


def __getattr__(name: str) -> Any:
    if name not in __all__:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    module = "broker" if name == "DssBroker" else "backends"
    try:
        return getattr(import_module(f"{__name__}.{module}"), name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "dramatiq":
            raise
        raise ImportError(
            f"{name} needs Dramatiq, which is not installed here: pip install dramatiq"
        ) from error
