"""Reads and validates the bodies, queries and names of requests, in the same way on every route."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any, Final, NoReturn
from urllib.parse import unquote_to_bytes

import msgspec
from aiohttp import web

from dss.base.errors import DssError, Invalid, TooLarge
from dss.base.limits import BODY_BYTES_MAX, BODY_IDLE_MS_MAX, BODY_MS_MAX, NAME_BYTES_MAX
from dss.base.names import has_dot_segment, size_if_too_long

_decoders: dict[Any, msgspec.json.Decoder[Any]] = {}

_BODY: Final = web.RequestKey("body", bytes)
_OnProgress = Callable[[int], Awaitable[None]]

_BYTE_POSITION: Final = re.compile(r" \(byte (\d+)\)$")
_AT_FIELD: Final = re.compile(r" - at `(?:key in )?\$\.?(.*)`$")
_MISSING_FIELD: Final = re.compile(r"missing required field `(.*?)`")
_UNKNOWN_FIELD: Final = re.compile(r"unknown field `(.*?)`")
_REASON_CHARS_MAX: Final = 300
"""The length limit for a msgspec error message. Such a message quotes unknown field names and
values in full, so it could otherwise be as large as the request body.
"""


class BodyTimeout(DssError):
    """The client stopped sending in the middle of the request body."""

    code = "body_timeout"
    status = 408


def unread_body(request: web.Request, body: bytes) -> None:
    """Make the next call of `read_body` return `body`."""
    request[_BODY] = body


async def read_body(request: web.Request, on_progress: _OnProgress | None = None) -> bytes:
    """Read the whole request body. `on_progress` gets the size so far, and may delay the rest.

    Raises:
        TooLarge: the body exceeds BODY_BYTES_MAX. Content-Length is checked before reading.
        BodyTimeout: the rest of the body did not arrive in time.
        Invalid: the chunked encoding or the compression is broken.
    """
    declared_length = request.content_length
    if declared_length is not None and declared_length > BODY_BYTES_MAX:
        _body_too_large()
    content = request.content
    try:
        if content.is_eof():
            body = await content.readany() or request.pop(_BODY, b"")
        else:
            body = await _read_with_timeouts(request, on_progress)
    except web.RequestPayloadError:  # its message quotes the body, so do not pass it on
        raise Invalid(
            "the body cannot be read: its Transfer-Encoding or Content-Encoding is broken"
        ) from None
    if len(body) > BODY_BYTES_MAX:
        _body_too_large()
    return body


async def _read_with_timeouts(request: web.Request, on_progress: _OnProgress | None) -> bytes:
    """Read a body that is still arriving, with an idle timeout and an overall timeout."""
    clock = asyncio.get_running_loop().time
    deadline = clock() + BODY_MS_MAX / 1_000
    body = bytearray()
    try:
        async with asyncio.timeout(BODY_IDLE_MS_MAX / 1_000) as limit:
            while True:
                if on_progress is not None:
                    limit.reschedule(deadline)
                    await on_progress(request.content.total_bytes)
                limit.reschedule(min(deadline, clock() + BODY_IDLE_MS_MAX / 1_000))
                chunk = await request.content.readany()
                body += chunk
                if len(body) > BODY_BYTES_MAX:
                    _body_too_large()
                if not chunk or request.content.at_eof():
                    break
    except TimeoutError:
        raise BodyTimeout(
            f"the body timed out after {len(body)} bytes (limits: {BODY_IDLE_MS_MAX // 1_000} s "
            f"without data, {BODY_MS_MAX // 1_000} s in total); nothing was done"
        ) from None
    return bytes(body)


def is_disconnected(request: web.Request) -> bool:
    """Return True if the client's connection is known to be closed."""
    return request.transport is None or request.transport.is_closing()


async def read_json[Schema](request: web.Request, schema: type[Schema]) -> Schema:
    """Decode and validate the JSON body as `schema`. An empty body counts as `{}`.

    Raises:
        Invalid: the body is not JSON (with `line` and `column`) or is nested too deeply; or a field
            is missing, unknown, of the wrong type or out of range (with `field`).
        TooLarge: the body exceeds BODY_BYTES_MAX.
    """
    body = await read_body(request)
    decoder = _decoders.get(schema)
    if decoder is None:
        decoder = _decoders[schema] = msgspec.json.Decoder(schema)
    try:
        decoded: Schema = decoder.decode(body or b"{}")
    except msgspec.ValidationError as error:
        raise field_error(str(error)) from error
    except RecursionError:
        raise Invalid(
            "the JSON body is nested too deeply: flatten it, or send the value as a string"
        ) from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise _broken_json(body, str(error)) from error
    return decoded


def read_query[Schema](request: web.Request, schema: type[Schema]) -> Schema:
    """Validate the query string as `schema`. Raise Invalid, with `field`, if it does not fit."""
    try:
        return msgspec.convert(dict(request.query), schema, strict=False)
    except msgspec.ValidationError as error:
        raise field_error(str(error), "the query") from error


def reject_cursor(request: web.Request) -> None:
    """Raise Invalid if the request has a pagination `cursor`. Unpaginated list routes call this."""
    if cursor := request.query.get("cursor"):
        raise Invalid(f"cursor {cursor[:40]!r}: this list has one page, so leave the cursor out")


def query_number(request: web.Request, name: str) -> int | None:
    """Return a query parameter as a whole number, or None if it is absent or empty.

    Raises:
        Invalid: the parameter is not a number from 0 up.
    """
    text = request.query.get(name)
    if not text:
        return None
    if not (text.isascii() and text.isdigit() and len(text) <= 16):
        raise Invalid(f"{name} must be a whole number from 0 up, not {text[:40]!r}", field=name)
    return int(text)


def path_name(request: web.Request, key: str = "name") -> str:
    """Return the percent-decoded path parameter `key`, such as a lock or queue name.

    Raises:
        Invalid: the name is longer than NAME_BYTES_MAX bytes, is not UTF-8, or has an empty, `.` or
            `..` segment, which proxies would rewrite.
    """
    name = request.match_info[key]
    if "%" in name:
        check_utf8(request.rel_url.raw_path)
    check_name(name)
    return name


def check_name(name: str) -> None:
    """Raise Invalid if a lock or queue name is too long or has an empty, `.` or `..` segment."""
    if size := size_if_too_long(name):
        raise Invalid(
            f"the name has {size} bytes; at most {NAME_BYTES_MAX} bytes of UTF-8 are allowed",
            limit=NAME_BYTES_MAX,
        )
    if has_dot_segment(name):
        raise Invalid(f"the name {name!r} has an empty, '.' or '..' segment; choose another name")


def check_utf8(raw: str) -> None:
    """Raise Invalid unless `raw`, a percent-encoded path or query, decodes to valid UTF-8.

    The check needs the raw text because aiohttp leaves invalid bytes percent-encoded. After
    aiohttp's decoding, the invalid `%FF` and the valid `%25FF` look the same.
    """
    try:
        unquote_to_bytes(raw).decode("utf-8")
    except UnicodeDecodeError as error:
        raise Invalid(
            "the name in the path, or in the query, is not percent-encoded UTF-8"
        ) from error


def _body_too_large() -> NoReturn:
    raise TooLarge(f"the body is larger than {BODY_BYTES_MAX} bytes", limit=BODY_BYTES_MAX)


def field_error(reason: str, subject: str = "the JSON body") -> Invalid:
    """Convert a msgspec validation message about `subject` to an Invalid that names the field."""
    if len(reason) > _REASON_CHARS_MAX:  # keep the end, which has the field's path
        reason = f"{reason[: _REASON_CHARS_MAX // 2]}…{reason[-_REASON_CHARS_MAX // 2 :]}"
    location = _AT_FIELD.search(reason)
    parent = location.group(1) if location else ""
    plain = reason[: location.start()] if location else reason
    named = _MISSING_FIELD.search(plain) or _UNKNOWN_FIELD.search(plain)
    field = ".".join(part for part in (parent, named.group(1) if named else "") if part)
    if not field:
        return Invalid(f"{subject}: {plain}")
    return Invalid(f"field {field!r}: {plain}", field=field)


def _broken_json(body: bytes, reason: str) -> Invalid:
    position = _BYTE_POSITION.search(reason)
    plain = reason[: position.start()] if position else reason
    before = body[: int(position.group(1))] if position else body
    line = before.count(b"\n") + 1
    line_start = before.rfind(b"\n") + 1
    column = len(before[line_start:].decode("utf-8", "replace")) + 1
    plain = plain.removeprefix("JSON is malformed: ")
    return Invalid(
        f"the body is not JSON: line {line}, column {column}: {plain}", line=line, column=column
    )
