"""The structs that hold an API operation's OpenAPI documentation, and some shared descriptions."""

from typing import Any, Final

import msgspec


class Reply(msgspec.Struct, frozen=True):
    """The OpenAPI description of one of a route's success responses."""

    description: str
    example: Any = None
    """An example of the JSON body, or None if the response has no JSON body."""


class OperationDoc(msgspec.Struct, frozen=True):
    """The OpenAPI description and examples of one route, in addition to its one-line summary."""

    description: str
    replies: dict[int, Reply]
    """The success responses, by status."""
    request: Any = None
    """An example of the request body: a JSON value, or text for a raw body."""
    errors: dict[int, str] = {}
    """This operation's own descriptions of error statuses, which override the defaults in
    ERRORS.
    """


INTRODUCTION: Final = """\
DSS provides distributed locks, durable queues and a coherent cache. Each service has its own \
nodes, and any node of a role accepts all requests for that service. A node of another role \
responds with 421 `wrong_role` and lists the right nodes in `urls`.

Bodies are JSON in UTF-8, except for a single cached value, which is the raw body. Unknown request \
fields are rejected. Fields that end in `_ms` are in milliseconds. Names in paths are \
percent-encoded (a slash is `%2F`).

If the cluster uses tokens, send `Authorization: Bearer <token>` with every request under `/v1`. \
Errors are `application/problem+json`: programs should read `code`, and people `detail`.

Every node also serves `/metrics` (Prometheus), `/openapi.json` and `/docs`, none of which \
needs a token. `/metrics` names only the queues that the caller may describe. The documents \
describe the routes of all roles, and an operation's `x-roles` lists the roles that serve it."""

ADMIN_NOTE: Final = "If the cluster uses tokens, this operation needs an admin token."

PATH_PARAMETERS: Final = {
    "locks/{name}": "The lock's name: up to 256 bytes of UTF-8, percent-encoded.",
    "sessions/{session}": "The session's id, as returned by `POST /v1/sessions`.",
    "queues/{name}": "The queue's name: up to 256 bytes of UTF-8, percent-encoded.",
    "cache/{key}": "The key: up to 256 bytes of UTF-8, percent-encoded. For a key with an empty, "
    "`.` or `..` segment, use the route that takes `?key=`.",
    "groups/{group_id}": "The id of the Raft group, as listed by `GET /v1/raft/status`.",
    "members/{node_id}": "The id of the lock node, such as `lock-4`.",
    "queue-nodes/{node_id}": "The id of the queue node, such as `queue-4`.",
}
"""The OpenAPI descriptions of path parameters. Each key includes the preceding path segment, as in
`locks/{name}`.
"""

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

ERRORS: Final = {
    400: "The URL or a header is too long or malformed, or the WebSocket handshake is invalid.",
    401: "`unauthenticated`: the bearer token is missing, unknown or expired.",
    403: "`forbidden`: the token's role or scope does not allow the operation or, in a cluster "
    "without tokens, a web page of another origin sent the request.",
    404: "The request names something that does not exist. The code `unknown_route` means that the "
    "path is wrong, for example because a slash in a name is not encoded.",
    409: "The current state does not allow the operation. `code` names the rule.",
    412: "`precondition_failed`: the value's version fails `If-Match` or `If-None-Match`.",
    413: "`too_large`: the body, or a value in it, exceeds its size limit.",
    421: "`wrong_role`: this node does not serve the route. Use one of the nodes in `urls`. "
    "`wrong_installation`: the header `DSS-Installation` names another installation.",
    422: "`invalid`: a parameter or field is missing, unknown or out of range. `detail` names it.",
    429: "A capacity limit was reached and nothing was changed. Retry after `retry_after_ms`.",
    500: "An internal error. The node's log has the cause.",
    503: "The service is unavailable, for example without a quorum, and nothing was changed. Retry "
    "after `retry_after_ms`, or on another node.",
    504: "`indeterminate`: the outcome is unknown, so the operation may have taken effect.",
}
"""The default description of each error status."""

STREAM: Final = OperationDoc(
    "The stream offers this service's operations with less overhead than HTTP. Each binary message "
    "is a msgpack array of requests. Responses can arrive in any order and carry the request's id. "
    "The manual's page on streams specifies the protocol.",
    {101: Reply("The connection is now a WebSocket.")},
)
"""The description that the WebSocket routes of all three services share."""
