"""The HTTP routes and the stream of the cache. execution.py runs a request on either."""
