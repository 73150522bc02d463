"""The cache's coherence protocol: directory-based MESI with leases.

The code is pure: events and the current time go in, effects come out. It opens no sockets and never
calls the backing store. `node.CacheNode` combines all the parts for one node.

Terms used throughout this package:

* The *home* of a key is the node that consistent hashing assigns to the key's hash *slot*. The
  home's *directory* orders the key's operations and tracks which nodes hold a copy (the *sharers*).
* The *agent* is the requester's side of a node. It holds cached copies in cache *lines*, one per
  key, and sends requests to the keys' homes.
* The *backing store* is Redis or SQLite (`dss.server.backing_store`). Names that contain "memory"
  refer to it.
* A *boot id* (`boot`) identifies one process of a node. It changes at every restart.
* A *copy lease* bounds how long a node may read the cached copies that one home granted.
* An *ownership lease* bounds how long a home may assume that no other node serves its keys.
* A *load lease* lets one client load a missing value. The public API calls it a `claim`.
* A *failover home* serves the keys of a home that is down. The *successor* is the node that runs
  the failover home.

Start reading at `agent.py` for the requester, `directory.py` for the home, and `takeover.py` for
failover.

* Shared: `node.py` routes events to the parts. `effects.py` has its inputs and outputs,
  `messages.py` the peer messages, `states.py` the states, and `deadlines.py` the timer queue.
* The requester: `agent.py` keeps the lines of `lines.py`, and evicts them with `eviction.py`.
  `combining.py` merges requests for one key, and `load_requests.py` asks for load leases.
  `near.py` tracks the clients' near caches.
* The home: `directory.py` keeps the entries of `entries.py`. It uses `conditions.py` to check
  writes, `request_ids.py` to deduplicate them, `leases.py` for copy leases, `load_leases.py` for
  single-flight loading, and `watches.py` to notify waiting nodes.
* Failover: `peers.py` and `failure_detector.py` tell which nodes are alive, and `routes.py` which
  node serves a key. `ownership.py` has the ownership lease, and `owners.py` its name in the backing
  store. `failover_home.py` serves another node's keys, after `handover.py` or `takeover.py`.
* `audit.py` checks in the background that each home knows all copies of its keys.
"""
