"""The queue service. Messages are stored in partitions, and each partition is a Raft group.

A queue's messages are sent to the partitions of its layout: one by default, or all for a queue that
was created below feature level 4. Every partition knows every queue, because a dead letter stays in
its partition when it moves to another queue. Reads and receives therefore cover all partitions.

Start reading at `service.py`.

Where requests are batched
--------------------------

Each log write costs a disk sync, so throughput depends on how many commands share a write. Requests
are batched in seven places, from the client to the disk:

1. The SDK's consumer sends one ack for all messages finished by its next event-loop iteration. It
   yields once before receiving, so that the ack and the receive share a WebSocket message.
2. The SDK combines the messages for one queue into one request, if at least COMPACT_BATCH_ITEMS_MIN
   are sent in one iteration.
3. The SDK's stream writes the requests of one iteration as one WebSocket message.
4. The node's stream handler (api/queues/stream.py) merges the requests of one WebSocket message
   that have the same operation, queue and options into one call of this service. Sends, acks and
   extensions are also merged across connections (stream_sends.py, stream_settlements.py). A lone
   producer's send has nothing to merge with, so it starts without a task.
5. An ack that arrives together with a long poll is piggybacked: it waits up to 2 ms for another
   proposal (scheduler.py).
6. On a queue node, the first proposal delays the next engine cycle (one pass of Raft log writing
   and replication) by three event-loop iterations, but at most one heartbeat interval, so that
   related proposals are included in that cycle (consensus/cycle_scheduler.py). While no two
   proposals overlap, the cycle waits only for the long polls and acks that a proposal has woken.
7. The engine cycle makes one log entry of each partition's pending proposals, and syncs all
   partitions together (group commit).
"""
