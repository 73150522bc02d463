"""OpenTelemetry tracing for the SDK.

    import dss.otel

    dss.otel.instrument()

This module can be imported without OpenTelemetry. Calling `instrument` then raises ImportError.
"""

import sys
from typing import Any

lazy from opentelemetry.trace import TracerProvider

from dss.client_common import celery_scheme

__all__ = ["DssInstrumentor", "instrument", "uninstrument"]

celery_scheme.register()


def instrument(tracer_provider: TracerProvider | None = None) -> None:
    """Trace the calls and tasks of all clients in this process, including connected ones.

    A second call only replaces the tracer provider.

    Args:
        tracer_provider: the provider that creates the spans; default: the global one.

    Raises:
        ImportError: the extra `otel` is not installed.
    """
    try:
        from dss.otel import patches
    except ModuleNotFoundError as error:
        if (error.name or "").partition(".")[0] != "opentelemetry":
            raise
        raise ModuleNotFoundError(
            "dss.otel needs OpenTelemetry, which is not installed here: "
            "pip install opentelemetry-api",
            name="opentelemetry",
        ) from error
    patches.install(tracer_provider)


def uninstrument() -> None:
    """Stop tracing. Spans that have already started still end normally."""
    if (patches := sys.modules.get("dss.otel.patches")) is not None:
        patches.remove()


class DssInstrumentor:
    """The instrumentor that the `opentelemetry-instrument` command loads."""

    def instrument(self, *, tracer_provider: TracerProvider | None = None, **_: Any) -> None:
        """Call `dss.otel.instrument`, and ignore the options of other instrumentors."""
        instrument(tracer_provider)

    def uninstrument(self, **_: Any) -> None:
        """Call `dss.otel.uninstrument`."""
        uninstrument()
