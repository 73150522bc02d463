"""Validation of cache keys, and their extraction from a request's path or query.

Unlike the name of a lock or a queue, a key can be any text, including text that is unsafe in a
path.
"""

from typing import Final

from aiohttp import web

from dss.base.errors import Invalid
from dss.base.limits import NAME_BYTES_MAX
from dss.base.names import NAME_CHARACTERS_SAFE, has_dot_segment, size_if_too_long
from dss.server.api.common.requests import check_utf8

VALUE_PATH: Final = "/v1/cache:value"
"""The route that takes the key as a query parameter, and therefore accepts any key."""
KEY_QUERY: Final = {
    "key": f"Required. The key, percent-encoded: any text of 1 to {NAME_BYTES_MAX} bytes"
}


def check_key(key: str) -> str:
    """Return `key` unchanged. Raise Invalid if it is empty or too long."""
    if len(key) > NAME_CHARACTERS_SAFE and (size := size_if_too_long(key)):
        raise Invalid(
            f"the key has {size} bytes; at most {NAME_BYTES_MAX} bytes of UTF-8 are allowed",
            limit=NAME_BYTES_MAX,
        )
    if not key:
        raise Invalid("the key is empty: a key must have at least 1 byte")
    return key


def read_key(request: web.Request) -> str:
    """Return the request's key: from the path, or from the query if the path has no key.

    Raises:
        Invalid: the key is invalid, or it is unsafe in a path.
    """
    key = request.match_info.get("key")
    if key is None:
        check_utf8(request.rel_url.raw_query_string)
        keys = request.query.getall("key", [])
        if len(keys) != 1:
            raise Invalid("give one key, percent-encoded: ?key=…", field="key")
        return check_key(keys[0])
    if "%" in key:
        check_utf8(request.rel_url.raw_path)
    if has_dot_segment(key):
        raise unsafe_path_error(f"the key {key!r}")
    return check_key(key)


def unsafe_path_error(subject: str) -> Invalid:
    """Return the error for a key with an empty, `.` or `..` segment, which proxies rewrite."""
    return Invalid(
        f"{subject} has an empty, '.' or '..' segment, which is not safe in a URL path: "
        f"use {VALUE_PATH}?key=…, with the key percent-encoded",
        route=VALUE_PATH,
    )
