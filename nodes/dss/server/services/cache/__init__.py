"""The cache service: client operations, built on the coherence state machine (core/mesi).

Start reading at `process.py`, which runs that state machine.

* Requests: `service.py` has the primitives, and `operations.py` builds on them, with `tags.py`,
  `load_leases.py`, `waits.py`, `prefixes.py` and `near.py`. `errors.py` converts their failures.
* The backing store: `backing_store.py`, `store_monitor.py` and `store_owner.py`.
* Other cache nodes: `agreement.py` and `failover_feed.py`.
* Queue nodes: `task_results.py` changes the results of cancelled tasks and reruns.
* Backups: `backups.py` exports and restores values, and `backup_holds.py` keeps deleted ones.
* Inspection: `diagnostics.py`, `peek.py`, `views.py` and `metrics.py`.
"""
