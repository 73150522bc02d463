"""Django's system checks of the cache and session settings."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Any

from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends import cached_db
from django.core import checks
from django.utils.module_loading import import_string

from dss.base.errors import Invalid
from dss.client.cache.requests import CacheLimits
from dss.client.transport.discovery import endpoints_of
from dss.django.options import follows_django_redis, ignores_exceptions, location_of, review


def check_caches(**_: Any) -> list[Any]:
    """Return the warnings about the project's DSS caches."""
    found = _problems({alias: one for alias, one in settings.CACHES.items() if _is_dss(one)})
    return [checks.Warning(text, hint=hint, id=code) for code, text, hint in found]


def _is_dss(cache: dict[str, Any]) -> bool:
    try:
        return issubclass(import_string(cache["BACKEND"]), import_string("dss.django.DssCache"))
    except (ImportError, KeyError, TypeError):  # Django reports these when the cache is used.
        return False


def _problems(caches: dict[str, dict[str, Any]]) -> Iterator[tuple[str, str, str]]:
    # Two different locations can name the same cluster, so they do not separate keys.
    for first, second in combinations(caches, 2):
        if caches[first].get("KEY_PREFIX", "") == caches[second].get("KEY_PREFIX", ""):
            yield (
                "dss.W001",
                f"The caches {first!r} and {second!r} have the same KEY_PREFIX. In one DSS cluster "
                "they share their keys, and clear() on either deletes both.",
                "Give each cache its own KEY_PREFIX.",
            )
    for alias, cache in caches.items():
        yield from _cache_problems(alias, cache)
    if getattr(settings, "DJANGO_REDIS_IGNORE_EXCEPTIONS", False) and not all(
        follows_django_redis(cache.get("OPTIONS", {})) for cache in caches.values()
    ):
        yield (
            "dss.W002",
            "DSS ignores DJANGO_REDIS_IGNORE_EXCEPTIONS for caches without a CLIENT_CLASS option.",
            'Add "IGNORE_EXCEPTIONS": True to their OPTIONS.',
        )
    alias = settings.SESSION_CACHE_ALIAS
    options = caches.get(alias, {}).get("OPTIONS", {})
    if cache_sessions.__name__ == settings.SESSION_ENGINE and "wait" in options:
        yield (
            "dss.W003",
            'The cache of sessions has the option "wait", so visitors are logged out when a cache '
            "node fails.",
            'Set SESSION_ENGINE = "dss.django".',
        )
    djangos_engines = cache_sessions.__name__, cached_db.__name__
    if settings.SESSION_ENGINE in djangos_engines and ignores_exceptions(options):
        yield (
            "dss.W006",
            "The cache of sessions ignores exceptions, so a logout during an outage leaves the "
            "session valid in the cache, as with django-redis.",
            'Use a cache without IGNORE_EXCEPTIONS, or set SESSION_ENGINE = "dss.django".',
        )
    if settings.SESSION_ENGINE == "dss.django" and alias not in caches:
        yield (
            "dss.W005",
            f"The cache {alias!r} is not a DssCache, so every request with a session fails.",
            "Set SESSION_CACHE_ALIAS to the alias of a DssCache.",
        )


def _cache_problems(alias: str, cache: dict[str, Any]) -> Iterator[tuple[str, str, str]]:
    # No warning quotes the location, because a Redis URL may have a password.
    try:
        endpoints_of(location_of(cache.get("LOCATION", "")) or ())
    except Invalid:
        yield (
            "dss.W004",
            f"The LOCATION of the cache {alias!r} is not a list of http:// or https:// URLs, so "
            "every call fails.",
            "Remove it to use DSS_ENDPOINTS, or list the URLs of DSS nodes.",
        )
    options = cache.get("OPTIONS", {})
    try:
        CacheLimits.of(options.get("wait"), options.get("on_error", "raise"))
    except Invalid as error:
        yield (
            "dss.W004",
            f"The cache {alias!r} has an invalid option, so every call fails: "
            f"{error.message.removeprefix('cache_')}.",
            "Correct its OPTIONS.",
        )
    for found in review(options, cache.get("LOCATION", "")):
        if found.is_error:
            text = f"{found.problem}, so the cache {alias!r} cannot be used."
            yield "dss.W004", text, found.hint
        else:
            yield "dss.W002", f"{found.problem} of the cache {alias!r}.", found.hint


checks.register(check_caches, checks.Tags.caches)
