"""The path of a request from the SDK to the lock, queue or cache nodes.

Start reading at `channel.py`, the retry loop. `Channel.call` gets a transport from the service's
routing policy, makes an attempt, and retries as far as that is safe. The blocking client may make
the first attempt with its `DirectTransport` instead (sync/pool.py).

The rules that all services share:

* `operations.py`: the table of operations, with their HTTP routes and their idempotence.
* `retries.py`: whether a failed request is retried, and when.
* `throttle.py`: the congestion window for nodes that shed load.

The rules of each service:

* `routing.py`: the three policies, which choose the first transport and the one after a failure.
* `lock_router.py`: moves the lock stream to the Raft leader.
* `queue_router.py`: sends each queue's requests to its partition's leader.
* `send_batcher.py`: combines concurrent queue sends into one request.
* `cache_router.py`: sends frequent writes and excess reads to each key's home.
* `cache_balancer.py`: moves the cache stream to its preferred node after a restart or a scale-up.
* `detours.py`: takes a refused cache request to another node.

The transports, each of which makes one attempt:

* `base.py`: the `Transport` interface.
* `stream.py`: many concurrent requests over one WebSocket.
* `link.py`: one WebSocket of a stream, with its requests in flight.
* `http.py`: the fallback if no WebSocket can be opened.
* `http_codecs.py`: translates requests and responses to and from the HTTP API.

Finding a node and connecting to it:

* `discovery.py`: finds the nodes of each role, and orders them by preference.
* `installation.py`: decides which installation the client belongs to.
* `connector.py`: opens a WebSocket to the first node that accepts it.
* `hedging.py`: starts another connection attempt beside a slow one.
* `websocket_handshake.py`: the client side of the opening handshake.
* `node_streams.py`: connects to a particular node, also through a load balancer.

Leaving a faulty node:

* `health.py`: the policy, and the watchdog of one connection.
* `http_watch.py`: applies that policy to HTTP requests.
"""
