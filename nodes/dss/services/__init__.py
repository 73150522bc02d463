"""The services that each node role provides. The HTTP and stream handlers in api/ call them.

* `locks/`, `queues/`, `cache/`: one service per role
* `metadata/`: cluster metadata, which lock nodes store and the other nodes follow
* `cache_restore.py`: sends a restored backup's cache values from a lock node to the cache nodes
* `peer_lists.py`: reloads the peer lists when their files change
* `watched_file.py`: polls a setting's file for changes while the node runs
"""
