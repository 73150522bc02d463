"""Assembles a lock, queue or cache node, and defines the order in which its parts start and stop.

* `process.py` is the entry point of `dss node`: it reads the settings and sets the exit code.
* `node.py` has what all roles share: the peer links, the HTTP server, startup and shutdown.
* `role.py` defines what a role gives to the node, and what it gets from the node.
* `lock_role.py`, `queue_role.py` and `cache_role.py` each build the services of one role. A process
  imports only the roles that it runs.
* `raft_role.py` has what the lock and queue roles share: the log, the Raft host and its monitors.

A service takes its safety callbacks as required arguments, so that a role cannot omit one. Two
checks depend on the object that calls them, so they are bound later: the peer links take their gate
when they start, and the node asserts that the Raft host has its admission check before it starts.
"""
