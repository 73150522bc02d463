"""Runs generated workflows on several partitions, under faults and across a restore.

The state machines, couriers, journals and timelines are real. Raft is replaced by a log to which
commands come late, twice or never, because its own simulation is elsewhere.

The rules:

* No child succeeds twice, and no recorded step runs again.
* A run has each accepted signal once.
* Once the faults end and the failed runs are redriven, each run ends with the result of a
  sequential execution. A cancelled run cleans up, and all its descendants end.
* Nothing then remains in any partition.

The modules:

* `programs.py`: generates workflows, and computes their results.
* `cluster.py`: the partitions, and the faulty way to them.
* `workers.py`: executes the workflows as the SDK does, and checks what it reads.
* `run.py`: one seed, with its administrator and its backups.
"""
