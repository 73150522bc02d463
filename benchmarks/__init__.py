"""Benchmarks of DSS beside comparable systems (docs/reference/performance.md)."""
