"""The OpenAPI descriptions and examples of the health, Raft and membership routes."""

from typing import Any, Final

from dss import __version__
from dss.server.api.http_server.reference.model import OperationDoc, Reply

_INCARNATION: Final = "522d5d5db27081b99f72a87be8682f0d"
_BOOT_ID: Final = "4fdb858347437997f8d21e5776b7ee5e"
_LEADER: Final[dict[str, Any]] = {
    "node_id": "lock-1",
    "incarnation": _INCARNATION,
    "role": "voter",
    "leader": True,
    "up": True,
    "lost_disk": False,
    "lag": 0,
    "last_contact_ms": 0,
    "supports_level": 8,
}
_FOLLOWER: Final = {
    **_LEADER,
    "node_id": "lock-2",
    "incarnation": "9c1e40b7a6f35d28e07b4c91d3a85f62",
    "leader": False,
    "last_contact_ms": 35,
}
_MEMBERS: Final = {
    "groups": [
        {
            "group_id": 0,
            "leader": "lock-1",
            "term": 3,
            "change_under_way": False,
            "feature_level": 8,
            "members": [_LEADER, _FOLLOWER],
        }
    ]
}
_PLAN: Final = {
    200: Reply(
        "The new replicas, which are copied in the background unless `dry_run` is set.",
        {
            "partitions": 32,
            "copies": 96,
            "new_copies": [{"partition": 3, "to": "queue-4"}, {"partition": 7, "to": "queue-4"}],
        },
    )
}

OPERATIONS: Final = {
    "GET /healthz": OperationDoc(
        "This probe does not depend on other nodes or on a leader. It needs no token.",
        {200: Reply("The process is running.", {"alive": True})},
    ),
    "GET /readyz": OperationDoc(
        "Use this probe to decide whether to send requests to the node. It needs no token.",
        {200: Reply("The node can serve requests.", {"ready": True})},
        errors={503: "The node is not ready. `detail` has the reason."},
    ),
    "GET /v1/cluster": OperationDoc(
        "A client that knows one node can use this to discover the nodes of every role.",
        {
            200: Reply(
                "The nodes of the cluster.",
                {
                    "cluster_id": "dss",
                    "node_id": "lock-1",
                    "role": "lock",
                    "nodes": [
                        {
                            "id": "lock-1",
                            "role": "lock",
                            "url": "http://127.0.0.1:8001",
                            "up": True,
                        },
                        {
                            "id": "queue-1",
                            "role": "queue",
                            "url": "http://127.0.0.1:8011",
                            "up": True,
                            "since_ms": 86_000,
                        },
                    ],
                },
            )
        },
    ),
    "GET /v1/node": OperationDoc(
        "The node responds from its own state, so this also works without a quorum. The request is "
        "cheap enough to send every second.",
        {
            200: Reply(
                "The node's status.",
                {
                    "node_id": "queue-1",
                    "role": "queue",
                    "version": __version__,
                    "boot_id": _BOOT_ID,
                    "feature_level": 8,
                    "uptime_ms": 86_000,
                    "ready": True,
                    "auth": True,
                    "caller": {"name": "support", "role": "viewer"},
                    "memory": {"used_bytes": 61_000_000, "limit_bytes": 536_870_912},
                    "disk": {"used_bytes": 2_100_000_000, "free_bytes": 8_400_000_000},
                    "capacity": {"memory": 0.04, "disk": 0.01},
                    "links_down": [],
                    "groups": {"total": 32, "led": 11, "leaderless": [], "under_replicated": 0},
                    "leads_locks": False,
                    "lag": 0,
                    "peer_lag": {"queue-2": 0, "queue-3": 2},
                    "counts": {"queues": 12, "waiting_receives": 4},
                    "traffic": {
                        "step_ms": 5_000,
                        "samples": [
                            {
                                "at_ms": 1_790_000_000_000,
                                "requests": 2_140,
                                "errors": 0,
                                "p50_ms": 1.8,
                                "p99_ms": 7.4,
                            }
                        ],
                    },
                },
            )
        },
    ),
    "GET /v1/raft/events": OperationDoc(
        "Each node reports only its own members, so merge the responses of all nodes. In a split "
        "vote, several nodes are candidates in the same term, and none becomes the leader.",
        {
            200: Reply(
                "The events that the node still keeps.",
                {
                    "node_id": "lock-1",
                    "boot_id": _BOOT_ID,
                    "now_ms": 1_790_000_086_000,
                    "started_at_ms": 1_790_000_000_000,
                    "items": [
                        {"at_ms": 1_790_000_000_000, "group_id": 1, "kind": "started", "term": 2},
                        {
                            "at_ms": 1_790_000_000_410,
                            "group_id": 1,
                            "kind": "role",
                            "term": 3,
                            "role": "candidate",
                            "reason": "pre-vote won",
                            "voted_for": "lock-1",
                        },
                    ],
                },
            )
        },
    ),
    "POST /v1/raft/events": OperationDoc(
        "A restart erases a node's own events, so the operator and `dss doctor --fix` report it to "
        "the node's peers. This request restarts nothing.",
        {200: Reply("The node has recorded the restart.", {"group_ids": [0, 1]})},
        request={
            "member": "lock-3",
            "boot_id": _BOOT_ID,
            "by": "dss-operator",
            "reason": "group 1: split vote",
        },
        errors={404: "`not_found`: `member` is not another voter in a group of this node."},
    ),
    "GET /v1/raft/status": OperationDoc(
        "The node responds from its own state, so this also works without a quorum.",
        {
            200: Reply(
                "The node's status. The example shows only the main fields of a group.",
                {
                    "node_id": "lock-1",
                    "boot_id": _BOOT_ID,
                    "role": "lock",
                    "version": __version__,
                    "feature_level": 8,
                    "links": {"lock-2": {"up": True, "since_ms": 86_000}},
                    "groups": [
                        {
                            "group_id": 0,
                            "role": "leader",
                            "leader": "lock-1",
                            "term": 3,
                            "voted_for": "lock-1",
                            "last_log_term": 3,
                            "last_log_index": 5_120,
                            "feature_level": 8,
                        }
                    ],
                },
            )
        },
    ),
    "POST /v1/raft/backoff": OperationDoc(
        "This resolves repeated split votes: one candidate stands back, so that another "
        "can win. Send it to the node that should stand back.",
        {
            200: Reply(
                "The node has withdrawn its candidacy.",
                {"group_id": 0, "role": "candidate", "term": 7, "wait_ms": 2_000},
            )
        },
        request={"group_id": 0, "wait_ms": 2_000},
        errors={
            409: "`boot_mismatch`: the node has restarted. `not_candidate`: the node is the "
            "leader, follows a live leader, or is not a voter."
        },
    ),
    "POST /v1/raft/transfer": OperationDoc(
        "Send this to the group's current leader, for example before maintenance.",
        {200: Reply("The group has a new leader.", {"group_id": 0, "leader": "lock-2", "term": 4})},
        request={"group_id": 0, "to": "lock-2"},
    ),
    "POST /v1/raft/groups/{group_id}/mark": OperationDoc(
        "`dss backup` uses this route. A mark expires a minute after its last step.",
        {200: Reply("The log time at which the mark was created.", {"began_ms": 81_000})},
        request={"backup": "5f3a9c", "step": "begin"},
    ),
    "GET /v1/raft/groups/{group_id}/state": OperationDoc(
        "`dss backup` uses this route. The state includes messages and session ids.",
        {200: Reply("The state as `application/octet-stream`.")},
    ),
    "GET /v1/raft/groups/{group_id}/payloads": OperationDoc(
        "`dss backup` uses this route after it has exported a partition's state. The response may "
        "cover only the first part of the range. The node holds the payloads that the backup has "
        "yet to copy, even if their messages are deleted, for a minute after each request.",
        {200: Reply("A payload file as `application/octet-stream`, with its own checksums.")},
    ),
    "DELETE /v1/raft/groups/{group_id}/hold": OperationDoc(
        "`dss backup` uses this route when it has copied a partition, or has failed to.",
        {204: Reply("The node holds no files of this partition for the backup.")},
    ),
    "GET /v1/raft/members": OperationDoc(
        "Check that all members are up and have caught up before you change the membership.",
        {200: Reply("The current membership.", _MEMBERS)},
    ),
    "POST /v1/raft/members": OperationDoc(
        "Start the new node first, with an empty data directory. Add one node at a time.",
        {200: Reply("The membership after the change.", _MEMBERS)},
        request={"node_id": "lock-2"},
        errors={
            409: "The node cannot be added: `other_incarnation`, `not_empty`, `change_under_way` "
            "or `feature_level`. `detail` says what to do."
        },
    ),
    "DELETE /v1/raft/members/{node_id}": OperationDoc(
        "The request is refused if the remaining members could not form a quorum.",
        {200: Reply("The membership after the change.", _MEMBERS)},
        errors={
            409: "The node cannot be removed: `breaks_quorum`, `last_voter` or `change_under_way`. "
            "`detail` says what to do."
        },
    ),
    "GET /v1/queue-nodes": OperationDoc(
        "The lock nodes keep this list, so send the request to a lock node.",
        {
            200: Reply(
                "The registered queue nodes.",
                {
                    "nodes": [
                        {
                            "node_id": "queue-1",
                            "incarnation": _INCARNATION,
                            "partitions": 32,
                            "up": True,
                            "lost_disk": False,
                        }
                    ]
                },
            )
        },
    ),
    "POST /v1/queue-nodes": OperationDoc(
        "Start the new node first. Adding a node that has its share changes nothing.",
        _PLAN,
        request={"node_id": "queue-4", "dry_run": True},
    ),
    "POST /v1/queue-nodes/{node_id}/remove": OperationDoc(
        "Keep the node running until `GET /v1/partitions` shows that its partitions moved.",
        _PLAN,
        request={"dry_run": True},
    ),
    "POST /v1/queue-nodes/{node_id}/replace": OperationDoc(
        "Use this when `GET /v1/queue-nodes` shows `lost_disk` for the node. Its replicas "
        "are rebuilt from those on the other nodes.",
        _PLAN,
    ),
}
