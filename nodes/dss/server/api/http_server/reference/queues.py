"""The OpenAPI descriptions and examples of the queue routes."""

from typing import Any, Final

from dss.server.api.http_server.reference.model import STREAM, OperationDoc, Reply

_BODY: Final = {"to": "ada@example.com", "template": "welcome"}
_RECEIPT: Final = "7-1042-6871093254410928317"
_STORED: Final = {"id": "7-1042", "body": _BODY, "key": "user-42", "age_ms": 61_000}
_COUNTS: Final = {
    "name": "emails",
    "ready": 12,
    "leased": 3,
    "delayed": 0,
    "dead": 1,
    "throttled": 0,
    "demand": 15,
}
_ITEM: Final = {
    **_COUNTS,
    "behind": 0,
    "bytes": 768,
    "sent": 1_016,
    "acked": 1_000,
    "dead_lettered": 1,
    "paused": False,
    "dead_letter_queue": None,
    "consumers": 1,
    "oldest_age_ms": 61_000,
    "oldest_ready_age_ms": 2_400,
    "dead_from_others": 0,
    "leaderless_partitions": 0,
}
_QUEUE: Final[dict[str, Any]] = {
    "name": "emails",
    "visibility_ms": 60_000,
    "max_deliveries": 5,
    "max_length": 10_000_000,
    "max_dead_letters": 10_000_000,
    "dead_letter_queue": None,
    "ordered": False,
    "dedup_window_ms": 300_000,
    "paused": False,
    "expires_ms": None,
    "max_bytes": None,
    "partitions": 1,
    "max_in_flight": None,
    "rate": None,
    "fair": False,
    "key_max_in_flight": None,
    "key_rate": None,
    "version": 5,
}
_SETTINGS: Final = {"visibility_ms": 60_000, "max_deliveries": 5}
_SETTINGS_REPLIES: Final = {
    201: Reply("The queue was created.", _QUEUE),
    200: Reply("The queue already existed, and now has these settings.", _QUEUE),
}
_OVERRIDE: Final = {
    "key": "acme",
    "paused": False,
    "max_in_flight": 5,
    "rate": None,
    "pause_left_ms": 0,
}
_SETTLED: Final = {
    200: Reply(
        "For a list, one result per item: check each `ok`. For a single item, `{}`.",
        {"results": [{"ok": True}]},
    )
}
_RECEIPT_ERRORS: Final = {
    409: "Usually `stale_receipt`: the visibility timeout has ended, or the message was "
    "already settled. In a list, this is reported per item instead."
}

OPERATIONS: Final = {
    "PUT /v1/queues/{name}": OperationDoc(
        "A queue must exist before messages are sent to it. The request is idempotent, "
        "and an existing queue keeps its messages.",
        _SETTINGS_REPLIES,
        request=_SETTINGS,
    ),
    "PATCH /v1/queues/{name}": OperationDoc(
        'Send only the settings to change, for example `{"paused": true}` to stop '
        "deliveries. The defaults apply only if the request creates the queue.",
        _SETTINGS_REPLIES,
        request=_SETTINGS,
    ),
    "GET /v1/queues/{name}": OperationDoc(
        "The response has every setting, including those that have their default value.",
        {200: Reply("The queue's settings.", _QUEUE)},
    ),
    "DELETE /v1/queues/{name}": OperationDoc(
        "This also deletes leased messages and dead letters, and cannot be undone.",
        {204: Reply("The queue was deleted.")},
    ),
    "GET /v1/queues": OperationDoc(
        "Pass `next` as `cursor` until it is null. If the figures change between two pages of a "
        "list that is sorted by them, a queue can be repeated or skipped.",
        {200: Reply("One page of queues.", {"items": [_ITEM], "next": None, "total": 1})},
    ),
    "GET /v1/queues/{name}/consumers": OperationDoc(
        "A client is listed while it has a receive in progress or holds a lease, and for a minute "
        "after its last request. A worker stays listed while it is busy with other queues. A "
        "client is removed when its stream closes, or five seconds after the "
        "last request of a closed HTTP connection that holds no lease.",
        {
            200: Reply(
                "The consumers on all queue nodes that responded.",
                {
                    "items": [
                        {
                            "id": "9f2c41d07be35a68",
                            "node": "queue-1",
                            "name": "mailer-7",
                            "address": "10.0.3.17:52114",
                            "protocol": "stream",
                            "waiting": True,
                            "received": 1_010,
                            "idle_ms": 420,
                            "connected_ms": 3_600_000,
                            "process": "mail-2:4711",
                            "working": False,
                        }
                    ],
                    "total": 1,
                    "missing_nodes": [],
                },
            )
        },
    ),
    "GET /v1/queues/{name}/stats": OperationDoc(
        "Watch `ready` and `oldest_ready_age_ms` to see whether the consumers keep up.",
        {
            200: Reply(
                "The queue's counts and totals.",
                {
                    **_COUNTS,
                    "behind": 0,
                    "bytes": 768,
                    "sent": 1_016,
                    "received": 1_010,
                    "redelivered": 6,
                    "acked": 1_000,
                    "nacked": 5,
                    "expired": 2,
                    "dead_lettered": 1,
                    "released": 0,
                    "rejected": 0,
                    "lapsed": 0,
                    "withdrawn": 0,
                    "redriven": 0,
                    "dropped": 0,
                    "duplicates": 4,
                    "oldest_age_ms": 61_000,
                    "oldest_ready_age_ms": 2_400,
                },
            )
        },
    ),
    "GET /v1/queues/{name}/history": OperationDoc(
        "Each queue node keeps the samples of its replicas in memory. A time is omitted if no "
        "running node has a sample of one of the queue's partitions from that time.",
        {
            200: Reply(
                "The queue's recent counts.",
                {
                    "samples": [
                        {
                            "ago_ms": 6_200,
                            "ready": 9,
                            "leased": 4,
                            "delayed": 0,
                            "dead": 1,
                            "sent": 1_004,
                            "acked": 990,
                        }
                    ]
                },
            )
        },
    ),
    "POST /v1/queues/{name}/messages": OperationDoc(
        "The response comes once a majority of the replicas has stored the message. To "
        'send a batch, use `{"messages": [{"body": 1}, {"body": 2}]}`. Set `dedup_id` to '
        "make a retry safe after a 504 or a lost connection.",
        {
            201: Reply("The single message was stored, or was a duplicate.", {"id": "7-1042"}),
            200: Reply(
                "The batch was processed. Check each result's `ok`.",
                {"results": [{"ok": True, "id": "7-1042"}, {"ok": True, "id": "7-1043"}]},
            ),
        },
        request={"body": _BODY, "key": "user-42", "dedup_id": "welcome-42"},
        errors={
            429: "`queue_full`, `dedup_full` or `overloaded`: nothing was stored. Retry after "
            "`retry_after_ms`."
        },
    ),
    "GET /v1/queues/{name}/messages": OperationDoc(
        "Peeking is for inspection: it changes nothing, and returns no receipts. Pass `next` as "
        "`cursor` until it is null. A page can be short or empty before that, especially with "
        "`search`. A message of `Worker`, Django, Celery or Dramatiq also has a `task`.",
        {
            200: Reply(
                "The messages.",
                {
                    "items": [{**_STORED, "tries": 0, "deliveries": 0, "state": "ready"}],
                    "next": None,
                },
            )
        },
    ),
    "POST /v1/queues/{name}/withdraw": OperationDoc(
        "Use this to cancel messages that are no longer needed, by the ids that the send returned.",
        _SETTLED,
        request={"ids": ["7-1042"]},
        errors={
            409: "Usually `leased`: a consumer has the message. In a list, this is reported per "
            "item instead."
        },
    ),
    "POST /v1/queues/{name}/purge": OperationDoc(
        "Leased messages, the queue's own dead letters and its settings remain. In a dead-letter "
        "queue, the dead letters of other queues are ordinary messages, and are deleted.",
        {200: Reply("The messages were deleted.", {"count": 12})},
        request={},
    ),
    "GET /v1/queues/{name}/preview": OperationDoc(
        "Nothing is changed. The conditions are those of the operation, and without any, all "
        "messages or dead letters count. A count that needs a search stops after a second.",
        {
            200: Reply(
                "What the operation would do now.",
                {
                    "changed": {"waiting": 12},
                    "kept": {"dead": 1},
                    "is_complete": True,
                    "effect": "This deletes 12 waiting messages.",
                    "exceptions": ["Not deleted: 1 dead letter."],
                    "notes": ["This cannot be undone."],
                    "cutoff": "7-1042-61000",
                },
            )
        },
    ),
    "POST /v1/queues/{name}/receive": OperationDoc(
        "Delivery is at least once. Acknowledge each message after processing it. A "
        "message that is not settled within its visibility timeout is redelivered, so "
        "processing should be idempotent.",
        {
            200: Reply(
                "The leased messages, if any.",
                {
                    "messages": [
                        {
                            "id": "7-1042",
                            "receipt": _RECEIPT,
                            "deliveries": 1,
                            "redelivered": False,
                            "tries": 1,
                            "token": 2_081,
                            "body": _BODY,
                            "key": "user-42",
                        }
                    ]
                },
            )
        },
        request={"max": 10, "wait_ms": 20_000},
    ),
    "POST /v1/queues/{name}/ack": OperationDoc(
        "Acknowledge a message after it is fully processed, within its visibility timeout.",
        _SETTLED,
        request={"receipts": [_RECEIPT]},
        errors=_RECEIPT_ERRORS,
    ),
    "POST /v1/queues/{name}/nack": OperationDoc(
        "The delivery counts as an attempt. After `max_deliveries` attempts, the message "
        "becomes a dead letter.",
        _SETTLED,
        request={"receipts": [_RECEIPT], "delay_ms": 5_000, "reason": "mail server timed out"},
        errors=_RECEIPT_ERRORS,
    ),
    "POST /v1/queues/{name}/reject": OperationDoc(
        "Use this for a failure that a retry cannot fix, such as a malformed payload.",
        _SETTLED,
        request={"receipts": [_RECEIPT], "reason": "unknown template"},
        errors=_RECEIPT_ERRORS,
    ),
    "POST /v1/queues/{name}/release": OperationDoc(
        "Use this for messages that the consumer has not started on, for example at shutdown.",
        _SETTLED,
        request={"receipts": [_RECEIPT]},
        errors=_RECEIPT_ERRORS,
    ),
    "POST /v1/queues/{name}/extend": OperationDoc(
        "Send this periodically during long work. The receipts stay valid.",
        _SETTLED,
        request={"receipts": [_RECEIPT], "visibility_ms": 60_000},
        errors=_RECEIPT_ERRORS,
    ),
    "GET /v1/queues/{name}/dead": OperationDoc(
        "Pass `next` as `cursor` until it is null. With a filter, a page can be short or empty "
        "before that, because each request searches a limited number of dead letters. Messages "
        "that have moved to a `dead_letter_queue` are listed by that queue, with `source`.",
        {
            200: Reply(
                "One page of dead letters.",
                {
                    "items": [
                        {
                            **_STORED,
                            "tries": 5,
                            "deliveries": 5,
                            "dead_ms": 24_000,
                            "cause": "nacked",
                            "reason": "mail server timed out",
                        }
                    ],
                    "next": None,
                },
            )
        },
    ),
    "POST /v1/queues/{name}/pause": OperationDoc(
        "A consumer sends this when an API has responded with `Retry-After`. The pause is "
        "independent of the `paused` settings.",
        {204: Reply("The pause is in effect.")},
        request={"duration_ms": 1_000},
    ),
    "POST /v1/queues/{name}/resume": OperationDoc(
        "This changes neither the queue's `paused` setting nor the pauses of its keys.",
        {204: Reply("The queue has no timed pause.")},
    ),
    "GET /v1/queues/{name}/key": OperationDoc(
        "This scans the queue's index, so the counts of a busy queue are approximate.",
        {
            200: Reply(
                "The key's state.",
                {
                    **_OVERRIDE,
                    "ready": 40,
                    "leased": 5,
                    "delayed": 0,
                    "behind": 0,
                    "dead": 1,
                    "throttled_by": "key_max_in_flight",
                },
            )
        },
    ),
    "PATCH /v1/queues/{name}/key": OperationDoc(
        "Up to 1,000 keys of a queue can have such settings.",
        {204: Reply("The settings are in effect.")},
        request={"key": "acme", "max_in_flight": 5},
        errors={409: "`not_fair` or `too_many_keys`: nothing was changed."},
    ),
    "POST /v1/queues/{name}/key/purge": OperationDoc(
        "The key's leased messages, dead letters and settings remain.",
        {200: Reply("The messages were deleted.", {"count": 40})},
        request={"key": "acme"},
    ),
    "GET /v1/queues/{name}/overrides": OperationDoc(
        "The list includes keys that have no messages.",
        {200: Reply("All such keys.", {"items": [_OVERRIDE]})},
    ),
    "GET /v1/queues/{name}/keys": OperationDoc(
        "Only a fair queue ranks its keys.",
        {
            200: Reply(
                "The keys with the most ready and leased messages.",
                {
                    "items": [
                        {
                            "key": "acme",
                            "ready": 1_995,
                            "leased": 5,
                            "throttled_by": "key_max_in_flight",
                        }
                    ],
                    "total": 1,
                },
            )
        },
    ),
    "GET /v1/queues/{name}/dead/reasons": OperationDoc(
        "Reasons that differ only in numbers, UUIDs or hexadecimal ids form one group. The groups "
        "include the messages that other queues have moved to this queue as their "
        "`dead_letter_queue`.",
        {
            200: Reply(
                "The largest groups.",
                {
                    "items": [
                        {
                            "cause": "rejected",
                            "reason": "order * not found",
                            "example": "order 17 not found",
                            "source": None,
                            "count": 240,
                            "match": {"group": "5be0c1d24f9a7e36"},
                        }
                    ],
                    "other": 0,
                },
            )
        },
    ),
    "POST /v1/queues/{name}/dead/redrive": OperationDoc(
        "Use this once the cause of the failures is fixed.",
        {200: Reply("The dead letters were sent again.", {"count": 1})},
        request={"match": {"contains": "timed out"}},
    ),
    "POST /v1/queues/{name}/restore": OperationDoc(
        "`dss queue restore` calls this route with batches in an internal format. A retry adds no "
        "message twice.",
        {
            200: Reply(
                "The batch is stored durably.",
                {"incarnation": 7, "added": 16, "position": 16, "messages": 15, "dead": 1},
            )
        },
        request="(a MessagePack batch)",
    ),
    "POST /v1/queues/{name}/dead/drop": OperationDoc(
        "The dead letters are deleted permanently. Other messages are not affected.",
        {200: Reply("The dead letters were deleted.", {"count": 1})},
        request={"ids": ["7-1042"]},
    ),
    "GET /v1/queues:stream": STREAM,
    "GET /v1/ring": OperationDoc(
        "Consistent hashing assigns the partitions of a new cluster to the nodes whose tokens "
        "follow them on the ring. When nodes are added or removed, as few replicas as possible "
        "move, so a partition's `replicas` need not follow it on the ring.",
        {
            200: Reply(
                "The ring's parameters, and each node's share.",
                {
                    "partitions": 32,
                    "virtual_nodes": 128,
                    "load_percent_max": 125,
                    "nodes": [
                        {"id": "queue-1", "replicas": 32, "preferred_leader_of": 32, "leads": 32}
                    ],
                },
            )
        },
    ),
    "GET /v1/partitions": OperationDoc(
        "This is for diagnostics. Clients do not need it, because queue nodes forward requests. "
        "Without `detail`, a node knows the leaders of only those partitions that it stores, and "
        "gives `voters`, `missing` and `bytes` only for those that it leads.",
        {
            200: Reply(
                "All partitions.",
                {
                    "items": [
                        {
                            "partition": 0,
                            "group": 16,
                            "replicas": ["queue-2"],
                            "preferred_leader": "queue-2",
                            "leader": "queue-1",
                            "voters": ["queue-1"],
                            "missing": ["queue-2"],
                            "bytes": 768,
                            "position": 0.4172,
                            "moves": [
                                {
                                    "source": "queue-1",
                                    "target": "queue-2",
                                    "state": "copying",
                                    "progress": 0.6,
                                }
                            ],
                        }
                    ],
                    "next": None,
                },
            )
        },
    ),
}
