"""Celery on DSS: a broker transport, a result backend and a beat scheduler.

    import dss.celery  # registers the dss:// scheme with kombu
    from celery import Celery

    app = Celery("shop", broker="dss://", backend="dss://")
    app.conf.beat_scheduler = "dss"

This module can be imported without Celery. Accessing one of its classes then raises ImportError.
"""

from __future__ import annotations

import sys
from contextlib import suppress
from importlib import import_module
from typing import TYPE_CHECKING, Any

from dss.client_common import celery_scheme

if TYPE_CHECKING:
    from dss.celery.backend import Backend
    from dss.celery.beat import Scheduler
    from dss.celery.transport import Transport

__all__ = ["Backend", "Scheduler", "Transport"]

_MODULES = {"Backend": "backend", "Scheduler": "beat", "Transport": "transport"}

# A pickled AsyncResult names the class of its backend, and DSS 0.1 wrote this module name.
sys.modules["dss.client.celery.backend"] = sys.modules[__name__]

celery_scheme.register()


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    try:
        return getattr(import_module(f"dss.celery.{_MODULES[name]}"), name)
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] not in ("amqp", "celery", "kombu"):
            raise
        raise ImportError(
            f"dss.celery.{name} needs Celery, which is not installed here: pip install celery"
        ) from error


# Load the SDK at startup. Otherwise each forked process would load it during its first send.
with suppress(ImportError):
    import_module("dss.celery.transport")
