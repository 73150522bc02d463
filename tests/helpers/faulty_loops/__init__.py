"""Finds the background loops in the source, and injects errors into them while they run."""
