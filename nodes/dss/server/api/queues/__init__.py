"""The HTTP and WebSocket API of a queue node.

The operations, each with its record and its handler:

* settings.py: create, configure and delete a queue.
* listing.py: list the queues.
* stats.py: a queue's consumers and counts.
* messages.py: send, receive, withdraw and purge.
* settlements.py: ack, nack, reject, release and extend.
* controls.py: timed pauses, and the keys of a queue.
* browsing.py: peek, and dead letters. waiting.py explains why a peeked message is not running.
* previews.py: what a bulk operation would change. cutoffs.py encodes the bounds of its selection.
* task_life.py: a task's status, cancellation and rerun, and the history. task_status.py describes
  a task, and task_schemas.py has the other types.
* task_results.py: a task's result, and who may read it.
* runs.py: the journals and signals of workflows' runs.
* tasks.py: promote, interrupt and heartbeat.
* workers.py: list the workers and their tasks.
* schedules.py: the stored schedules.
* restore.py: restore a backup's messages.
* ring.py: the placement of the partitions.

What they share:

* execution.py: executes a request on either transport.
* schemas.py: the types of requests and responses.
* operations.py: collects the records, which routes.py binds to the service.

The WebSocket stream:

* stream.py: dispatches one connection's requests, and batches its receives.
* stream_sends.py, stream_settlements.py: merge the requests of all connections.
* stream_results.py: the waits for results of one connection.
* stream_schemas.py, compact.py: the types and encodings that differ from HTTP.
"""
