"""The pure cores: deterministic state machines that take events and the time as arguments.

Every replica must compute the same state, so this package may not use asyncio, time, random, os,
socket, logging, `hash()` or iteration over sets. tests/unit/server/core/test_core_purity.py
enforces the rule.

`machine.py` defines the interface that `locks/`, `queues/` and `metadata/` implement, and `raft/`
replicates them. `mesi/` is the cache coherence protocol, and `ring/` is consistent hashing.
"""
