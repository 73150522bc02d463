"""The HTTP and WebSocket API: decodes and validates requests, calls a service, encodes responses.

Shared by all roles:

* `app.py`: builds and serves a node's application
* `routes.py`: the description of a route
* `problem.py`: request validation, JSON responses and problem documents
* `auth.py`: bearer tokens, the authorization of requests, and the cross-origin check
* `permissions.py`: what each operation requires of a scoped token
* `token_monitor.py`: the reloading and expiry of tokens
* `callers.py`: a request's token and address, for handlers
* `audit.py`: the audit log
* `hosts.py`: protection against DNS rebinding
* `connections.py`: connection limits and timeouts
* `openapi.py`, `docs.html`: `/openapi.json` and `/docs`
* `reference/`: the OpenAPI descriptions and examples
* `cluster.py`: cluster and Raft status, and their administration
* `node_status.py`: `/v1/node`, a summary of the node's health
* `backup.py`: the export of a Raft group's state
* `stream.py`: the stream protocol over a WebSocket
* `stream_dispatch.py`: request dispatch for the queue and cache streams
* `websocket_handshake.py`: the WebSocket opening handshake

Locks:

* `locks.py`: HTTP routes of sessions and locks
* `lock_schemas.py`: their request and response schemas
* `lock_scopes.py`: hides the locks outside a token's scope
* `lock_events.py`: `/v1/locks:events`
* `lock_stream.py`: `/v1/locks:stream`

Queues:

* `queues.py`: HTTP routes
* `queue_schemas.py`: request and response schemas
* `queue_operations.py`: the tables of operations that HTTP and the stream share
* `queue_stream.py`: `/v1/queues:stream`
* `queue_stream_schemas.py`: the schemas that differ on the stream
* `queue_compact.py`: the stream's compact responses
* `queue_nodes.py`: `/v1/queue-nodes`, which lock nodes serve

Cache:

* `cache.py`: HTTP routes
* `cache_schemas.py`: request and response schemas
* `cache_keys.py`: keys in paths and queries
* `cache_listing.py`: lists the keys within a token's scope
* `cache_operations.py`: the table of operations that HTTP and the stream share
* `cache_stream.py`: `/v1/cache:stream`
* `cache_near.py`: the stream's operations for client-side caching
* `store.py`: `/v1/store`, the backing store's state and a Redis pair's roles
"""
