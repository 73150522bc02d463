"""The services for cluster metadata: registered nodes, partition assignments and queue definitions.

`service.py` runs on the lock nodes and serves the metadata. `view.py` runs on the other nodes and
keeps a copy of it.
"""
