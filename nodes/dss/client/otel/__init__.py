"""The OpenTelemetry instrumentation. Turn it on with `dss.otel.instrument`."""
