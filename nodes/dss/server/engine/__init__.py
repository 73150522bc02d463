"""Runs all Raft groups of a process and performs their I/O, in production and in simulation.

Apart from storage, the package is pure: it uses no asyncio, clock or randomness of its own
(tests/unit/server/core/test_core_purity.py).

Start reading at `engine.py`.
"""
