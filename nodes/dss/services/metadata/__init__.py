"""The services for cluster metadata: registered nodes, the partition table and the queue registry.

* `service.py`: runs on lock nodes. It creates the partition table and serves the metadata.
* `queue_nodes.py`: runs on lock nodes. It adds, removes and replaces queue nodes.
* `view.py`: runs on the other nodes. It registers the node and keeps a copy of the metadata.
* `calls.py`: the calls between the two sides, and the helpers that they share.
"""
