"""The HTTP routes and the stream of the cache. Both use the table in `operations.py`."""
