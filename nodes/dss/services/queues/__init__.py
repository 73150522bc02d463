"""The queue service. Messages are stored in partitions, and each partition is a Raft group.

A queue's messages are sent to the partitions of its layout: one by default, or all for a queue that
was created below feature level 4. Every partition knows every queue, because a dead letter stays in
its partition when it moves to another queue. Reads and receives therefore cover all partitions.

Requests:

* `service.py`: `QueueService`, which turns client requests into partition commands.
* `base.py`: the types and state that the service's mixins share.
* `settlements.py`: ack, nack, reject, release and extend.
* `management.py`: withdraw, purge, redrive and dropping dead letters.
* `peek.py`: reading messages and dead letters without leasing them.
* `letters.py`: grouping dead letters by reason, and selecting those that match a filter.
* `registry.py`: creating, changing, deleting and looking up queues.
* `levels.py`: which queue settings the cluster's feature level allows.
* `statistics.py`: message counts, summed over all partitions.
* `consumers.py`: the clients that receive from each queue.
* `peers.py`: RPC helpers for the reads that span all nodes.
* `scheduler.py`: making sends, receives and acks share log writes.

Sending:

* `sender.py`: choosing a partition for each message, and retries.
* `queue_limits.py`: a queue's `max_length` and `max_bytes`.
* `capacity.py`: the memory and disk that this node and its peers have left.
* `admission.py`: admission control on a partition's leader.
* `send_window.py`: backpressure for producers.

Receiving:

* `receiver.py`: leasing messages from local and remote partitions.
* `leased.py`: the result of a receive.
* `receipt_secrets.py`: the random numbers that make receipts unguessable.
* `polls.py`: long polls, and waking them across nodes.
* `balancing.py`: which partition or node a receive tries first.
* `payloads.py`: reading the payloads of leased messages from files.
* `receive_budget.py`: backpressure for consumers.

Partitions and background work:

* `partitions.py`: this node's replicas and their roles, and routing to a partition.
* `bootstrap.py`: creating the replicas of a new or restored cluster.
* `forwarding.py`: commands for partitions of which this node has no replica.
* `leadership.py`: transferring leaderships to the preferred leaders.
* `reconcile.py`: bringing a partition up to date with the queue registry.
* `moves.py`: moving replicas to match the partition table.
* `placement.py`: reporting the partitions' replicas, leaders and moves.
* `maintenance.py`: enforcing `max_dead_letters` and `expires_ms`.
* `metrics.py`: the `dss_queue_*` metrics.

Where requests are batched
--------------------------

Each log write costs a disk sync, so throughput depends on how many commands share a write. Requests
are batched in seven places, from the client to the disk:

1. The SDK's consumer sends one ack for all messages finished by its next event-loop iteration. It
   yields once before receiving, so that the ack and the receive share a WebSocket message.
2. The SDK combines the messages for one queue into one request, if at least COMPACT_BATCH_ITEMS_MIN
   are sent in one iteration.
3. The SDK's stream writes the requests of one iteration as one WebSocket message.
4. The node's stream handler (api/queues/stream.py) merges the requests of one WebSocket message that
   have the same operation, queue and options into one call of this service. Sends are also merged
   across connections (api/queues/stream_sends.py).
5. An ack that arrives together with a long poll is piggybacked: it waits up to 2 ms for another
   proposal (scheduler.py).
6. On a queue node, the first proposal delays the next engine cycle (one pass of Raft log writing
   and replication) by three event-loop iterations, so that related proposals are included in that
   cycle (consensus/host.py).
7. The engine cycle makes one log entry of each partition's pending proposals, and syncs all
   partitions together (group commit).
"""
