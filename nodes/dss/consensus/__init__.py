"""Runs the Raft engine on an asyncio loop, and coordinates the nodes of each Raft group.

* `host.py`: `Host`, which runs the engine and implements the `Consensus` interface for services
* `group_views.py`: the methods of `Host` that query or act on Raft groups
* `call_sink.py`: delivers responses through futures
* `sync_policy.py`: decides whether fdatasync runs inline or in a thread
* `forwarder.py`: routes proposals to the leader
* `backlog.py`: holds proposals while no leader is reachable
* `forward_messages.py`: the wire messages for forwarded proposals
* `link_monitor.py`: detects links that deliver in one direction only
* `monitor.py`: the base class for background monitors
* `isolation.py`: detects that this node can reach neither a leader nor a quorum
* `bridge.py`: transfers leadership to a better-connected node during a partial partition
* `wall_clock.py`: the median of the queue nodes' clocks, which times delayed messages
* `bootstrap.py`: creates the lock nodes' groups when a cluster first starts
* `members.py`: lists, adds and removes the members of those groups
* `export.py`: copies a group's state for a backup
* `seeding.py`: bootstraps groups from a backup
* `level_upgrader.py`: raises each group to the feature level that all its members support
* `graceful_shutdown.py`: transfers leadership and drains requests before a node stops
* `admin.py`: Raft status, backoff and leader transfer for administrators
* `events.py`: the recent role changes and votes, for a timeline of elections
* `metrics.py`: the `dss_raft_*` metrics
* `split_vote.py`: a test mode that forces split votes
"""
