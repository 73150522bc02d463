"""The cache service: client operations, built on the coherence state machine (core/mesi).

* `process.py`: the event loop around the state machine; startup, graceful shutdown and restart
* `agreement.py`: waits until all cache nodes have the same peer list
* `backing_store.py`: runs the state machine's operations on the backing store
* `near.py`: the connections of clients that have a near cache (an in-process cache)
* `service.py`: the primitive reads and writes, and the node's status
* `tags.py`: tag-based invalidation
* `load_leases.py`: single-flight loading
* `operations.py`: reads and writes as clients see them
* `peek.py`: reading a value for inspection, without caching it
* `prefixes.py`: listing and deleting keys by prefix
* `backups.py`: exporting values for a backup, and storing restored ones
* `errors.py`: failed results as exceptions
* `views.py`, `metrics.py`: response types and metrics
"""
