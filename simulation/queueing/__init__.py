"""The queue workload of the simulation.

* `load.py`: runs the simulated users, and checks the guarantees that they can observe.
* `users.py`: the simulated producers, consumers and administrators.
* `flow_users.py`: the same for fair and limited queues.
* `history_users.py`: the same for histories and cancellation.
* `task_users.py`: the same for task ids, results, tombstones and holds.
* `model.py`: a reference model that predicts the result of every command, in log order.
* `queue_model.py`: the reference model's state for one queue.
* `flow_model.py`: the reference model's limits and fair order for one queue.
* `history_model.py`: the reference model's history entries, and their clock.
* `task_model.py`: the reference model's records of ended tasks.
* `task_checks.py`: checks where each id leads, and that records are kept and reclaimed.
* `task_reads.py`: looks up tasks on every replica, and reads the pages through the engine.
* `life_cycles.py`: checks the state of each message, and how it has ended.
* `promptness.py`: checks that the replicas announce deliverable messages, without polling.
* `replica.py`: compares the replicas of a partition by their logical contents.
* `files.py`: damages the payload files, and checks what they contain.
* `sizes.py`: the small sizes and intervals that a seed selects for queue storage.
"""
