"""`manage.py dss_mirror`: makes the mirror of each `MirroredCache` equal to its primary."""

import sqlite3
import time
import warnings
from contextlib import closing
from typing import Any, Final

import redis
from django.core.cache import CacheKeyWarning, caches
from django.core.exceptions import ImproperlyConfigured
from django.core.management.base import BaseCommand, CommandError

from dss.base.errors import DssError
from dss.base.redaction import redact
from dss.django.management.synchronizer import COPIED, DELETED, SKIPPED, TOO_LARGE, Synchronizer
from dss.django.mirror import MirroredCache

PROGRESS_EVERY_S: Final = 5.0
_HIDDEN_KEYS: Final = (
    "KEY_FUNCTION gives some keys, such as long ones, a form that cannot be listed. Keep mirroring "
    "until those have expired"
)


class Command(BaseCommand):  # type: ignore[misc] # Django has no types
    help = (
        "Copies each MirroredCache's values, including sessions, from its primary to its mirror, "
        "and fails if a mirror still differs. The application can keep running."
    )

    def add_arguments(self, parser: Any) -> None:
        parser.add_argument(
            "--delete", action="store_true",
            help="delete the values that only the mirror has, instead of stopping if there are any",
        )  # fmt: skip

    def handle(self, *args: Any, delete: bool = False, **options: Any) -> None:
        try:
            backends = {alias: caches[alias] for alias in caches}
        except ImproperlyConfigured as error:
            raise CommandError(str(error)) from None
        aliases = [alias for alias, cache in backends.items() if isinstance(cache, MirroredCache)]
        if not aliases:
            raise CommandError('no alias has the BACKEND "dss.django.mirror.MirroredCache"')
        problems = []
        for alias in aliases:
            progress = _Progress(self.stderr, alias)
            try:
                with (
                    closing(Synchronizer(backends[alias], [*backends.values()], progress)) as run,
                    # This warning quotes the key, which may be a secret.
                    warnings.catch_warnings(action="ignore", category=CacheKeyWarning),
                ):
                    problems += self._synchronize(alias, run, delete)
            except CommandError as error:
                problems.append(f"{alias}: {error}")
            except (DssError, redis.RedisError, sqlite3.Error) as error:
                problems.append(f"{alias} is incomplete, so run this again: {_printable(error)}")
        if problems:
            raise CommandError("\n".join(problems))

    def _synchronize(self, alias: str, run: Synchronizer, delete: bool) -> list[str]:
        """Synchronize one alias, print its counts, and return what remains to be done."""
        run.list_keys()
        deletions, total = (0, 0) if delete else run.count_deletions()
        if deletions:
            # After a skipped step or with wrong settings, these are the only copies of sessions.
            return [
                f"{alias} is unchanged, because copying {run.direction} would delete "
                f"{deletions} of the mirror's {total} keys, which the primary lacks. "
                "Check the direction, LOCATION, KEY_PREFIX and SECRET_KEY. If those values are "
                "outdated, run this again with --delete"
            ]
        run.synchronize()
        counts = run.counts
        left = {
            why: count for why, count in counts.items() if why not in (COPIED, DELETED, SKIPPED)
        }
        self.stdout.write(
            f"{alias}: {counts[COPIED]} copied {run.direction}, {counts[DELETED]} deleted, "
            f"{counts[TOO_LARGE]} too large, {counts[SKIPPED]} skipped (keys that are not values "
            f"of this cache), {sum(left.values()) - counts[TOO_LARGE]} left"
        )
        problems = [f"{alias}: {count} values are {why}" for why, count in left.items()]
        return [*problems, f"{alias}: {_HIDDEN_KEYS}"] if run.has_hidden_keys else problems


class _Progress:
    """Counts the steps of a run, and prints their number every few seconds."""

    def __init__(self, stderr: Any, alias: str) -> None:
        self._stderr = stderr
        self._alias = alias
        self._steps = 0
        self._printed_s = time.monotonic()

    def __call__(self) -> None:
        self._steps += 1
        if time.monotonic() - self._printed_s >= PROGRESS_EVERY_S:
            self._printed_s = time.monotonic()
            self._stderr.write(f"{self._alias}: {self._steps:,} keys read", style_func=str)


def _printable(error: Exception) -> str:
    """Return an error's text without secrets or control characters. It may quote a key."""
    text = redact(str(error))
    return text if text.isprintable() else ascii(text)
