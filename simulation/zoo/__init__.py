"""Planted bugs that the simulator must detect, to show that its checks are effective.

Each bug is a context manager that patches the real code while it is active. `search.py` collects
the bugs from the other modules, and searches for a seed that detects each one.
"""
