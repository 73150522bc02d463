"""Classifies the OPTIONS of a cache, which may have been written for a Redis backend."""

import os
import re
from collections.abc import Iterable, Iterator, Mapping
from difflib import get_close_matches
from functools import lru_cache
from importlib.util import find_spec
from typing import Any, Final, NamedTuple

from django.conf import settings

from dss.base import bearer
from dss.base.errors import Invalid
from dss.client.transport.discovery import endpoints_of

CONNECT_ARGUMENTS: Final = {
    "token": "token", "name": "name", "headers": "headers", "ca_file": "ca_file",
    "wait": "cache_wait", "on_error": "cache_on_error", "near": "near_cache",
}  # fmt: skip
"""Maps options to the arguments of `connect`."""
LOCK_UNTIL_COMMIT: Final = "dss_lock_until_commit"
_SUPPORTED: Final = (
    *CONNECT_ARGUMENTS, LOCK_UNTIL_COMMIT, "IGNORE_EXCEPTIONS", "serializer", "SERIALIZER",
    "COMPRESSOR",
)  # fmt: skip
_SPELLINGS: Final = {
    **{name.lower(): name for name in _SUPPORTED if name != "COMPRESSOR"},
    **{argument: name for name, argument in CONNECT_ARGUMENTS.items()},
    "lock_until_commit": LOCK_UNTIL_COMMIT,
    "endpoints": "LOCATION",
}
"""Maps the names that a misspelling may resemble to the setting that was meant."""
_STANDARD_CLIENT: Final = re.compile(r"|django_redis\.client\.(\w+\.)?(Default|Sentinel)Client")
_CREDENTIAL: Final = re.compile(r"password|credential|(^|_)token$", re.IGNORECASE)
_TLS: Final = re.compile(r"(^|_)(ssl|tls|ca_certs?)($|_)", re.IGNORECASE)
_SIZE_HINT: Final = "Remove it. The size of the backing store limits the cache."
_TIMEOUT_HINT: Final = 'To limit the duration of each call, use the option "wait".'
_HINTS: Final = {
    "MAX_ENTRIES": _SIZE_HINT,
    "CULL_FREQUENCY": _SIZE_HINT,
    "SOCKET_TIMEOUT": _TIMEOUT_HINT,
    "SOCKET_CONNECT_TIMEOUT": _TIMEOUT_HINT,
    "COMPRESSOR": "Install django-redis, which has the compressors, or remove the option.",
    "CLIENT_CLASS": "DSS behaves like django-redis's DefaultClient, and does not run this class.",
}


class Finding(NamedTuple):
    """An option that does not work. The texts never quote its value, which may be a secret."""

    option: str
    is_error: bool
    """True if the cache refuses the option, and False if the cache ignores it."""
    problem: str
    hint: str


def review(options: Mapping[str, Any], location: str | Iterable[str] = "") -> list[Finding]:
    """Return a finding for each option that a DssCache at `location` refuses or ignores."""
    return [
        _finding(str(name), value, options, location)
        for name, value in options.items()
        if not is_supported(name, value)
    ]


def is_supported(name: str, value: Any) -> bool:
    """Return True if the option has its intended effect."""
    if name == "CLIENT_CLASS":
        return _STANDARD_CLIENT.fullmatch(str(value or "")) is not None
    if name == "COMPRESSOR" and str(value).startswith("django_redis."):
        return find_spec("django_redis") is not None  # Any other class might encrypt.
    return name in _SUPPORTED


def _finding(
    name: str, value: Any, options: Mapping[str, Any], location: str | Iterable[str]
) -> Finding:
    enabled = list(_enabled_names(name, value))
    if (meant := _intended_option(name)) or name.lower().startswith("dss_"):
        hint = f"Did you mean {meant!r}?" if meant else f"It has: {', '.join(_SUPPORTED)}."
        return Finding(name, True, f"DssCache has no option {name!r}", hint)
    if any(map(_CREDENTIAL.search, enabled)) and not _has_token(options):
        problem = f"The option {name} has a credential that DSS does not use, and no token is set"
        return Finding(name, True, problem, 'Set DSS_TOKEN or the option "token", or remove it.')
    if any(map(_TLS.search, enabled)) and not _uses_tls(location):
        problem = f"The option {name} configures TLS, but the connection to DSS is not encrypted"
        return Finding(name, True, problem, 'Use https:// URLs and "ca_file", or remove it.')
    hint = _HINTS.get(name.upper(), "Remove it, unless the application itself reads it.")
    return Finding(name, False, f"DSS ignores the option {name}", hint)


@lru_cache(256)  # Under ASGI, Django creates a backend for each request.
def _intended_option(name: str) -> str | None:
    similar_length = [each for each in _SPELLINGS if abs(len(each) - len(name)) <= 1]
    matches = get_close_matches(name.lower(), similar_length, 1, 0.75 if len(name) < 8 else 0.87)
    return _SPELLINGS[matches[0]] if matches else None


def _enabled_names(name: str, value: Any) -> Iterator[str]:
    """Yield the names that have a value, including nested ones as in CONNECTION_POOL_KWARGS."""
    if value:
        yield "ssl" if name == "connection_class" and "SSL" in str(value) else name
    if isinstance(value, Mapping):
        for inner_name, inner_value in value.items():
            yield from _enabled_names(str(inner_name), inner_value)


def _has_token(options: Mapping[str, Any]) -> bool:
    in_header = "authorization" in map(str.lower, options.get("headers") or ())
    return bool(in_header or options.get("token") or os.environ.get(bearer.ENVIRONMENT_VARIABLE))


def _uses_tls(location: str | Iterable[str]) -> bool:
    try:
        urls = endpoints_of(location_of(location) or None)
    except Invalid:
        return False
    return all(url.startswith("https://") for url in urls)


def follows_django_redis(options: Mapping[str, Any]) -> bool:
    """Return True if django-redis's results and global settings apply, instead of Django's.

    Earlier releases refused both options, so the behaviour of their projects does not change.
    """
    return "CLIENT_CLASS" in options or "IGNORE_EXCEPTIONS" in options


def ignores_exceptions(options: Mapping[str, Any]) -> bool:
    """Return True if django-redis's IGNORE_EXCEPTIONS is on for a cache with these options."""
    return follows_django_redis(options) and bool(
        options.get("IGNORE_EXCEPTIONS", getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False))
    )


def location_of(location: str | Iterable[str]) -> str | list[str]:
    """Return a LOCATION as endpoints. Django's backends accept ";" and "," between servers."""
    return location.replace(";", ",") if isinstance(location, str) else list(location)
