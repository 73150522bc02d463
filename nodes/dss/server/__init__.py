"""The lock, queue and cache nodes. Applications never import this package.

A package imports only from the rows below its own, and from `dss.base`:

    node, backup, recovery     Process assembly; `dss backup` and restores; `dss recover`
    api                        The HTTP and WebSocket handlers
    services, consensus        Each role's logic; Raft on asyncio
    engine                     Executes the effects of the Raft groups
    transport, storage,        Links between nodes; the log and snapshots;
      backing_store            Redis and SQLite behind the cache
    config                     A node's settings
    observe                    Logs and metrics
    core, pki                  The pure state machines; certificates
    common                     Definitions that several of these packages share

`console` holds the static files of the web console. Start reading at `node/__init__.py`.
"""
