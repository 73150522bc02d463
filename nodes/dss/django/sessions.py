"""`SessionStore`, the session engine."""

from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.contrib.sessions.backends import cached_db
from django.core.cache import caches
from django.core.exceptions import ImproperlyConfigured

from dss.base.errors import Indeterminate
from dss.django.cache import DssCache
from dss.django.scrubbing import scrub_methods

# A cache error also passes through the frames of Django's engines, which hold the session's key.
for _engine in (cache_sessions, cached_db):
    scrub_methods("create", "cycle_key", "delete", "exists", "load")(_engine.SessionStore)


@scrub_methods("__init__")
class SessionStore(cache_sessions.SessionStore):  # type: ignore[misc] # Django has no types
    """Django sessions in a `DssCache`, for `SESSION_ENGINE = "dss.django"`.

    Django's own cache session engine treats any cache error as a missing session, which logs the
    visitor out. If a cache node fails, this engine instead waits for another node to take over, and
    fails the request if none does in time. Both engines store sessions under the same keys.
    """

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        cache = caches[settings.SESSION_CACHE_ALIAS]
        if not isinstance(cache, DssCache):
            raise ImproperlyConfigured(
                f'SESSION_ENGINE "dss.django" needs a DssCache, and the cache '
                f"{settings.SESSION_CACHE_ALIAS!r} is not one: set SESSION_CACHE_ALIAS"
            )
        self._cache = cache._strict()
        self._cache._holds_sessions = True

    def load(self) -> Any:
        data = self._cache.get(self.cache_key)
        if data is None:
            self._session_key = None
            return {}
        return data

    async def aload(self) -> Any:
        return await sync_to_async(self.load)()

    def save(self, must_create: bool = False) -> None:
        """Store the session. If a cache node fails during an update, repeat the update."""
        is_update = not must_create and self.session_key is not None
        try:
            super().save(must_create)
        except Indeterminate:
            if not is_update:
                raise
            super().save()

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save)(must_create)
