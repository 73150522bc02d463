"""`DssBroker`, which runs Dramatiq's actors on DSS queues.

    import dramatiq
    from dss.dramatiq import DssBroker

    dramatiq.set_broker(DssBroker())

This module can be imported without Dramatiq. Accessing `DssBroker` then raises ImportError.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dss.dramatiq.broker import DssBroker

__all__ = ["DssBroker"]


def __getattr__(name: str) -> Any:
    if name != "DssBroker":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        from dss.dramatiq import broker
    except ModuleNotFoundError as error:
        if error.name != "dramatiq":
            raise
        raise ImportError(
            "DssBroker needs Dramatiq, which is not installed here: pip install dramatiq"
        ) from error
    return broker.DssBroker
