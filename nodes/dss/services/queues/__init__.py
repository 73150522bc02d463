"""The queue service: a queue is spread over partitions, each of them a Raft group.

* `service.py`: what a client asks for, into commands of partitions
* `base.py`, `settlements.py`, `sweeps.py`: its parts, by job
* `registry.py`: which queues there are, and their settings
* `sender.py`: which partition a message goes to
* `queue_limits.py`: a queue's `max_length` and `max_bytes`
* `capacity.py`: the memory and disk that this node and its peers have left
* `admission.py`: which sends a leader refuses
* `send_window.py`: backpressure for producers
* `receive_budget.py`: backpressure for consumers
* `receiver.py`: messages taken here and at other nodes
* `taken.py`: what they are on their way to who asked
* `coming.py`: what is being sent, for who waits for it
* `rides.py`: what waits for the next write of the log
* `turns.py`: whose messages come first
* `polls.py`: who waits for messages, and whom to wake
* `looks.py`: messages and dead letters for people to look at
* `upkeep.py`: old dead letters dropped, unused queues deleted
* `partitions.py`: the partitions of this node: founded, opened, reached
* `repairs.py`: what they lack of the registry
* `moves.py`: on their way to where the table wants them
* `metrics.py`: `dss_queue_*`
"""
