"""Keys of the cache: any text. How a request carries one, and what to do where a path cannot.

What must not live here: names of locks and queues (problem.py), values.
"""

from __future__ import annotations

from typing import Final

from aiohttp import web

from dss.api.problem import check_utf8
from dss.base.errors import Invalid
from dss.base.limits import NAME_BYTES_MAX
from dss.base.names import has_dot_segment, size_if_too_long

ANY_KEY: Final = "/v1/cache:value"
"""The route of a value whose key is in the query."""
KEY_QUERY: Final = {"key": f"The key, percent-encoded: any text of 1 to {NAME_BYTES_MAX} bytes"}


def check_key(key: str) -> str:
    """`key`, if it is one. Raises Invalid."""
    if size := size_if_too_long(key):
        raise Invalid(
            f"the key has {size} bytes; at most {NAME_BYTES_MAX} bytes of UTF-8 are allowed",
            limit=NAME_BYTES_MAX,
        )
    if not key:
        raise Invalid("the key is empty: it is any text of 1 byte or more")
    return key


def key_of(request: web.Request) -> str:
    """Out of the path, or of the query where the route has no key in its path.

    Raises:
        Invalid: it is no key, or a path does not carry it safely; names the route that does.
    """
    key = request.match_info.get("key")
    if key is None:
        check_utf8(request.rel_url.raw_query_string)
        given = request.query.getall("key", [])
        if len(given) != 1:
            raise Invalid("give one key, percent-encoded: ?key=…", field="key")
        return check_key(given[0])
    if "%" in key:
        check_utf8(request.rel_url.raw_path)
    if has_dot_segment(key):
        raise beyond_paths(f"the key {key!r}")
    return check_key(key)


def beyond_paths(what: str) -> Invalid:
    """Proxies and clients rewrite paths with empty, `.` and `..` segments."""
    return Invalid(
        f"{what} has an empty, '.' or '..' segment, which no path carries safely: "
        f"use {ANY_KEY}?key=…, with the key percent-encoded",
        route=ANY_KEY,
    )
