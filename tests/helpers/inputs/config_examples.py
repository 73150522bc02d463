"""Valid node settings, which tests change to provoke one error."""

import json


def peers(role: str, count: int, base: int = 8000) -> list[dict[str, object]]:
    return [
        {"id": f"{role}-{i}", "host": f"{role}-{i}", "port": base, "peer_port": base + 1000}
        for i in range(1, count + 1)
    ]


def good(**changes: str | None) -> dict[str, str]:
    environ: dict[str, str | None] = {
        "NODE_ID": "lock-1",
        "NODE_ROLE": "lock",
        "DATA_DIR": "/tmp/dss-none",
        "RAFT_PEERS": json.dumps(peers("lock", 3)),
        "QUEUE_NODES": json.dumps(peers("queue", 3)),
        "CACHE_PEERS": json.dumps(peers("cache", 2)),
        "CLUSTER_SECRET": "0123456789abcdef",
    }
    environ.update(changes)
    return {name: value for name, value in environ.items() if value is not None}


RAFT_EXAMPLE = (
    'Example: RAFT_PEERS=[{"id": "lock-1", "host": "lock-1", "port": 8000, "peer_port": 9000}]'
)
