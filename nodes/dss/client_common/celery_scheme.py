"""Registers the `dss://` scheme with kombu, which has no entry points for transports.

Every integration calls `register` when it loads. This module imports nothing else from DSS, because
the `celery` command also loads it for applications that use another broker.
"""

from contextlib import suppress
from importlib import import_module
from typing import Any


def register() -> None:
    """Make `dss://` a valid broker URL, if kombu is installed."""
    with suppress(ImportError):
        import_module("kombu.transport").TRANSPORT_ALIASES["dss"] = "dss.celery:Transport"


def __getattr__(name: str) -> Any:
    """Provide the plugin `command`, which the `celery` command loads before it parses any URL."""
    if name != "command":
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    register()
    return import_module("click").Command(
        "dss",
        callback=lambda **_: print("dss:// is registered as a broker URL."),
        hidden=True,
    )
