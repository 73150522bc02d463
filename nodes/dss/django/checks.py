"""Django's system checks of the CACHES setting."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations
from typing import Any, Final

from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.core import checks
from django.utils.module_loading import import_string

IGNORED_OPTIONS: Final = ("MAX_ENTRIES", "CULL_FREQUENCY")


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
        if any(
            scheme in str(cache.get("LOCATION")) for scheme in ("redis://", "rediss://", "unix://")
        ):
            yield (
                "dss.W004",
                f"The LOCATION of the cache {alias!r} is a Redis server, so every call fails.",
                "Remove it to use DSS_ENDPOINTS, or list the URLs of DSS nodes.",
            )
        for name in IGNORED_OPTIONS:
            if name in cache.get("OPTIONS", {}):
                yield (
                    "dss.W002",
                    f"DSS ignores the option {name} of the cache {alias!r}.",
                    "Remove it. The size of the backing store limits the cache.",
                )
    options = caches.get(settings.SESSION_CACHE_ALIAS, {}).get("OPTIONS", {})
    if cache_sessions.__name__ == settings.SESSION_ENGINE and "wait" in options:
        yield (
            "dss.W003",
            'The cache of sessions has the option "wait", so visitors are logged out when a cache '
            "node fails.",
            'Set SESSION_ENGINE = "dss.django".',
        )


checks.register(check_caches, checks.Tags.caches)
