"""Consistent hashing and partition placement, as pure functions."""
