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
* A *legacy* node runs a release below feature level 3, which has no failover and no load leases.

Start reading at `agent.py` for the requester, `directory.py` for the home, and `takeover.py` for
failover.
"""
