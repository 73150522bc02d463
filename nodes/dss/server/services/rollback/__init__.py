"""Keeps a cluster whose data has returned to an older copy from issuing fencing tokens again.

A snapshot of all volumes is consistent, so the nodes in it cannot tell that it is old. Only
something that was not part of the snapshot can. Every node and the backing store are therefore
*witnesses*, which remember the highest fencing token of each Raft group:

* `witness.py`: a node's record of the tokens, and the reports that the nodes exchange.
* `store_witness.py`: a cache node's copy of its record in the backing store.
* `check.py`: a leader announces its tokens, and stops all grants if a witness saw higher ones.

A committed token never falls, and `dss recover` raises it above all earlier ones. A higher token
in a record is therefore proof of a rollback, and putting the latest data back ends the refusal.
"""
