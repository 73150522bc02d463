"""The services for cluster metadata: registered nodes, partition assignments and queue definitions.

* `service.py`: runs on lock nodes. It assigns partitions to queue nodes and serves the metadata.
* `queue_nodes.py`: runs on lock nodes. It adds, removes and replaces queue nodes.
* `view.py`: runs on the other nodes. It registers the node and keeps a copy of the metadata.
* `calls.py`: the RPCs between the two sides, and the helpers that they share.
"""
