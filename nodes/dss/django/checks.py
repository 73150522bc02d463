"""Django's system checks of the cache and session settings."""

from collections.abc import Iterator
from itertools import combinations
from typing import Any, Final

from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.core import checks
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from dss.base.errors import Invalid
from dss.client.cache.requests import CacheLimits
from dss.client.transport.discovery import endpoints_of
from dss.django.options import follows_django_redis, location_of, review

_SHARED: Final = "In one DSS cluster they share their keys, and clear() on either deletes both."


def check_caches(**_: Any) -> list[Any]:
    """Return the errors and warnings about the project's DSS caches."""
    caches = _dss_caches()
    errors = [checks.Error(text, hint=hint, id="dss.E001") for text, hint in _shared_keys(caches)]
    found = _problems(caches)
    return errors + [checks.Warning(text, hint=hint, id=code) for code, text, hint in found]


def refuse_shared_keys() -> None:
    """Raise the error dss.E001, because WSGI and ASGI servers do not run the system checks."""
    if len(settings.CACHES) > 1:
        for text, hint in _shared_keys(_dss_caches()):
            raise ImproperlyConfigured(f"CACHES: {text} {hint} (dss.E001)")


def _dss_caches() -> dict[str, dict[str, Any]]:
    return {alias: cache for alias, cache in settings.CACHES.items() if _is_dss(cache)}


def _is_dss(cache: dict[str, Any]) -> bool:
    try:
        return issubclass(import_string(cache["BACKEND"]), import_string("dss.django.DssCache"))
    except ImportError, KeyError, TypeError:  # Django reports these when the cache is used.
        return False


def _shared_keys(caches: dict[str, dict[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield a problem and a hint for each pair of aliases that share their keys by default."""
    # Two different locations can name the same cluster, so they do not separate keys.
    unprefixed = [alias for alias, cache in caches.items() if cache.get("KEY_PREFIX", "") == ""]
    # A new prefix hides the stored values, so the hint must not name the cache of sessions.
    unprefixed.sort(key=lambda alias: alias != settings.SESSION_CACHE_ALIAS)
    for first, second in combinations(unprefixed, 2):
        if "KEY_PREFIX" not in caches[first] or "KEY_PREFIX" not in caches[second]:
            yield (
                f"The caches {first!r} and {second!r} have no KEY_PREFIX. {_SHARED}",
                f'Add "KEY_PREFIX": "{second}" to {second!r}, which then starts empty. If they '
                'are meant to share keys, or use different clusters, add "KEY_PREFIX": "" to both.',
            )


def _problems(caches: dict[str, dict[str, Any]]) -> Iterator[tuple[str, str, str]]:
    prefixes = {alias: one["KEY_PREFIX"] for alias, one in caches.items() if "KEY_PREFIX" in one}
    for first, second in combinations(prefixes, 2):
        if prefixes[first] == prefixes[second]:
            yield (
                "dss.W001",
                f"The caches {first!r} and {second!r} have the same KEY_PREFIX. {_SHARED}",
                "Unless that is intended, give each cache its own KEY_PREFIX.",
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
