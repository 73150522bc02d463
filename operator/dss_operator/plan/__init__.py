"""Compares the desired objects with the live ones, and applies the difference."""
