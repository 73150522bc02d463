"""The OpenAPI descriptions and examples of the cache routes."""

from typing import Any, Final

from dss.server.api.http_server.reference.model import STREAM, OperationDoc, Reply

_VERSION: Final = 1_798_294_852_047_829
_WRITTEN: Final = {"version": _VERSION}
_MISSING: Final[dict[str, Any]] = {
    "ok": False,
    "key": "user:43",
    "code": "not_found",
    "message": "cache key 'user:43': no such key",
}
_KEYS: Final = {"keys": ["user:42", "user:43"]}
_BATCH_DONE: Final = "The batch was processed. Check each result's `ok`."
_NOT_FOUND: Final = {
    404: "`not_found`: the key has no value. The code `unknown_route` means that the path is wrong."
}
_NOT_MODIFIED: Final = Reply("The value's version matches `If-None-Match`, so the body is omitted.")
_PAIR: Final = {
    "state": "replicated",
    "primary": "redis-a",
    "standby_recorded": True,
    "term": 4,
    "servers": [
        {"name": "redis-a", "role": "primary", "keys": 52_000, "problem": ""},
        {"name": "redis-b", "role": "standby", "keys": 52_000, "problem": ""},
    ],
    "advice": "",
}
_STORE: Final = {
    "kind": "redis+pair",
    "reachable": True,
    "error": "",
    "used_bytes": 61_000_000,
    "limit_bytes": 268_435_456,
    "evicts": True,
    "writes_refused": 0,
    "losses": 0,
    "pair": _PAIR,
}

_GET: Final = OperationDoc(
    "Reads are coherent: once a write is acknowledged, no cache node returns the older value.",
    {
        200: Reply("The value, with the `Content-Type` that it was stored with."),
        304: _NOT_MODIFIED,
    },
    errors=_NOT_FOUND,
)
_HEAD: Final = OperationDoc(
    "Use this to check whether a key exists, or to read its version and TTL.",
    {200: Reply("The key has a value. The headers are the same as for GET."), 304: _NOT_MODIFIED},
    errors=_NOT_FOUND,
)
_PUT: Final = OperationDoc(
    "The body is the value: any bytes, up to 1 MiB, with any `Content-Type`, which reads return. "
    "For compare-and-swap, send the ETag of the last read in `If-Match`. To store a value only if "
    "the key has none, send `If-None-Match: *`.",
    {
        200: Reply("The value replaced an existing one.", _WRITTEN),
        201: Reply("The value was stored under a key that had none.", _WRITTEN),
    },
    request="Ada Lovelace",
    errors={
        412: "Nothing was stored. `precondition_failed`: the value's version fails `If-Match` "
        "or `If-None-Match`. `claim_ended`: the load lease in `claim` is no longer valid."
    },
)
_DELETE: Final = OperationDoc(
    "Once the response arrives, no cache node returns the deleted value.",
    {204: Reply("The value was deleted, or the load lease was released.")},
    errors=_NOT_FOUND,
)
_LINE: Final = OperationDoc(
    "This is for diagnostics. It does not load the value or change the key's state.",
    {
        200: Reply(
            "The key's coherence state, also if it has no value.",
            {
                "key": "user:42",
                "state": "S",
                "version": _VERSION,
                "home": "cache-2",
                "owner": None,
                "sharers": ["cache-1", "cache-2"],
                "phase": "",
                "epoch": 1,
                "lease_ms_left": 1_800,
                "node": "cache-1",
            },
        )
    },
)

OPERATIONS: Final = {
    "GET /v1/cache/{key}": _GET,
    "HEAD /v1/cache/{key}": _HEAD,
    "PUT /v1/cache/{key}": _PUT,
    "DELETE /v1/cache/{key}": _DELETE,
    "GET /v1/cache:value": _GET,
    "HEAD /v1/cache:value": _HEAD,
    "PUT /v1/cache:value": _PUT,
    "DELETE /v1/cache:value": _DELETE,
    "GET /v1/cache/{key}/line": _LINE,
    "GET /v1/cache:line": _LINE,
    "GET /v1/cache:stream": STREAM,
    "GET /v1/cache:stats": OperationDoc(
        "The figures cover only the responding node. Query each cache node for a cluster total.",
        {
            200: Reply(
                "This node's statistics.",
                {
                    "node": "cache-1",
                    "hits": 9_500,
                    "misses": 500,
                    "writes": 320,
                    "invalidations": 85,
                    "evictions": 0,
                    "lapsed": 0,
                    "hit_ratio": 0.95,
                    "lines": 410,
                    "bytes": 524_288,
                    "capacity_bytes": 67_108_864,
                    "states": {"I": 0, "S": 300, "E": 40, "M": 70, "I_S": 0, "I_M": 0, "S_M": 0},
                    "directory_lines": 260,
                    "open_requests": 0,
                    "memory": "redis",
                    "warnings": [],
                    "stands_in_for": [],
                    "homes": ["cache-1", "cache-2"],
                },
            )
        },
    ),
    "POST /v1/cache:get": OperationDoc(
        "Each key is read on its own, so the results are not a snapshot of a single moment.",
        {
            200: Reply(
                _BATCH_DONE,
                {
                    "results": [
                        {
                            "ok": True,
                            "key": "user:42",
                            "version": _VERSION,
                            "value": "Ada Lovelace",
                            "content_type": "text/plain; charset=utf-8",
                        },
                        _MISSING,
                    ]
                },
            )
        },
        request=_KEYS,
    ),
    "POST /v1/cache:set": OperationDoc(
        "The batch is not a transaction: some values can be stored while others fail.",
        {200: Reply(_BATCH_DONE, {"results": [{"ok": True, "key": "user:42", **_WRITTEN}]})},
        request={
            "items": [
                {"key": "user:42", "value": "Ada Lovelace", "ttl_ms": 60_000, "tags": ["users"]}
            ]
        },
    ),
    "POST /v1/cache:delete": OperationDoc(
        "Each key is deleted on its own. A key that has no value is reported as `not_found`.",
        {
            200: Reply(
                _BATCH_DONE, {"results": [{"ok": True, "key": "user:42", "version": 0}, _MISSING]}
            )
        },
        request=_KEYS,
    ),
    "POST /v1/cache:incr": OperationDoc(
        "A counter is a signed 64-bit integer, stored as decimal text. Without "
        "`request_id`, a retry after a 504 can add `delta` twice. The example counts "
        "requests in a one-minute window.",
        {200: Reply("The counter was updated.", {"value": 17, **_WRITTEN})},
        request={"key": "requests:user:42", "delta": 1, "ttl_ms": 60_000, "ttl_from": "created"},
        errors=_NOT_FOUND
        | {
            409: "This attempt had no effect, because its `request_id` cannot be checked: "
            "`request_id_expired`."
        },
    ),
    "POST /v1/cache:touch": OperationDoc(
        "The new TTL replaces the old one, so it can shorten or extend the value's lifetime.",
        {200: Reply("The TTL was set.", _WRITTEN)},
        request={"key": "user:42", "ttl_ms": 300_000},
        errors=_NOT_FOUND,
    ),
    "POST /v1/cache:claim": OperationDoc(
        "This prevents a cache stampede. If the response has a `claim`, load the value "
        "and store it with `PUT /v1/cache:value?key=…&claim=…`. Otherwise, use the "
        "returned value. If there is neither a value nor a `claim`, the wait timed out or "
        "the other client's load failed: load the value, but do not store it.",
        {
            200: Reply(
                "The value, a load lease, both or neither. The example is a miss with a lease.",
                {
                    "version": 0,
                    "content_type": "",
                    "ttl_ms": None,
                    "claim": "1798294852047829",
                    "value": None,
                    "value_base64": None,
                },
            )
        },
        request={"key": "user:42", "load_ms": 5_000},
    ),
    "POST /v1/cache:wait": OperationDoc(
        "The response names the keys to read. If it is empty, send the request again, or read the "
        "keys to confirm that nothing has changed. A delete does not end the wait.",
        {200: Reply("A key is ready, or the wait has ended.", {"ready": ["user:42"]})},
        request={"keys": {"user:42": 0, "user:43": _VERSION}, "wait_ms": 1_000},
    ),
    "POST /v1/cache:forget": OperationDoc(
        "Once the response arrives, no cache node returns a value that had one of the "
        "tags. The time taken does not depend on the number of values.",
        {200: Reply("The tags were invalidated.", {})},
        request={"tags": ["users"]},
    ),
    "POST /v1/cache:check-tag": OperationDoc(
        "Send the `tag_check` of a 503 to the `home` that it names, and repeat the refused request "
        "with the result. Never use the result for another request, because it would miss later "
        "invalidations.",
        {200: Reply("The tag's state.", {"state": "k6V1c2VycxER"})},
        request={"tag": "users", "generation": 17},
    ),
    "GET /v1/cache:keys": OperationDoc(
        "Pass `next` as `after` until it is null. A key that is written or deleted during "
        "the listing may be missed, and a key can appear twice.",
        {200: Reply("One page of keys.", {**_KEYS, "next": None})},
    ),
    "POST /v1/cache:export": OperationDoc(
        "`dss backup` uses this route. If the values are large, the response covers only the first "
        "keys.",
        {200: Reply("A msgpack array as `application/octet-stream`, with nil for a missing key.")},
        request={"keys": ["celery/revoked"]},
    ),
    "POST /v1/backups/holds": OperationDoc(
        "`dss backup` uses this route. All holds expire a minute after the last request.",
        {200: Reply("The holds after the change.", {"holds": 0, "copies": 0})},
        request={"delta": 0},
    ),
    "POST /v1/backups/copies": OperationDoc(
        "`dss backup` uses this route. The response may cover only the first copies.",
        {200: Reply("An array like that of `POST /v1/cache:export`. Each value encodes a copy.")},
        request={"after": 0, "through": 1},
    ),
    "POST /v1/cache:delete-prefix": OperationDoc(
        "Repeat the request with `next` as `after` until it is null. The first page also "
        "ends the load leases of all keys with the prefix.",
        {200: Reply("One page of keys was deleted.", {"deleted": 2, "next": None})},
        request={"prefix": "user:"},
    ),
    "GET /v1/store": OperationDoc(
        "The node responds from its latest checks, so this also works while the store is down, the "
        "node is not ready, or the lock nodes have no quorum.",
        {200: Reply("The store as this node sees it.", _STORE)},
    ),
    "POST /v1/store/adopt": OperationDoc(
        "The request first waits some seconds to check that the other installation has stopped. It "
        "does nothing if this cluster already uses the store.",
        {200: Reply("The store is this cluster's.", {"installation": "5f3a9c0e7b21d846"})},
        request={"installation": "5f3a9c0e7b21d846"},
        errors={409: "The store is unreachable, in use, or has another owner (`not_adopted`)."},
    ),
    "POST /v1/store/promote": OperationDoc(
        "Without `force`, this is a planned switchover to the standby, which loses no write. Any "
        "change of roles needs a quorum of the lock nodes.",
        {200: Reply("The server is the primary.", _PAIR)},
        request={"server": "redis-a"},
        errors={
            409: "The promotion could lose writes, or the store is not a pair (`not_a_pair`).",
            503: "The server or the lock nodes do not respond. Check the roles before you retry.",
        },
    ),
}
