"""HTTP and streams: parse, call a service, render.

* `app.py`: one node's application: routes in, answers out
* `routes.py`: what a route is
* `problem.py`: bodies, checked, and problem documents
* `auth.py`: who may use `/v1`
* `hosts.py`: under which names a node without tokens may be asked
* `connections.py`: how many, and how long one may be silent
* `openapi.py`: `/openapi.json` and `/docs`
* `cluster.py`: the cluster, its Raft groups, and what administrators ask of them
* `backup.py`: a group's whole state
* `locks.py`: routes of sessions and locks
* `lock_schemas.py`: their bodies
* `lock_events.py`: `/v1/locks:events`
* `lock_stream.py`: `/v1/locks:stream`
* `queues.py`: routes of queues
* `queue_shapes.py`: their bodies, of HTTP and the stream
* `queue_calls.py`: requests that are not on every message's way
* `queue_stream.py`: `/v1/queues:stream`
* `queue_brief.py`: its brief answers
* `cache.py`: routes of the cache
* `cache_schemas.py`: their bodies, of HTTP and the stream
* `cache_keys.py`: keys, in paths and queries
* `cache_stream.py`: `/v1/cache:stream`
* `stream.py`: the stream protocol over a WebSocket
* `stream_calls.py`: what the streams of queues and cache share
* `websocket_handshake.py`: how a WebSocket begins
"""
