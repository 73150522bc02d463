"""What nodes can be asked for: one line for each operation of the streams, with its HTTP route.

Over a stream an operation is its name and its arguments. Over HTTP the arguments that the path
names go there, and the rest is the JSON body, unless `shape` says otherwise. A new operation is a
line here and a method that calls it.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import quote

from dss.base.names import has_dot_segment
from dss.client.transport import http_codecs
from dss.client.transport.http_codecs import Shape


class Operation(NamedTuple):
    """How it travels over HTTP, and what may be done when an answer is lost."""

    method: str
    path: str
    """`{name}` stands for the argument, percent-encoded."""
    idempotent: bool = False
    """Twice does no harm: what may have happened is asked for again. So is what carries a `seq` or
    a `dedup_id`: the nodes know it."""
    shape: Shape = http_codecs.JSON
    adjust_retried: Callable[[Any], Any] | None = None
    """What the answer's body means when an earlier try may have been carried out."""
    deletes: bool = False
    """404 then means that the earlier try did it."""
    by_query: str = ""
    """`path` for a name that no path carries safely, such as a URL; and for claims and tags: older
    nodes know `path`, and would carry it out without them."""

    def is_idempotent(self, args: dict[str, Any]) -> bool:
        """Whether it is asked for again when it may have happened: once is what it comes to."""
        return self.idempotent or "seq" in args or all("dedup_id" in m for m in _messages(args))

    def path_of(self, args: dict[str, Any]) -> str:
        """Percent-encoded, `/` included; what it names is taken out of `args`."""
        path = self.path
        if self.by_query and ("claim" in args or "tags" in args or has_dot_segment(args["key"])):
            path = self.by_query
        return _FIELD.sub(lambda field: quote(args.pop(field[1]), safe=""), path)


def _messages(args: dict[str, Any]) -> Sequence[dict[str, Any]]:
    """Those that it sends."""
    return args.get("messages", (args,))  # type: ignore[no-any-return]


_FIELD: Final = re.compile(r"\{(\w+)\}")


def _lock(op: str, *, idempotent: bool = False, method: str = "POST") -> Operation:
    return Operation(method, f"/v1/locks/{{name}}/{op}", idempotent)


LOCK: Final[Mapping[str, Operation]] = {
    "session.create": Operation("POST", "/v1/sessions"),
    "session.keepalive": Operation("POST", "/v1/sessions/{session}/keepalive", idempotent=True),
    "session.end": Operation("DELETE", "/v1/sessions/{session}", idempotent=True),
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


def _done_before(body: Any) -> Any:
    """An ack, nack or release that was repeated: a receipt that is no good any more was good the
    first time, or its lease was over, and then the message comes again as it would have anyway."""
    for result in body.get("results", ()):
        if result.get("code") == "stale_receipt":
            result["ok"] = True
    return body


QUEUE: Final[Mapping[str, Operation]] = {
    "queue.put": Operation("PUT", _QUEUE, idempotent=True, shape=http_codecs.SETTINGS),
    "queue.change": Operation("PATCH", _QUEUE, idempotent=True, shape=http_codecs.SETTINGS),
    "queue.get": Operation("GET", _QUEUE, idempotent=True),
    "send": Operation("POST", _QUEUE + "/messages", shape=http_codecs.MESSAGE),
    # What was on its way to this client comes again when its lease is over.
    "receive": Operation("POST", _QUEUE + "/receive", idempotent=True),
    "ack": Operation("POST", _QUEUE + "/ack", idempotent=True, adjust_retried=_done_before),
    "nack": Operation("POST", _QUEUE + "/nack", idempotent=True, adjust_retried=_done_before),
    "release": Operation("POST", _QUEUE + "/release", idempotent=True, adjust_retried=_done_before),
    "reject": Operation("POST", _QUEUE + "/reject", idempotent=True, adjust_retried=_done_before),
    "extend": Operation("POST", _QUEUE + "/extend", idempotent=True),
    # Not again: a message that is not there any more may have been delivered instead.
    "withdraw": Operation("POST", _QUEUE + "/withdraw"),
    # Nor what says how many there were: a repeat would count what the first try has left.
    "purge": Operation("POST", _QUEUE + "/purge"),
    "peek": Operation("GET", _QUEUE + "/messages", idempotent=True, shape=http_codecs.QUERY),
    "queue.stats": Operation("GET", _QUEUE + "/stats", idempotent=True),
    "queue.delete": Operation("DELETE", _QUEUE, idempotent=True, deletes=True),
    "dead.list": Operation("GET", _QUEUE + "/dead", idempotent=True, shape=http_codecs.QUERY),
    "dead.redrive": Operation("POST", _QUEUE + "/dead/redrive"),
    "dead.drop": Operation("POST", _QUEUE + "/dead/drop"),
}


def _cache(method: str, *, idempotent: bool = False) -> Operation:
    any_key = "/v1/cache:value?key={key}"
    return Operation(method, "/v1/cache/{key}", idempotent, http_codecs.VALUE, by_query=any_key)


CACHE: Final[Mapping[str, Operation]] = {
    "get": _cache("GET", idempotent=True),
    "set": _cache("PUT"),
    # A lost one is sent again: it is what forgets a value that is wrong by now.
    "delete": _cache("DELETE", idempotent=True),
    "get_many": Operation("POST", "/v1/cache:get", idempotent=True, shape=http_codecs.FOUND),
    "set_many": Operation("POST", "/v1/cache:set", shape=http_codecs.ITEMS),
    "delete_many": Operation("POST", "/v1/cache:delete", idempotent=True),
    # Not again: a claim that got lost with its answer would be waited for.
    "claim": Operation("POST", "/v1/cache:claim", shape=http_codecs.FOUND),
    "claim_back": _cache("DELETE", idempotent=True),
    "touch": Operation("POST", "/v1/cache:touch", idempotent=True),
    "incr": Operation("POST", "/v1/cache:incr"),
    "keys": Operation("GET", "/v1/cache:keys", idempotent=True, shape=http_codecs.QUERY),
    "delete_prefix": Operation("POST", "/v1/cache:delete-prefix", idempotent=True),
    "forget": Operation("POST", "/v1/cache:forget", idempotent=True),
}

OPERATIONS: Final = {"lock": LOCK, "queue": QUEUE, "cache": CACHE}
