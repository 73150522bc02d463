"""Inspecting and cleaning up queues and their dead letters."""
