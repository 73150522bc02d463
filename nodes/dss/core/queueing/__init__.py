"""Durable at-least-once queues: the state machine of one partition, in reading order.

* `commands.py`: what can be asked of a partition, and its answers;
* `receipts.py`: what clients call a message and a delivery;
* `records.py`: what it keeps of a message, a dead letter and a queue;
* `machine.py`: the machine itself, its queues and its clock;
* `partition.py`: where messages stand, and how they come and go;
* `runs.py`: one record for the mere bodies of a batch;
* `sends.py`, `receives.py`, `endings.py` (of leases), `dead_letters.py`: the commands, by job;
* `sizes.py`: estimates of the memory that messages occupy;
* `snapshots.py`: the state in bytes, at each feature level;
* `views.py`, `checks.py`: counts for people, and what must always hold.
"""
