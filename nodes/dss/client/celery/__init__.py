"""Celery's broker transport, result backend and beat scheduler, which `dss.celery` exports.

* `settings.py`: URLs, tokens and TLS, and the client that all three share.
* `transport.py`, `channel.py`: the interfaces that kombu calls.
* `envelope.py`: a kombu message as a DSS message.
* `outbox.py`, `bindings.py`: publishing, and exchanges on top of queues and the cache.
* `binding_records.py`: the copy of the durable bindings on the queue nodes.
* `inbox.py`: receiving within the prefetch limit, leases and acknowledgements.
* `starts.py`: the checks before the pool starts a prefetched task.
* `revocations.py`: revoked task ids in the cache.
* `backend.py`, `chords.py`: results and chords in the cache.
* `outages.py`, `worker.py`: which callers wait out an outage, and the hooks that identify them.
* `backlog.py`, `time_limits.py`: the main process's writes, and time limits, during an outage.
* `beat.py`: the scheduler, with a leader election.
* `backports.py`: fixes for Celery versions before 5.7.

Importing these modules needs Celery.
"""
