"""Fakes, which replace a dependency of the code under test."""
