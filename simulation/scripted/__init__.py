"""Runs the lock and queue simulations under a given sequence of faults, with production timeouts.

The random simulation checks liveness only after all faults are healed. This one checks it after
each fault, so it also runs the code that detects failed peers, forwards requests and moves leaders.

* `links.py`: the real transport on simulated TCP connections
* `node.py`: a simulated node with that transport
* `faults.py`: injects the events of a sequence
* `probes.py`: the clients that show whether a Raft group works
* `run.py`: runs a sequence, and checks availability and safety
* `locks.py`, `queues.py`: each service's cluster, and how it scales
"""
