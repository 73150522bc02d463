"""Fixtures that start real child processes."""
