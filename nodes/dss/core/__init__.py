"""The pure cores: deterministic state machines that take events and the time as arguments.

Every replica must compute the same state, so this package may not use asyncio, time, random, os,
socket, logging, `hash()` or iteration over sets. tests/unit/core/test_core_purity.py enforces the
rule.

* `machine.py`: the interface of a replicated state machine, and the command codec
* `raft/`: consensus for one group
* `locks/`: the state machine of the lock group
* `queues/`: the state machine of a queue partition
* `metadata/`: the state machine of the cluster metadata
* `restoring.py`: converts the states in a backup into the initial states of a new cluster
* `ring/`: consistent hashing and partition placement
* `mesi/`: the cache coherence protocol
"""
