"""Tools for testing applications against a real cluster. docs/guides/testing.md describes them.

pytest imports this package in every project that has DSS installed, so its names load on first use.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dss.testing.cluster import Cluster
    from dss.testing.workers import run_until_empty

__all__ = ["Cluster", "run_until_empty"]

_MODULES = {"Cluster": "cluster", "run_until_empty": "workers"}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
