"""Locks, semaphores and elections, and the sessions that hold them."""
