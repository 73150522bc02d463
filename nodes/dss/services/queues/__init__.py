"""The queue service. Each queue is spread over all partitions, and each partition is a Raft group.

Requests:

* `service.py`: `QueueService`, which turns client requests into partition commands.
* `base.py`: the types and state that the service's mixins share.
* `settlements.py`: ack, nack, reject, release and extend.
* `management.py`: withdraw, purge, redrive and dropping dead letters.
* `peek.py`: reading messages and dead letters without leasing them.
* `registry.py`: creating, changing, deleting and looking up queues.

Sending:

* `sender.py`: choosing a partition for each message, and retries.
* `queue_limits.py`: a queue's `max_length` and `max_bytes`.
* `capacity.py`: the memory and disk that this node and its peers have left.
* `admission.py`: admission control on a partition's leader.
* `send_window.py`: backpressure for producers.

Receiving:

* `receiver.py`: leasing messages from local and remote partitions.
* `leased.py`: the result of a receive.
* `polls.py`: long polls, and waking them across nodes.
* `balancing.py`: which partition or node a receive tries first.
* `in_flight.py`: tracking uncommitted sends, so that a receive can share their log write.
* `piggyback.py`: acks that wait to share the next log write.
* `receive_budget.py`: backpressure for consumers.

Partitions and background work:

* `partitions.py`: this node's replicas: bootstrap, routing and leader balancing.
* `reconcile.py`: the commands that bring a partition up to date with the queue registry.
* `moves.py`: moving replicas to match the partition table.
* `maintenance.py`: enforcing `max_dead_letters` and `expires_ms`.
* `metrics.py`: the `dss_queue_*` metrics.

Where requests are batched
--------------------------

Each log write costs a disk sync, so throughput depends on how many commands share a write. Requests
are batched in seven places, from the client to the disk:

1. The SDK's consumer sends one ack for all messages finished by its next event-loop iteration. It
   yields once before receiving, so that the ack and the receive share a WebSocket message.
2. The SDK combines messages without headers or options into one request, if at least
   RECORD_BATCH_MESSAGES_MIN are sent in one iteration. The partition stores them as one batch.
3. The SDK's stream writes the requests of one iteration as one WebSocket message.
4. The node's stream handler (api/queue_stream.py) merges the requests of one WebSocket message that
   have the same operation, queue and options into one call of this service.
5. An ack that arrives together with a long poll is piggybacked: it waits up to 2 ms for another
   proposal (piggyback.py).
6. On a queue node, the first proposal delays the next engine cycle (one pass of Raft log writing
   and replication) by three event-loop iterations, so that related proposals are included in that
   cycle (consensus/host.py).
7. The engine cycle makes one log entry of each partition's pending proposals, and syncs all
   partitions together (group commit).

How batching depends on event-loop order
----------------------------------------

In a steady flow, one log entry holds a send, the receive that leases the new message, and the ack
of the previous message. No lock or timer arranges this. It relies on asyncio running callbacks in
the order in which they were scheduled:

* The sender proposes through `Receiver.propose_send`, which counts the messages as in flight and
  wakes the long polls before it submits the send.
* `Partitions.submit` wakes the piggybacked acks, and then proposes the send, which schedules the
  engine cycle.
* The woken tasks run in the next iteration. They propose their receive and ack after the send, but
  before the cycle starts.

An extra suspension (a task, `gather` or `sleep(0)`) between a wake-up and its proposal can make
that proposal miss the cycle. The result is still correct, but it costs another log write and
replication round. Check changes to these paths with `make bench`.
"""
