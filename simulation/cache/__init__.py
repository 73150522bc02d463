"""An explicit-state model checker for the cache's coherence protocol.

It explores every order in which messages can reach three cache nodes that share one key. The nodes
run the production state machines, and the backing store runs the production SQL. `python -m
simulation.cache` checks all scenarios.

* `scenarios.py`: the client operations and faults to explore
* `search.py`: breadth-first search over the reachable states
* `model.py`: the global state (a *world*) and its transitions
* `in_flight.py`: the messages and operations that can be in flight
* `failover.py`: heartbeats and probes, for scenarios in which the key's coordinating node fails
* `invariants.py`: the safety properties, including linearizability
* `memory.py`: the backing store
* `near.py`: a client with a near cache
* `frozen.py`: serializes nodes, so that equal states are recognised

`python -m simulation.sequences --service cache` runs the whole cache service under fault sequences:

* `availability.py`: injects the faults, and checks progress and linearizability
* `cluster.py`: the simulated processes, network and backing store
* `releases.py`: loads this release's code and that of the previous release
"""
