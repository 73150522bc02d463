"""The table of all operations that the SDK sends, each with its HTTP route and its retry rules.

Over the WebSocket, a request is an operation's name and its arguments. Over HTTP, the arguments
named in the path go into the URL, and the codec turns the rest into the body or the query. To add
an operation, add a row here and a method that calls it.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from dss.base.limits import SWEEP_WAIT_MS, TASK_SEARCH_MS
from dss.base.names import has_dot_segment
from dss.base.overload import BACKLOG_OP
from dss.client.transport import http_codecs
from dss.client.transport.http_codecs import Codec

URGENT_OPS: Final = frozenset(
    (
        *("session.keepalive", "session.end", "release", "downgrade", "confirm"),
        *("ack", "nack", "reject", "extend"),
        *("claim_back", "near_renew", "near_gone"),
        *("session.get", "queue.stats", "homes", BACKLOG_OP),
    )
)
"""The operations that never wait behind others. They keep or end a lease, or they are the probes by
which a client tells a busy node from a faulty one. A test compares them with the server's records.
"""


class Operation(NamedTuple):
    """One operation: how it is sent over HTTP, and whether it may be retried."""

    method: str
    path: str
    """The route. `{name}` is replaced by the percent-encoded argument of that name."""
    idempotent: bool = False
    """True if executing the operation twice is harmless, so it can be retried after a lost
    response.
    """
    codec: Codec = http_codecs.JSON
    adjust_retried: Callable[[Any], Any] | None = None
    """Corrects the response to a retry if the first attempt may have been executed. For example, it
    turns `stale_receipt` on a retried ack into a success.
    """
    deletes: bool = False
    """True if a 404 on a retry means that the earlier attempt succeeded."""
    by_query: str = ""
    """An alternative route that puts the cache key in the query string, for keys that are unsafe in
    a path, such as URLs. Requests with `claim` or `tags` use it too, because on the normal route an
    older node would silently ignore those arguments.
    """
    wait_ms: int = 0
    """How much longer than an ordinary request the operation may take."""

    def is_idempotent(self, args: dict[str, Any]) -> bool:
        """Return True if this request can be retried after an unknown outcome.

        That holds for idempotent operations, and for any request with a `seq`, `request_id` or
        `dedup_id`, by which the nodes deduplicate it.
        """
        return (
            self.idempotent
            or "seq" in args
            or "request_id" in args
            or all("dedup_id" in m for m in _messages(args))
        )

    def path_of(self, args: dict[str, Any]) -> str:
        """Return the percent-encoded URL path, and remove from `args` the values put into it."""
        path = self.path
        if self.by_query and ("claim" in args or "tags" in args or has_dot_segment(args["key"])):
            path = self.by_query
        return _FIELD.sub(lambda field: quote(args.pop(field[1]), safe=""), path)


def _messages(args: dict[str, Any]) -> Sequence[dict[str, Any]]:
    """Return the messages in a send request. For a single message, that is `(args,)`."""
    return args.get("messages", (args,))  # type: ignore[no-any-return]


_FIELD: Final = re.compile(r"\{(\w+)\}")


def _lock(op: str, *, idempotent: bool = False, method: str = "POST") -> Operation:
    return Operation(method, f"/v1/locks/{{name}}/{op}", idempotent)


LOCK: Final[Mapping[str, Operation]] = {
    "session.create": Operation("POST", "/v1/sessions"),
    "session.keepalive": Operation("POST", "/v1/sessions/{session}/keepalive", idempotent=True),
    "session.end": Operation("DELETE", "/v1/sessions/{session}", idempotent=True),
    "session.get": Operation("GET", "/v1/sessions/{session}", idempotent=True),
    "acquire_many": Operation("POST", "/v1/locks:acquire"),
    "acquire": _lock("acquire"),
    "release": _lock("release"),
    "upgrade": _lock("upgrade"),
    "downgrade": _lock("downgrade"),
    "confirm": _lock("confirm", idempotent=True),
    "cancel": _lock("cancel", idempotent=True),
    "verify": _lock("verify", idempotent=True),
    "get": Operation("GET", "/v1/locks/{name}", idempotent=True),
    "explain": _lock("explain", idempotent=True, method="GET"),
    "history": _lock("history", idempotent=True, method="GET"),
}

_QUEUE: Final = "/v1/queues/{queue}"


def _mark_resent(body: Any) -> Any:
    """Note that a message which is reported as a duplicate may have matched its first attempt."""
    return {**body, "resent": True} if body.get("duplicate") else body


def _accept_stale_receipts(body: Any) -> Any:
    """Count stale receipts as successes in the response to a retried ack, nack, release or reject.

    A receipt is stale on a retry for one of two reasons. Either the first attempt succeeded, or the
    message's lease had expired. In the second case the message will be redelivered anyway, so an
    error would not help the caller.
    """
    for result in body.get("results", ()):
        if result.get("code") == "stale_receipt":
            result["ok"] = True
    return body


QUEUE: Final[Mapping[str, Operation]] = {
    "queue.put": Operation("PUT", _QUEUE, idempotent=True, codec=http_codecs.SETTINGS),
    "queue.change": Operation("PATCH", _QUEUE, idempotent=True, codec=http_codecs.SETTINGS),
    "queue.list": Operation("GET", "/v1/queues", idempotent=True),
    "queue.get": Operation("GET", _QUEUE, idempotent=True),
    "send": Operation(
        "POST", _QUEUE + "/messages", codec=http_codecs.MESSAGE, adjust_retried=_mark_resent
    ),
    # Messages in a lost response are redelivered after their visibility timeout.
    "receive": Operation("POST", _QUEUE + "/receive", idempotent=True),
    "ack": Operation(
        "POST",
        _QUEUE + "/ack",
        idempotent=True,
        codec=http_codecs.SETTLEMENT,
        adjust_retried=_accept_stale_receipts,
    ),
    "nack": Operation(
        "POST", _QUEUE + "/nack", idempotent=True, adjust_retried=_accept_stale_receipts
    ),
    "release": Operation(
        "POST", _QUEUE + "/release", idempotent=True, adjust_retried=_accept_stale_receipts
    ),
    "reject": Operation(
        "POST",
        _QUEUE + "/reject",
        idempotent=True,
        codec=http_codecs.SETTLEMENT,
        adjust_retried=_accept_stale_receipts,
    ),
    "extend": Operation("POST", _QUEUE + "/extend", idempotent=True),
    # Not idempotent: on a retry, a missing message may have been withdrawn or delivered.
    "withdraw": Operation("POST", _QUEUE + "/withdraw"),
    # Not idempotent: a retry would count only the messages that the first attempt left.
    "purge": Operation("POST", _QUEUE + "/purge", wait_ms=SWEEP_WAIT_MS),
    "peek": Operation("GET", _QUEUE + "/messages", idempotent=True, codec=http_codecs.QUERY),
    "pause": Operation("POST", _QUEUE + "/pause", idempotent=True),
    "promote": Operation("POST", _QUEUE + "/promote", idempotent=True),
    "resume": Operation("POST", _QUEUE + "/resume", idempotent=True),
    "key.stats": Operation(
        "GET", _QUEUE + "/key", idempotent=True, codec=http_codecs.QUERY, wait_ms=SWEEP_WAIT_MS
    ),
    "key.change": Operation("PATCH", _QUEUE + "/key", idempotent=True),
    "key.purge": Operation("POST", _QUEUE + "/key/purge", wait_ms=SWEEP_WAIT_MS),
    "queue.overrides": Operation("GET", _QUEUE + "/overrides", idempotent=True),
    "queue.stats": Operation("GET", _QUEUE + "/stats", idempotent=True),
    "queue.keys": Operation("GET", _QUEUE + "/keys", idempotent=True, codec=http_codecs.QUERY),
    "queue.consumers": Operation("GET", _QUEUE + "/consumers", idempotent=True),
    "queue.delete": Operation("DELETE", _QUEUE, idempotent=True, deletes=True),
    # Not idempotent: a retry would count the finished tasks twice.
    "heartbeat": Operation("POST", _QUEUE + "/heartbeat"),
    "task.status": Operation(
        "GET",
        _QUEUE + "/tasks/status",
        idempotent=True,
        codec=http_codecs.QUERY,
        wait_ms=TASK_SEARCH_MS,
    ),
    "task.result": Operation(
        "GET",
        _QUEUE + "/tasks/result",
        idempotent=True,
        codec=http_codecs.QUERY,
        wait_ms=TASK_SEARCH_MS,
    ),
    "task.cancel": Operation(
        "POST", _QUEUE + "/tasks/cancel", idempotent=True, wait_ms=TASK_SEARCH_MS
    ),
    # Not idempotent: a retry would count only the tasks that the first attempt left.
    "task.cancel_many": Operation("POST", _QUEUE + "/tasks/cancel-many", wait_ms=SWEEP_WAIT_MS),
    "task.rerun": Operation("POST", _QUEUE + "/tasks/rerun", wait_ms=TASK_SEARCH_MS),
    "task.history": Operation(
        "GET", _QUEUE + "/tasks/history", idempotent=True, codec=http_codecs.QUERY
    ),
    "run.read": Operation("POST", _QUEUE + "/runs/read", idempotent=True),
    "run.record": Operation("POST", _QUEUE + "/runs/record", idempotent=True),
    "run.signal": Operation("POST", _QUEUE + "/runs/signal"),
    "schedule.set": Operation("PUT", _QUEUE + "/schedule", idempotent=True),
    "schedule.get": Operation(
        "GET", _QUEUE + "/schedule", idempotent=True, codec=http_codecs.QUERY
    ),
    "schedule.list": Operation(
        "GET", _QUEUE + "/schedules", idempotent=True, codec=http_codecs.QUERY
    ),
    "schedule.pause": Operation("POST", _QUEUE + "/schedule/pause", idempotent=True),
    "schedule.resume": Operation("POST", _QUEUE + "/schedule/resume", idempotent=True),
    "schedule.run": Operation("POST", _QUEUE + "/schedule/run"),
    "schedule.delete": Operation(
        "POST", _QUEUE + "/schedule/delete", idempotent=True, deletes=True
    ),
    "dead.list": Operation("GET", _QUEUE + "/dead", idempotent=True, codec=http_codecs.QUERY),
    "dead.redrive": Operation("POST", _QUEUE + "/dead/redrive", wait_ms=SWEEP_WAIT_MS),
    "dead.drop": Operation("POST", _QUEUE + "/dead/drop", wait_ms=SWEEP_WAIT_MS),
}


def _cache(method: str, *, idempotent: bool = False) -> Operation:
    any_key = "/v1/cache:value?key={key}"
    return Operation(method, "/v1/cache/{key}", idempotent, http_codecs.VALUE, by_query=any_key)


CACHE: Final[Mapping[str, Operation]] = {
    "get": _cache("GET", idempotent=True),
    "set": _cache("PUT"),
    # A lost delete must be retried, or an outdated value would stay cached.
    "delete": _cache("DELETE", idempotent=True),
    "get_many": Operation("POST", "/v1/cache:get", idempotent=True, codec=http_codecs.FOUND),
    "set_many": Operation("POST", "/v1/cache:set", codec=http_codecs.ITEMS),
    "delete_many": Operation("POST", "/v1/cache:delete", idempotent=True),
    # Not idempotent: a retry would wait for the load lease that the lost response granted.
    "claim": Operation("POST", "/v1/cache:claim", codec=http_codecs.FOUND),
    "claim_back": _cache("DELETE", idempotent=True),
    "wait": Operation("POST", "/v1/cache:wait", idempotent=True),
    "touch": Operation("POST", "/v1/cache:touch", idempotent=True),
    "incr": Operation("POST", "/v1/cache:incr"),
    "keys": Operation("GET", "/v1/cache:keys", idempotent=True, codec=http_codecs.QUERY),
    "delete_prefix": Operation("POST", "/v1/cache:delete-prefix", idempotent=True),
    "check_tag": Operation("POST", "/v1/cache:check-tag", idempotent=True),
    "forget": Operation("POST", "/v1/cache:forget", idempotent=True),
}

OPERATIONS: Final = {"lock": LOCK, "queue": QUEUE, "cache": CACHE}
