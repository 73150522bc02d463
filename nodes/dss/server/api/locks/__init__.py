"""The HTTP routes and the stream of sessions and locks."""
