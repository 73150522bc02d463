"""The task worker: it receives messages from a queue and calls the registered functions."""
