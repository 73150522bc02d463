"""`manage.py dss_mirror`: makes the mirror of each `MirroredCache` equal to its primary."""

from __future__ import annotations

import copy
import math
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

import redis
from django.core.cache import caches
from django.core.management.base import BaseCommand, CommandError

from dss.base.errors import DssError, TooLarge
from dss.django.key_patterns import escape, shortened_head
from dss.django.mirror import MirroredCache

_KEY: Final = "dsskeyplaceholder"
_VERSION: Final = 918_273_645
_MISSING: Final = object()
_OTHER_DATA: Final = object()


class Command(BaseCommand):  # type: ignore[misc] # Django has no types
    help = (
        "Copies each MirroredCache's values, including sessions, from its primary to its mirror. "
        "The application can keep running."
    )

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument(
            "--delete", action="store_true",
            help="delete the values that only the mirror has, instead of stopping if there are any",
        )  # fmt: skip

    def handle(self, *args: Any, delete: bool = False, **options: Any) -> None:
        aliases = [alias for alias in caches if isinstance(caches[alias], MirroredCache)]
        if not aliases:
            raise CommandError('no alias has the BACKEND "dss.django.mirror.MirroredCache"')
        for alias in aliases:
            try:
                synchronizer = _Synchronizer(caches[alias])
                if not delete:
                    synchronizer.refuse_deletions(alias)
                counts = Counter(synchronizer.synchronize())
            except (DssError, redis.RedisError) as error:
                raise CommandError(f"{alias} is incomplete, so run this again: {error}") from None
            self.stdout.write(
                f"{alias}: {counts['copied']} copied {synchronizer.direction}, "
                f"{counts['deleted']} deleted, {counts['too large']} too large, "
                f"{counts['skipped']} skipped (Redis keys that are not cache values)"
            )


class _Synchronizer:
    def __init__(self, cache: MirroredCache) -> None:
        self._cache = cache
        # An outage must not look like a missing key, or the mirror's value would be deleted.
        self._dss, self._redis = cache.dss._strict(), copy.copy(cache.redis)
        self._redis._ignore_exceptions = False
        try:
            pool = self._redis.client if hasattr(self._redis, "client") else self._redis._cache
            self._server = pool.get_client(write=True)
        except (AttributeError, NotImplementedError):
            raise CommandError("only Django's and django-redis's unsharded backends work") from None
        self._is_to_dss = cache.mirror is cache.dss
        self.direction = "from Redis to DSS" if self._is_to_dss else "from DSS to Redis"
        self._primary = self._redis if self._is_to_dss else self._dss

    def refuse_deletions(self, alias: str) -> None:
        """Raise if the mirror has values that the primary lacks.

        After a skipped step or with wrong settings, those are the only copies of the sessions.
        """
        keys = self._dss_keys() if self._is_to_dss else self._redis_keys()
        counts = Counter(self._is_stale(key, version) for key, version in keys)
        if counts[True]:
            raise CommandError(
                f"{alias} is unchanged, because copying {self.direction} would delete "
                f"{counts[True]} of the mirror's {counts.total()} keys, which the primary lacks. "
                "Check the direction, LOCATION, KEY_PREFIX and SECRET_KEY. If those values are "
                "outdated, run this again with --delete"
            )

    def _is_stale(self, key: str, version: int | None) -> bool:
        if self._primary.has_key(key, version=version):
            return False
        with self._cache.key_mutex(key):  # A write may have been in progress.
            value = self._redis_value(key, version)
            found = value is not _MISSING, self._dss.has_key(key, version)
        return value is not _OTHER_DATA and found == (not self._is_to_dss, self._is_to_dss)

    def synchronize(self) -> Iterator[str]:
        """Yield the outcome for each key."""
        keys = [self._redis_keys(), self._dss_keys(delete_shortened=self._is_to_dss)]
        primary_keys, mirror_keys = keys if self._is_to_dss else reversed(keys)
        for key, version in mirror_keys:
            is_listed = shortened_head(self._dss._key(key, version)) is None
            if not (is_listed and self._primary.has_key(key, version=version)):
                yield self._copy(key, version)
        for key, version in primary_keys:
            yield self._copy(key, version)

    def _redis_keys(self) -> Iterator[tuple[str, int | None]]:
        form = _KeyForm(self._redis)
        for stored in self._server.scan_iter(f"{escape(form.prefix)}*", 1_000):
            yield from form.parse(stored.decode(errors="replace"))

    def _dss_keys(self, *, delete_shortened: bool = False) -> Iterator[tuple[str, int | None]]:
        form, prefix = _KeyForm(self._dss), self._dss._prefix
        for stored in self._dss._values.keys(prefix + form.prefix):
            if shortened_head(stored) is None:
                yield from form.parse(stored.removeprefix(prefix))
            elif delete_shortened:  # Only Redis knows the full key. If it has one, it is copied.
                self._dss._values.delete(stored)

    def _redis_value(self, key: str, version: int | None) -> Any:
        try:
            return self._redis.get(key, _MISSING, version=version)
        except Exception as error:  # A serializer can raise anything, as for a lock's token.
            if isinstance(error, redis.RedisError) and "WRONGTYPE" not in str(error):
                raise
            return _OTHER_DATA

    def _copy(self, key: str, version: int | None) -> str:
        with self._cache.key_mutex(key):
            if (value := self._redis_value(key, version)) is _OTHER_DATA:
                return "skipped"
            if self._is_to_dss:
                ttl_ms = self._server.pttl(str(self._redis.make_key(key, version=version)))
                mirror, ttl = self._dss, None if ttl_ms == -1 else math.ceil(ttl_ms / 1_000)
            else:
                value = self._dss.get(key, _MISSING, version)
                mirror, ttl = self._redis, self._dss.ttl(key, version)
            if value is _MISSING or ttl == 0:
                mirror.delete(key, version=version)
                return "deleted"
            with suppress(TooLarge):  # Only a session raises. Other values are returned as failed.
                if not mirror.set_many({key: value}, ttl, version=version):
                    return "copied"
            mirror.delete(key, version=version)
            return "too large"


class _KeyForm:
    """The inverse of a cache's KEY_FUNCTION."""

    def __init__(self, cache: Any) -> None:
        sample = str(cache.make_key(_KEY, version=_VERSION))
        self.prefix = re.split(f"{_KEY}|{_VERSION}", sample)[0]
        if _KEY not in sample or not self.prefix:
            raise CommandError(
                "the keys cannot be listed, because KEY_FUNCTION hashes them or adds no prefix. "
                "Instead, keep mirroring until all older values and sessions have expired"
            )
        pattern = re.escape(sample).replace(str(_VERSION), "(?P<version>[^:]+)", 1)
        self._pattern = re.compile(pattern.replace(_KEY, "(?P<key>.*)", 1), re.DOTALL)

    def parse(self, stored: str) -> Iterator[tuple[str, Any]]:
        """Yield the key and the version, unless the stored key has another form."""
        if found := self._pattern.fullmatch(stored):
            version = found.groupdict().get("version")
            is_number = version and re.fullmatch("[1-9][0-9]{0,17}", version)
            yield found["key"], int(version) if version and is_number else version
