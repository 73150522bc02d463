"""Makes the mirror of one `MirroredCache` equal to its primary, and gives each key an outcome.

A value in the mirror is replaced or deleted only if it is provably this cache's: the cache can read
it, and its key fits no other alias as well. Whatever then stays different is reported as left.
"""

from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

import redis
from django.core.management.base import CommandError

from dss.base.errors import DssError, Invalid
from dss.django.key_patterns import shortened_head
from dss.django.management.inventory import Inventory, Item
from dss.django.management.key_forms import KeyForm, Name, Owner
from dss.django.management.sides import DssSide, NoValue, RedisSide, Value
from dss.django.mirror import MirroredCache
from dss.django.signing import is_counter

COPIED: Final = "copied"
DELETED: Final = "deleted"
SKIPPED: Final = "skipped"

# Each other outcome means that the mirror differs, and is the text of the report.
TOO_LARGE: Final = "too large for DSS, and would be missing after the swap"
_NOT_OWN: Final = (
    "not changed, because another alias, application or VERSION may use the same keys. Give the "
    "mirror a KEY_PREFIX of its own"
)
_UNREADABLE: Final = (
    "unreadable in one of the two caches. Check SECRET_KEY and the serializers, or delete them"
)
_UNKNOWN_NAME: Final = (
    "stored under keys that were shortened or encoded, and would be missing after the swap. Keep "
    "mirroring until they have expired"
)
_REFUSED: Final = "refused by the mirror or its serializer, and would be missing after the swap"
_EVICTED: Final = "no longer in the mirror. Raise its memory limit"

_PROBES: Final = ("A b:/é%", "k" * 1_000)
"""Keys that a KEY_FUNCTION may change, although it leaves ordinary ones as they are."""
_TTL_SLACK_S: Final = 2
"""A copy may expire this much earlier than its original, because backends round TTLs."""


class Synchronizer:
    """One run of `dss_mirror` for one alias.

    Attributes:
        counts: the number of keys with each outcome.
        has_hidden_keys: True if a KEY_FUNCTION gives some keys a form that cannot be listed.
    """

    def __init__(
        self, cache: MirroredCache, all_caches: list[Any], progress: Callable[[], None]
    ) -> None:
        others = [other for other in all_caches if other not in (cache.redis, cache.dss)]
        self._mutex = cache.key_mutex
        self._progress = progress
        self._redis = RedisSide(cache.redis, others)
        self._dss = DssSide(cache.dss, others)
        self._is_to_dss = cache.mirror is cache.dss
        self._primary = self._redis if self._is_to_dss else self._dss
        self._mirror = self._dss if self._is_to_dss else self._redis
        self.direction = "from Redis to DSS" if self._is_to_dss else "from DSS to Redis"
        self.has_hidden_keys = _check_key_functions(self._redis.form, self._dss.form)
        self.counts: Counter[str] = Counter()
        self._inventory = Inventory()
        self._has_signed_values = False
        self._has_foreign_values = False
        """True if DSS has values under this KEY_PREFIX that this application did not sign."""

    def close(self) -> None:
        self._inventory.close()

    # --- listing ----------------------------------------------------------------------------

    def list_keys(self) -> None:
        """List both caches. DSS goes first, so Redis lists each key that DSS had a copy of."""
        for whole_key in self._dss.stored_keys():
            self._progress()
            self._list_from_dss(whole_key)
        if self._has_foreign_values and not (self._has_signed_values or self._is_to_dss):
            raise CommandError(
                "nothing was changed, because no value in DSS is signed with this SECRET_KEY. "
                "Check SECRET_KEY, KEY_PREFIX and the serializer"
            )
        for stored in self._redis.stored_keys():
            self._progress()
            self._list_from_redis(stored)

    def _list_from_dss(self, whole_key: str) -> None:
        dss = self._dss
        stored = dss.without_prefix(whole_key)
        name = dss.form.parse(stored)
        if dss.owner(stored) is Owner.OTHER and (self._is_to_dss or dss.has_rival(stored)):
            self.counts[SKIPPED] += 1
            return
        value, entry_version = dss.read_whole(whole_key)
        self._has_foreign_values |= value is NoValue.UNREADABLE
        self._has_signed_values |= isinstance(value, Value) and not is_counter(value.data)
        if name is None or shortened_head(whole_key) or dss.whole_key(name) != whole_key:
            name = None
        self._inventory.add_from_dss(whole_key, name, entry_version)

    def _list_from_redis(self, stored: str) -> None:
        name = self._redis.form.parse(stored)
        if name is None or self._redis.owner(stored) is Owner.OTHER:
            self.counts[SKIPPED] += 1
        elif self._redis.form.make(name) != stored:
            self.counts[_UNKNOWN_NAME] += 1
        else:
            self._inventory.add_from_redis(self._dss.whole_key(name), name)

    def count_deletions(self) -> tuple[int, int]:
        """Return how many values `synchronize` would delete, and how many keys the mirror has."""
        deletions = total = 0
        for item in self._inventory.items():
            self._progress()
            is_in_dss = item.entry_version is not None
            if is_in_dss if self._is_to_dss else item.is_in_redis:
                total += 1
                if is_in_dss != item.is_in_redis:
                    deletions += self._reconcile(item, is_trial=True) == DELETED
        return deletions, total

    # --- copying ----------------------------------------------------------------------------

    def synchronize(self) -> None:
        """Copy and delete, and then check that the mirror has kept the copies."""
        for item in self._inventory.items():
            self._progress()
            if outcome := self._reconcile(item, is_trial=False):
                self.counts[outcome] += 1
        for name in self._inventory.copies():
            self._progress()
            if self._mirror.read(name) is NoValue.MISSING and self._is_evicted(name):
                self.counts[COPIED] -= 1
                self.counts[_EVICTED] += 1

    def _is_evicted(self, name: Name) -> bool:
        with self._mutex(name.key):  # A write may have been in progress.
            is_missing = self._mirror.read(name) is NoValue.MISSING
            original = self._primary.read(name)
        if not is_missing or isinstance(original, NoValue):
            return False
        return original.ttl_s is None or original.ttl_s > _TTL_SLACK_S

    def _reconcile(self, item: Item, *, is_trial: bool) -> str:
        """Return a key's outcome, or "" if both caches lack it. A trial changes nothing."""
        if (name := item.name) is None:
            return self._reconcile_unnamed(item, is_trial)
        with self._mutex(name.key):
            try:
                original, copy = self._primary.read(name), self._mirror.read(name)
            except Invalid:  # DSS does not accept the key.
                return _REFUSED
            if obstacle := self._obstacle(name, original, copy):
                return obstacle
            if isinstance(original, Value):
                return COPIED if is_trial else self._copy(name, original)
            if copy is NoValue.MISSING:
                return ""
            if not is_trial:
                self._mirror.delete(name)
            return DELETED

    def _obstacle(self, name: Name, original: Value | NoValue, copy: Value | NoValue) -> str:
        """Return the outcome of a key that must not be changed, or ""."""
        has_value = isinstance(original, Value) or isinstance(copy, Value)
        if original is NoValue.UNREADABLE or copy is NoValue.UNREADABLE:
            return _UNREADABLE if has_value else SKIPPED
        if not has_value or self._may_change(name, original, copy):
            return ""
        return COPIED if _are_equal(original, copy) else _NOT_OWN

    def _may_change(self, name: Name, original: Value | NoValue, copy: Value | NoValue) -> bool:
        primary, mirror = self._primary, self._mirror
        if isinstance(original, Value) and primary.owner(primary.form.make(name)) is Owner.OTHER:
            return False
        owner = mirror.owner(mirror.form.make(name))
        if self._is_to_dss:
            if isinstance(copy, NoValue):
                return owner is not Owner.OTHER
            return owner is Owner.THIS and self._is_provable_in_dss(copy)
        # Even a missing key is not created, because the move to DSS has also copied the values of
        # an alias with the same keys. Copying them back could revive a session that has ended.
        # A version that DSS does not have may be another application's VERSION.
        is_used = mirror.form.is_default_version(name) or self._inventory.has_version_in_dss(name)
        return owner is Owner.THIS and (is_used or isinstance(original, Value))

    def _is_provable_in_dss(self, value: Value) -> bool:
        """Return False for a counter, which has no signature, if the KEY_PREFIX is shared."""
        return not (self._has_foreign_values and is_counter(value.data))

    def _copy(self, name: Name, value: Value) -> str:
        try:
            outcome = COPIED if self._mirror.write(name, value) else TOO_LARGE
        except DssError, redis.RedisError:
            raise
        except Exception:  # A serializer can raise anything.
            outcome = _REFUSED
        if outcome == COPIED:
            self._inventory.add_copy(name)
        else:
            self._mirror.delete(name)  # A miss is better than an outdated value.
        return outcome

    def _reconcile_unnamed(self, item: Item, is_trial: bool) -> str:
        value, _ = self._dss.read_whole(item.whole_key)
        if isinstance(value, NoValue):
            return SKIPPED if value is NoValue.UNREADABLE else ""
        if not self._is_to_dss:
            return _UNKNOWN_NAME
        owner = self._dss.owner(self._dss.without_prefix(item.whole_key))
        if owner is not Owner.THIS or not self._is_provable_in_dss(value):
            return _NOT_OWN
        # The key's mutex needs its name. A newer entry is a write that Redis has too.
        is_deleted = is_trial or self._dss.delete_unchanged(
            item.whole_key, item.entry_version or ""
        )
        return DELETED if is_deleted else ""


def _are_equal(original: Value | NoValue, copy: Value | NoValue) -> bool:
    if isinstance(original, Value) and isinstance(copy, Value):
        with suppress(Exception):  # A value's class can define any comparison.
            return bool(original.data == copy.data)
    return False


def _check_key_functions(in_redis: KeyForm, in_dss: KeyForm) -> bool:
    """Raise if keys cannot be matched between the caches. Return True if some cannot be listed."""
    if not (in_redis.is_invertible and in_redis.prefix and in_dss.is_invertible):
        raise CommandError(
            "the keys cannot be listed, because KEY_FUNCTION hashes them or adds no prefix. "
            "Instead, keep mirroring until all older values and sessions have expired"
        )
    has_hidden_keys = False
    for probe in (Name(key, None) for key in _PROBES):
        for source, target in ((in_redis, in_dss), (in_dss, in_redis)):
            stored = source.make(probe)
            if (name := source.parse(stored)) is None:
                has_hidden_keys = True
            elif source.make(name) == stored and target.make(name) != target.make(probe):
                raise CommandError(
                    "nothing was changed, because the KEY_FUNCTION of one cache alters some keys. "
                    "Give both caches the same one"
                )
    return has_hidden_keys
