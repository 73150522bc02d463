"""Logs, metrics and resource usage."""
