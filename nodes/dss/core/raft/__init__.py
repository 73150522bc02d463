"""The Raft core: consensus for one group, as a pure state machine.

* `raft.py`: the entry point, `step(events, now_ms) -> effects`
* `effects.py`: the events and effects, and the contract for the code that runs a core
* `messages.py`: wire messages, log entries and configurations
* `settings.py`: timeouts, limits and the random source
* `base.py`: state, timers and role transitions common to all roles
* `elections.py`: campaigning, voting and backoff
* `follower.py`: how a follower handles appends, heartbeats and snapshots
* `leadership.py`: commits, reads, membership changes and leader transfer
* `replication.py`: how the leader sends entries and snapshots to followers
* `progress.py`: the leader's view of one follower, with flow control
* `thrift.py`: thrifty replication, which defers entries for voters that the quorum does not need
* `reads.py`: batching of ReadIndex requests
* `log.py`: the in-memory log
* `membership.py`: the group's current and earlier configurations
"""
