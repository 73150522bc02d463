"""The simulation's lock workload: simulated clients, and checks of the results they receive.

* `load.py`: runs the clients and checks mutual exclusion in real time
* `client.py`: one client process, which opens sessions, retries, pauses and crashes
* `scenarios.py`: the ways in which a client uses locks
* `calls.py`: a client's requests and its view of a session
* `rules.py`: checks the lock guarantees against every log entry
* `acquires.py`: the part of those checks that covers waits, grants and deadlocks
* `model.py`: a naive reference model of holders and waiters
* `deduplication.py`: a reference model of exactly-once execution
* `history.py`: records the operations on each lock for the linearizability check
* `spec.py`: the sequential specification of one lock, for `linearize.py`
"""
