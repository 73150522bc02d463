"""Translates requests and responses between the WebSocket protocol's form and the HTTP API's."""

import base64
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple
from urllib.parse import urlencode

import msgspec

from dss.base.errors import Conflict

BYTES_TYPE: Final = "application/octet-stream"
TEXT_TYPE: Final = "text/plain; charset=utf-8"
"""The content type that a node assumes for a cache value sent in the JSON field `value`. For
`value_base64`, it assumes BYTES_TYPE.
"""


class Parts(NamedTuple):
    """The body, headers and query string of an HTTP request."""

    data: bytes | None = None
    headers: Mapping[str, str] = {}
    query: str = ""


class Reply(NamedTuple):
    """An HTTP response."""

    status: int
    headers: Mapping[str, str]
    data: bytes


class Codec(NamedTuple):
    """Translates one operation to and from HTTP.

    `encode` builds the HTTP request from the operation's arguments. `decode` converts the HTTP
    response to the body that the WebSocket protocol would have returned.
    """

    encode: Callable[[dict[str, Any]], Parts]
    decode: Callable[[Reply], Any]


def _json(body: Any) -> Parts:
    return Parts(msgspec.json.encode(body), {"Content-Type": "application/json"})


def _json_body(reply: Reply) -> Any:
    return msgspec.json.decode(reply.data) if reply.data else {}


def _messages(args: dict[str, Any]) -> Parts:
    """Encode the HTTP request that sends one queue message, or a batch of them."""
    if "messages" in args:
        return _json({"messages": [_message(one) for one in args["messages"]]})
    for form in ("json", "bytes"):
        if f"bodies_{form}" in args:
            bodies = args[f"bodies_{form}"]
            return _messages({"messages": [{f"body_{form}": one} for one in bodies]})
    return _json(_message(args))


def _message(args: dict[str, Any]) -> dict[str, Any]:
    """Convert one message for a JSON request: embed a JSON body, and Base64-encode bytes."""
    body = dict(args)
    if "body_json" in body:
        body["body"] = msgspec.Raw(body.pop("body_json"))
    if "body_bytes" in body:
        body["body_base64"] = base64.b64encode(body.pop("body_bytes")).decode()
    return body


def _settlement(args: dict[str, Any]) -> Parts:
    """Encode an ack or a reject, with the JSON of its results embedded."""
    if "results" not in args:
        return _json(args)
    results = [None if item is None else dict(item) for item in args["results"]]
    for item in filter(None, results):
        item["value"] = msgspec.Raw(item.pop("value_json"))
    return _json({**args, "results": results})


def _query(args: dict[str, Any]) -> Parts:
    """Encode the arguments as a query string."""
    return Parts(query=urlencode(args))


def _value(args: dict[str, Any]) -> Parts:
    """Encode a single-key cache request, with the value, if any, as the HTTP body."""
    if "request_id" in args:  # The node would ignore it in a query, and execute a retry again.
        raise Conflict("feature_level", "a PUT request cannot have a request_id")
    headers = {"Content-Type": args["content_type"]} if "content_type" in args else {}
    for name, header in (("if_match", "If-Match"), ("if_none_match", "If-None-Match")):
        if name in args:
            headers[header] = ", ".join(each if each == "*" else f'"{each}"' for each in args[name])
    query: list[tuple[str, Any]] = []
    query += [(name, args[name]) for name in ("ttl_ms", "claim", "failed") if name in args]
    query += [("tag", tag) for tag in args.get("tags", ())]
    query += [("tag_state", state) for state in args.get("tag_states", ())]
    return Parts(args.get("value"), headers, urlencode(query))


def _items(args: dict[str, Any]) -> Parts:
    """Encode a cache `set_many` request as JSON, omitting content types that the node can infer."""
    return _json({"items": [_item(one) for one in args["items"]]})


def _item(args: dict[str, Any]) -> dict[str, Any]:
    body = dict(args)
    value, kind = body.pop("value"), body["content_type"]
    if kind == BYTES_TYPE:
        body["value_base64"] = base64.b64encode(value).decode()
    else:
        body["value"] = value.decode()
    if kind in (BYTES_TYPE, TEXT_TYPE):
        del body["content_type"]
    return body


def _value_body(reply: Reply) -> Any:
    version = reply.headers.get("ETag", "").strip('W/"')
    ttl_ms = reply.headers.get("DSS-TTL-MS", "")
    return {
        "value": reply.data,
        "content_type": reply.headers.get("Content-Type", ""),
        "version": int(version) if version.isdigit() else 0,
        "ttl_ms": int(ttl_ms) if ttl_ms.isdigit() else None,
    }


def _found_body(reply: Reply) -> Any:
    """Decode a response with one or many cached values, and convert each value to bytes."""
    body = _json_body(reply)
    for one in body.get("results", (body,)):
        if one.get("value_base64") is not None:
            one["value"] = base64.b64decode(one["value_base64"])
        elif one.get("value") is not None:
            one["value"] = one["value"].encode()
    return body


JSON: Final = Codec(_json, _json_body)
SETTINGS: Final = Codec(lambda args: _json(args["settings"]), _json_body)
MESSAGE: Final = Codec(_messages, _json_body)
SETTLEMENT: Final = Codec(_settlement, _json_body)
QUERY: Final = Codec(_query, _json_body)
VALUE: Final = Codec(_value, _value_body)
ITEMS: Final = Codec(_items, _json_body)
FOUND: Final = Codec(_json, _found_body)
