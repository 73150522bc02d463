"""Deterministic counts of Python calls and event loop iterations per operation."""
