"""Installs and removes the wrappers that trace the SDK.

The SDK itself contains no tracing code, so it pays nothing while tracing is off. `install` replaces
its methods with wrappers, and `remove` restores the originals.
"""

import threading
from collections.abc import Iterator
from functools import wraps
from typing import Any, Final

from opentelemetry.trace import TracerProvider

from dss.otel import cache, consumers, locks, queues, spans, tasks, workflows

_originals: Final[list[tuple[Any, str, Any]]] = []
"""The (class or module, attribute name, original value) of each installed wrapper."""
_mutex: Final = threading.Lock()


def install(provider: TracerProvider | None) -> None:
    """Start tracing with this provider, or with the global one."""
    with _mutex:
        spans.enable(provider)
        if _originals:
            return
        for owner, name, wrap in _patches():
            original = vars(owner)[name]
            _originals.append((owner, name, original))
            setattr(owner, name, wraps(original)(wrap(original)))


def remove() -> None:
    """Stop tracing, and restore the original methods."""
    with _mutex:
        spans.disable()
        while _originals:
            setattr(*_originals.pop())


def _patches() -> Iterator[spans.Patch]:
    for module in (locks, cache, queues, consumers, tasks, workflows):
        yield from module.patches()
    try:
        from dss.otel import actors
    except ImportError as error:
        if (error.name or "").partition(".")[0] != "dramatiq":
            raise
    else:
        yield from actors.patches()
