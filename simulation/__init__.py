"""A deterministic simulator with fault injection.

It runs the real Raft implementation, WAL and state machines on a simulated network, disk and clock.
`python -m simulation` runs a range of seeds. The product never imports this package.

* `raftsim.py`: runs one seed: inject faults, heal, check convergence
* `plan.py`: the cluster size, settings and fault kinds that a seed selects
* `world.py`: simulated time and the faulty network
* `disk.py`: a faulty in-memory disk
* `simnode.py`: one simulated node
* `chaos.py`: schedules and injects faults
* `chaos_members.py`: replaces, removes and adds members during the faults
* `upgrades.py`: performs a rolling upgrade during the faults
* `old_data.py`: starts this release on the logs and snapshots of an earlier one
* `invariants.py`: Raft's safety properties, checked after every step
* `witness.py`: checks that all replicas produce the same results and state
* `workload.py`: the interface of a workload: a state machine, its clients and its checks
* `tally.py`: a minimal state machine for testing consensus
* `tally_load.py`: the workload for that state machine
* `locks/`: the lock workload
* `queueing/`: the queue workload
* `backups/`: a simulation of backups while jobs move between partitions
* `workflows/`: a simulation of workflows whose children are in other partitions
* `schedules.py`: a simulation of stored schedules with two runners at once
* `moving/`: a simulation of partitions that move between queue nodes
* `cache/`: explores the interleavings of events on a few cache nodes
* `sequences/`: generated sequences of faults, and the availability rule
* `scripted/`: runs those sequences on the lock and queue simulations
* `linearize.py`: a linearizability checker
* `runner.py`: runs one seed in a worker process
* `ledger.py`: records the outcome of each seed, so that a long run can resume
* `zoo/`: planted bugs, which the simulator must detect
"""
