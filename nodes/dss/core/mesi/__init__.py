"""The cache's coherence protocol: directory-based MESI with leases.

The code is pure: events and the current time go in, effects come out. It opens no sockets and never
calls the backing store. `node.CacheNode` combines all the parts for one node.

Terms used throughout this package:

* The *home* of a key is the node that consistent hashing assigns to the key's hash *slot*. The
  home's *directory* orders the key's operations and tracks which nodes hold a copy (the *sharers*).
* The *agent* is the requester's side of a node. It holds cached copies in cache *lines*, one per
  key, and sends requests to the keys' homes.
* The *backing store* is Redis or SQLite (`dss.backing_store`). Names that contain "memory" refer to it.
* A *boot id* (`boot`) identifies one process of a node. It changes at every restart.
* A *copy lease* bounds how long a node may read the cached copies that one home granted.
* An *ownership lease* bounds how long a home may assume that no other node serves its keys.
* A *load lease* lets one client load a missing value. The public API calls it a `claim`.
* A *failover home* serves the keys of a home that is down. The *successor* is the node that runs
  the failover home.
* A *legacy* node runs a release below feature level 3, which has no failover and no load leases.

Definitions:

* `node.py`: routes events to the parts below
* `messages.py`: the messages between nodes
* `effects.py`: the events that go in and the effects that come out
* `states.py`: line states and transaction phases
* `leases.py`: copy leases, at the holder and at the home
* `deadlines.py`: a timer queue

The requester's side:

* `agent.py`: the state machine of a line
* `lines.py`: the agent's data structures
* `combining.py`: merges concurrent requests for one key
* `routes.py`: which node currently serves a home's keys
* `failure_detector.py`: detects homes that do not respond
* `eviction.py`: SIEVE eviction
* `load_requests.py`: requests for load leases
* `near.py`: tracks and invalidates the near caches of clients

The home's side:

* `directory.py`: the state machine of a transaction
* `entries.py`: the directory's data structures
* `conditions.py`: preconditions of writes
* `load_leases.py`: single-flight loading
* `audit.py`: checks in the background that homes know of all copies

Failover:

* `handover.py`: moves a home's keys to a successor during a graceful shutdown
* `takeover.py`: moves them after a crash or a partition
* `ownership.py`: the ownership lease and its heartbeat
* `failover_home.py`: the directory that the successor runs
"""
