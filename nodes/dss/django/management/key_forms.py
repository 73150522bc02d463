"""Recovers a cache key from its stored form, and decides which alias a stored key belongs to."""

import re
from collections.abc import Iterable
from enum import Enum, auto
from itertools import takewhile
from typing import Any, Final, NamedTuple

_KEY: Final = "dsskeyplaceholder"
_VERSION: Final = 918_273_645
_NUMBER: Final = "0|-?[1-9][0-9]{0,17}"


class Name(NamedTuple):
    """What an application passes to a cache."""

    key: str
    version: Any
    """None if the KEY_FUNCTION omits the version."""


class Owner(Enum):
    """The alias to which a stored key belongs."""

    THIS = auto()
    OTHER = auto()
    EITHER = auto()


class KeyForm:
    """The inverse of a cache's KEY_FUNCTION.

    Args:
        any_version: accept any text as a version. Where keys are shared with other programs, that
            would mistake `shop:sessions:1:ann` for a key of the prefix `shop`.

    Attributes:
        prefix: the text with which all stored keys start.
        is_invertible: False if the function hashes the keys.
    """

    def __init__(self, cache: Any, *, any_version: bool = False) -> None:
        self._cache = cache
        sample = self.make(Name(_KEY, _VERSION))
        self.is_invertible = _KEY in sample
        if self.is_invertible:
            self.prefix = re.split(f"{_KEY}|{_VERSION}", sample)[0]
            versions = f"{re.escape(str(cache.version))}|{'[^:]+' if any_version else _NUMBER}"
            pattern = re.escape(sample).replace(_KEY, "(?P<key>.*)", 1)
            pattern = pattern.replace(str(_VERSION), f"(?P<version>{versions})", 1)
            pattern = pattern.replace(_KEY, ".*").replace(str(_VERSION), f"(?:{versions})")
        else:
            samples = [self.make(Name(key, None)) for key in "abcdefgh"]
            shared = takewhile(lambda column: len(set(column)) == 1, zip(*samples, strict=False))
            self.prefix = "".join(column[0] for column in shared)
            pattern = f"{re.escape(self.prefix)}(?P<key>.*)"
        self._pattern = re.compile(pattern, re.DOTALL)

    def make(self, name: Name) -> str:
        """Return the stored form of a key."""
        return str(self._cache.make_key(name.key, version=name.version))

    def parse(self, stored: str) -> Name | None:
        """Return the key and the version, or None if the stored key has another form."""
        if (found := self._pattern.fullmatch(stored)) is None:
            return None
        version = found.groupdict().get("version")
        if version == str(self._cache.version):
            version = self._cache.version
        elif version is not None and re.fullmatch(_NUMBER, version):
            version = int(version)
        return Name(found["key"], version)

    def is_default_version(self, name: Name) -> bool:
        """Return True if the name has the cache's VERSION."""
        return name.version in (None, self._cache.version)

    def owner(self, stored: str, rivals: Iterable[KeyForm]) -> Owner:
        """Return whether this form or one of the others fits a stored key better."""
        own = self.fit(stored)
        best = max((rival.fit(stored) for rival in rivals), default=None)
        if own == _NO_FIT or (best is not None and best > own):
            return Owner.OTHER
        return Owner.EITHER if best == own else Owner.THIS

    def fit(self, stored: str) -> tuple[int, bool]:
        """Rank this form for a stored key: by the length of its prefix, and then by its VERSION."""
        name = self.parse(stored)
        if name is None:
            return _NO_FIT
        return len(stored) - len(name.key), self.is_default_version(name)


_NO_FIT: Final = (-1, False)
