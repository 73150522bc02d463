"""The pure cores: deterministic state machines fed with events, time passed in as an argument.

No asyncio, time, random, os, socket, logging, iteration over sets, `hash()`
(tests/unit/core/test_core_purity.py reads the syntax trees and refuses them).

* `machine.py`: what a replicated state machine is, and the codec of its commands
* `raft/`: consensus of one group
* `locks/`: the lock group's machine
* `queueing/`: a queue partition's machine
* `meta/`: the cluster's own data
* `restoring.py`: what a new cluster makes of their states in a backup
* `ring/`: which node owns which key
* `mesi/`: the cache's coherence protocol
"""
