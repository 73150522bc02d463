"""Imports only the part of the SDK that holds a lock. Imports take most of a short run's time."""

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

_UNUSED: Final = (
    "dss.client.cache", "dss.client.queues", "dss.client.typed_values", "dss.client.worker",
    "dss.client.sync.cache", "dss.client.sync.queues", "dss.client.sync.schedules",
    "dss.client.sync.worker",
)  # fmt: skip
"""No module that a lock needs may be among these. Its import would fail during a failover, if the
command has upgraded DSS meanwhile.
"""


@contextmanager
def importing_for_locks() -> Iterator[None]:
    """Defer the imports of the other services, if the block is the first to use the SDK."""
    if "dss.client" in sys.modules:
        yield
        return
    mode = sys.get_lazy_imports()
    previous_filter = sys.get_lazy_imports_filter()
    sys.set_lazy_imports_filter(lambda _importer, name, _names: name.startswith(_UNUSED))
    sys.set_lazy_imports("all")
    # Modules are never garbage, so the collector need not visit them now, or at the exit.
    gc.disable()
    try:
        yield
    finally:
        gc.freeze()
        gc.enable()
        sys.set_lazy_imports(mode)
        sys.set_lazy_imports_filter(previous_filter)
