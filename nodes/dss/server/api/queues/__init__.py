"""The HTTP routes and the stream of queues. Both use the tables in `operations.py`."""
