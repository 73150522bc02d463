"""What the methods of a cache or its locks do when DSS is unavailable."""

import logging
import time
from collections.abc import Callable
from functools import lru_cache, wraps
from typing import Any, Final, cast

from django.conf import settings

from dss.base.errors import DssError
from dss.base.redaction import scrub
from dss.client.redis_errors import CONNECTION_ERRORS, add_redis_bases

WARNING_INTERVAL_S: Final = 60
_log = logging.getLogger("dss.django")


def raises_outage[F: Callable[..., Any]](method: F) -> F:
    """Decorate a method, so that handlers for redis-py's errors catch its outages."""

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except CONNECTION_ERRORS as error:
            add_redis_bases(error)
            raise

    return cast("F", call)


def may_ignore_outage[F: Callable[..., Any]](method: F) -> F:
    """Decorate a cache method like `raises_outage`. With IGNORE_EXCEPTIONS, it returns None."""

    @wraps(method)
    def call(self: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return method(self, *args, **kwargs)
        except CONNECTION_ERRORS as error:
            if not handle_outage(error, ignore=self._ignore_exceptions):
                raise
            return None

    return cast("F", call)


def handle_outage(error: DssError, *, ignore: bool) -> bool:
    """Prepare an outage for the application's handlers, or log it as ignored. Return `ignore`."""
    add_redis_bases(error)
    if ignore and getattr(settings, "DJANGO_REDIS_LOG_IGNORED_EXCEPTIONS", False):
        scrub(error)
        logger = logging.getLogger(getattr(settings, "DJANGO_REDIS_LOGGER", "django_redis.cache"))
        logger.error("Exception ignored", exc_info=error)
    elif ignore:
        _warn_once(error.code, time.monotonic() // WARNING_INTERVAL_S)
    return ignore


@lru_cache(16)
def _warn_once(code: str, interval: float) -> None:
    _log.warning("cache calls fail (%s), which IGNORE_EXCEPTIONS hides: run `dss status`", code)
