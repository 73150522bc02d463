"""The OpenAPI descriptions and examples of the health, Raft and membership routes."""

from __future__ import annotations

from typing import Any, Final

from dss.api.reference.model import OperationDoc, Reply

_INCARNATION: Final = "522d5d5db27081b99f72a87be8682f0d"
_LEADER: Final[dict[str, Any]] = {
    "node_id": "lock-1",
    "incarnation": _INCARNATION,
    "role": "voter",
    "leader": True,
    "up": True,
    "lost_disk": False,
    "lag": 0,
    "last_contact_ms": 0,
    "supports_level": 4,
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
            "feature_level": 4,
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
    "GET /v1/raft/status": OperationDoc(
        "The node responds from its own state, so this also works without a quorum.",
        {
            200: Reply(
                "The node's status. The example shows only the main fields of a group.",
                {
                    "node_id": "lock-1",
                    "boot_id": "4fdb858347437997f8d21e5776b7ee5e",
                    "role": "lock",
                    "version": "0.1.0",
                    "feature_level": 4,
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
                            "feature_level": 4,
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
    "GET /v1/raft/groups/{group_id}/state": OperationDoc(
        "`dss backup` uses this route. The state includes messages and session ids.",
        {
            200: Reply(
                "The state as `application/octet-stream`. The headers `DSS-Cluster-Id`, "
                "`DSS-Index` and `DSS-Log-Ms` give its cluster, log index and log time, and "
                "`DSS-SHA256` the digest of the body."
            )
        },
    ),
    "GET /v1/raft/groups/{group_id}/payloads": OperationDoc(
        "`dss backup` uses this route after it has exported a partition's state. The response may "
        "cover only the first part of the range. The node keeps the partition's stored payloads "
        "for a minute after each request, even if their messages are deleted.",
        {200: Reply("A payload file as `application/octet-stream`, with its own checksums.")},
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
