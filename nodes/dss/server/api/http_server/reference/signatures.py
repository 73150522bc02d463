"""What a client generator needs to know about each route: its name, and its parameters' types.

Importing this module imports the code of all three services.
"""

from __future__ import annotations

from typing import Any, Final

import msgspec

from dss.server.api.cache import schemas as cache
from dss.server.api.queues import browsing, controls
from dss.server.api.queues.listing import ListRequest
from dss.server.api.queues.workers import QueueFilter
from dss.server.core.locks.commands import ListLocks

OCTETS: Final = "application/octet-stream"
ANY_MEDIA_TYPE: Final = (OCTETS, "*/*")
"""The media types of a cached value. Generators skip an operation that has only the wildcard."""


class Signature(msgspec.Struct, frozen=True):
    """The operation id of a route, and the types that its `Route` struct does not have."""

    id: str
    """A verb and its object. Generated clients use it as a method name, so it must never change."""
    query: type[msgspec.Struct] | dict[str, Any] = {}
    """The struct that the handler parses the query with, or else each parameter's type by name."""
    headers: tuple[str, ...] = ()
    """The headers of a success response, as keys of RESPONSE_HEADERS."""
    media_types: tuple[str, ...] = ()
    """The media types of a response that is not JSON. Generators use the first."""

    def query_types(self) -> dict[str, Any]:
        if isinstance(self.query, dict):
            return self.query
        return {field.encode_name: field.type for field in msgspec.structs.fields(self.query)}


RESPONSE_HEADERS: Final[dict[str, tuple[type, str]]] = {
    "ETag": (str, "The value's version in quotes, for `If-Match`. Absent if there is no value."),
    "DSS-TTL-MS": (int, "The value's remaining TTL in ms. Absent if it never expires."),
    "DSS-Cluster-Id": (str, "The id of the cluster."),
    "DSS-Index": (int, "The log index of the state."),
    "DSS-Log-Ms": (int, "The log time of the state, in ms."),
    "DSS-SHA256": (str, "The digest of the body, in hexadecimal."),
    "Retry-After": (int, "`retry_after_ms` in whole seconds, if the error has that field."),
}
"""The type and the description of each response header."""


def _value_routes(path: str, suffix: str, key: dict[str, Any]) -> dict[str, Signature]:
    """Return the signatures of the routes for one cached value, which has any media type."""
    metadata = ("ETag", "DSS-TTL-MS")
    read = key | {"peek": bool, "tag_state": cache.TagStates}
    write = key | {
        "tag": cache.Tags,
        "claim": str,
        "ttl_ms": cache.Ttl,
        "tag_state": cache.TagStates,
    }
    delete = key | {"claim": str, "failed": bool}
    return {
        f"GET {path}": Signature(f"get_value{suffix}", read, metadata, ANY_MEDIA_TYPE),
        f"HEAD {path}": Signature(f"check_value{suffix}", read, metadata),
        f"PUT {path}": Signature(f"set_value{suffix}", write, ("ETag",)),
        f"DELETE {path}": Signature(f"delete_value{suffix}", delete),
    }


SIGNATURES: Final = {
    "POST /v1/sessions": Signature("create_session"),
    "GET /v1/sessions/{session}": Signature("get_session"),
    "POST /v1/sessions/{session}/keepalive": Signature("keep_session_alive"),
    "DELETE /v1/sessions/{session}": Signature("end_session"),

    "POST /v1/locks/{name}/acquire": Signature("acquire_lock"),
    "POST /v1/locks:acquire": Signature("acquire_locks"),
    "POST /v1/locks/{name}/release": Signature("release_lock"),
    "POST /v1/locks/{name}/upgrade": Signature("upgrade_lock"),
    "POST /v1/locks/{name}/downgrade": Signature("downgrade_lock"),
    "POST /v1/locks/{name}/confirm": Signature("confirm_grant"),
    "POST /v1/locks/{name}/cancel": Signature("cancel_lock_wait"),
    "POST /v1/locks/{name}/verify": Signature("verify_fencing_token"),
    "POST /v1/locks/{name}/break": Signature("force_release_holders"),
    "DELETE /v1/locks/{name}": Signature("force_release_lock", {"reason": str}),
    "GET /v1/locks/{name}": Signature("get_lock"),
    "GET /v1/locks/{name}/explain": Signature("explain_lock"),
    "GET /v1/locks/{name}/history": Signature("get_lock_history"),
    "GET /v1/locks": Signature("list_locks", ListLocks),
    "GET /v1/locks:waits": Signature("get_wait_graph"),
    "GET /v1/locks:events": Signature(
        "follow_lock_events", {"prefix": str, "since": int, "reconnect": bool},
        media_types=("text/event-stream",),
    ),
    "GET /v1/locks:stream": Signature("open_lock_stream"),

    "PUT /v1/queues/{name}": Signature("replace_queue_settings"),
    "PATCH /v1/queues/{name}": Signature("create_or_update_queue"),
    "GET /v1/queues/{name}": Signature("get_queue"),
    "DELETE /v1/queues/{name}": Signature("delete_queue"),
    "GET /v1/queues": Signature("list_queues", ListRequest),
    "GET /v1/queues/{name}/consumers": Signature("list_consumers"),
    "GET /v1/queues/{name}/stats": Signature("get_queue_stats"),
    "GET /v1/queues/{name}/history": Signature("get_queue_history"),
    "POST /v1/queues/{name}/messages": Signature("send_messages"),
    "GET /v1/queues/{name}/messages": Signature("peek_messages", browsing.PeekRequest),
    "POST /v1/queues/{name}/withdraw": Signature("withdraw_messages"),
    "POST /v1/queues/{name}/purge": Signature("purge_queue"),
    "POST /v1/queues/{name}/receive": Signature("receive_messages"),
    "POST /v1/queues/{name}/ack": Signature("ack_messages"),
    "POST /v1/queues/{name}/nack": Signature("nack_messages"),
    "POST /v1/queues/{name}/reject": Signature("reject_messages"),
    "POST /v1/queues/{name}/release": Signature("release_messages"),
    "POST /v1/queues/{name}/extend": Signature("extend_leases"),
    "POST /v1/queues/{name}/pause": Signature("pause_queue"),
    "POST /v1/queues/{name}/resume": Signature("resume_queue"),
    "GET /v1/queues/{name}/key": Signature("get_key_stats", controls.KeyRequest),
    "PATCH /v1/queues/{name}/key": Signature("change_key"),
    "POST /v1/queues/{name}/key/purge": Signature("purge_key"),
    "GET /v1/queues/{name}/overrides": Signature("list_key_overrides"),
    "GET /v1/queues/{name}/keys": Signature("list_busiest_keys", browsing.KeysRequest),
    "GET /v1/queues/{name}/dead": Signature("list_dead_letters", browsing.DeadPageRequest),
    "GET /v1/queues/{name}/dead/reasons": Signature(
        "list_dead_letter_reasons", browsing.ReasonsRequest
    ),
    "POST /v1/queues/{name}/dead/redrive": Signature("redrive_dead_letters"),
    "POST /v1/queues/{name}/restore": Signature("restore_queue"),
    "POST /v1/queues/{name}/dead/drop": Signature("drop_dead_letters"),
    "POST /v1/queues/{name}/promote": Signature("promote_messages"),
    "POST /v1/queues/{name}/interrupt": Signature("interrupt_task"),
    "POST /v1/queues/{name}/heartbeat": Signature("send_heartbeat"),
    "GET /v1/queues:workers": Signature("list_workers", QueueFilter),
    "GET /v1/queues:running": Signature("list_running_tasks", QueueFilter),
    "GET /v1/queues:finished": Signature("list_finished_tasks", QueueFilter),
    "GET /v1/queues:stream": Signature("open_queue_stream"),
    "GET /v1/ring": Signature("get_ring", {"detail": bool}),
    "GET /v1/partitions": Signature("list_partitions", {"detail": bool}),

    **_value_routes("/v1/cache/{key}", "", {}),
    **_value_routes("/v1/cache:value", "_by_query", {"key": cache.Key}),
    "GET /v1/cache/{key}/line": Signature("get_cache_line"),
    "GET /v1/cache:line": Signature("get_cache_line_by_query", {"key": cache.Key}),
    "POST /v1/cache:get": Signature("get_values"),
    "POST /v1/cache:set": Signature("set_values"),
    "POST /v1/cache:delete": Signature("delete_values"),
    "POST /v1/cache:incr": Signature("increment_counter"),
    "POST /v1/cache:touch": Signature("set_ttl"),
    "POST /v1/cache:check-tag": Signature("check_tag"),
    "POST /v1/cache:claim": Signature("claim_load_lease"),
    "POST /v1/cache:wait": Signature("wait_for_values"),
    "POST /v1/cache:forget": Signature("invalidate_tags"),
    "GET /v1/cache:keys": Signature("list_keys", cache.ListKeys),
    "POST /v1/cache:delete-prefix": Signature("delete_prefix"),
    "POST /v1/cache:export": Signature("export_values", media_types=(OCTETS,)),
    "GET /v1/cache:stats": Signature("get_cache_stats"),
    "GET /v1/cache:stream": Signature("open_cache_stream"),
    "GET /v1/store": Signature("get_store"),
    "POST /v1/store/adopt": Signature("adopt_store"),
    "POST /v1/store/promote": Signature("promote_store_server"),

    "GET /healthz": Signature("check_liveness"),
    "GET /readyz": Signature("check_readiness"),
    "GET /v1/cluster": Signature("get_cluster"),
    "GET /v1/node": Signature("get_node_status", {"since_ms": int}),
    "GET /v1/raft/status": Signature("get_raft_status"),
    "GET /v1/raft/events": Signature("list_raft_events", {"group_id": int, "since_ms": int}),
    "POST /v1/raft/events": Signature("record_restart"),
    "POST /v1/raft/backoff": Signature("withdraw_candidacy"),
    "POST /v1/raft/transfer": Signature("transfer_leadership"),
    "GET /v1/raft/groups/{group_id}/state": Signature(
        "export_group_state", {"backup": str}, media_types=(OCTETS,),
        headers=("DSS-Cluster-Id", "DSS-Index", "DSS-Log-Ms", "DSS-SHA256"),
    ),
    "GET /v1/raft/groups/{group_id}/payloads": Signature(
        "export_payloads", {"after": int, "through": int, "backup": str},
        headers=("DSS-Cluster-Id",), media_types=(OCTETS,),
    ),
    "DELETE /v1/raft/groups/{group_id}/hold": Signature("release_payload_hold", {"backup": str}),
    "GET /v1/raft/members": Signature("list_members"),
    "POST /v1/raft/members": Signature("add_member"),
    "DELETE /v1/raft/members/{node_id}": Signature("remove_member"),
    "GET /v1/queue-nodes": Signature("list_queue_nodes"),
    "POST /v1/queue-nodes": Signature("add_queue_node"),
    "POST /v1/queue-nodes/{node_id}/remove": Signature("remove_queue_node"),
    "POST /v1/queue-nodes/{node_id}/replace": Signature("replace_queue_node"),
}  # fmt: skip
"""The signature of each route, by method and path."""
