"""`dss demo`: simulates a small web shop through the public SDK, to give the console live data.

* `command.py`: finds the cluster, runs the activities, reports progress and cleans up
* `shop.py`: what the activities share: the name prefix, named clients, counters and the retry loop
* `locks.py`, `queues.py`, `cache.py`: the activities of each service
"""
