"""The stored form of the values in a `DssCache`.

Integers are stored as plain numbers, so that the nodes can increment them. Other values are
pickled, as in Django's own backends. Unpickling can run code, so each pickle is signed with
Django's SECRET_KEY and verified first: write access to the cache is not enough to forge one.

The options SERIALIZER and COMPRESSOR change the format. The signature then covers the names of
their classes, so a process with other options sees a miss instead of data that it cannot parse.
"""

import hmac
import logging
import pickle
import re
from collections.abc import Mapping
from functools import lru_cache
from typing import Any, Final

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import salted_hmac
from django.utils.encoding import force_bytes
from django.utils.module_loading import import_string

from dss.base.limits import KIB
from dss.django.options import is_supported

_SALT: Final = "dss.django.DssCache"
_SIGNATURE_BYTES: Final = 32
_SECRETS_MAX: Final = 8
"""How many of SECRET_KEY and its fallbacks keep their derived signing key in memory."""
_RECENT_VALUES_MAX: Final = 1_024
_RECENT_BYTES_MAX: Final = 2 * KIB
"""The largest value whose verification is remembered. The two limits allow about 5 MiB."""
_COUNTER: Final = re.compile(r"-?[0-9]{1,19}")
"""Matches the text form in which a node returns a counter."""
_DEFAULT_CLASSES: Final = (
    "django_redis.serializers.pickle.PickleSerializer",
    "django_redis.compressors.identity.IdentityCompressor",
)
MISSING: Final = sentinel("MISSING")
_log = logging.getLogger("dss.django")


def is_counter(value: Any) -> bool:
    """Return True for a 64-bit integer, which is stored as a number so that `incr` works."""
    return type(value) is int and abs(value) < 2**63


class Codec:
    """Encodes and decodes values in the format that a cache's OPTIONS select."""

    def __init__(self, options: Mapping[str, Any]) -> None:
        self._serializer = _plugin(options, "SERIALIZER") or _plugin(options, "serializer")
        self._compressor = _plugin(options, "COMPRESSOR")
        self._format = "".join(
            f"{type(each).__module__}.{getattr(each, '__name__', type(each).__name__)}\0"
            for each in (self._serializer, self._compressor)
            if each
        )

    def encode(self, key: str, value: Any) -> int | bytes:
        if is_counter(value):
            return value  # type: ignore[no-any-return]
        if self._serializer:
            data: bytes = force_bytes(self._serializer.dumps(value))
        else:
            data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
        if self._compressor:  # It may return short data unchanged, which the first byte records.
            compressed = self._compressor.compress(data)
            data = bytes([compressed != data]) + compressed
        return _signature(settings.SECRET_KEY, self._format + key, data) + data

    def decode(self, key: str, raw: Any, secret: str | bytes = "") -> Any:
        """Decode a cached value, or return MISSING if it must be treated as a miss.

        That is the case if its signature is wrong, or if the pickled class cannot be imported. A
        caller with many values passes SECRET_KEY as `secret`, because reading a setting is slow.
        """
        if not isinstance(raw, bytes):
            if isinstance(raw, str) and _COUNTER.fullmatch(raw):
                raw = int(raw)
            if raw is MISSING or is_counter(raw):
                return raw
            raw = b""
        key = self._format + key
        verify = _verify_recent if len(raw) <= _RECENT_BYTES_MAX else _verify
        data = verify(secret or settings.SECRET_KEY, key, raw)
        if data is None:
            for fallback in settings.SECRET_KEY_FALLBACKS:
                if (data := verify(fallback, key, raw)) is not None:
                    break
        if data is None:
            _log.warning(
                "a value that was not signed with this SECRET_KEY, or has another format, counts "
                "as missing"
            )
            return MISSING
        if self._compressor:
            data = self._compressor.decompress(data[1:]) if data[0] else data[1:]
        try:
            return (self._serializer or pickle).loads(data)
        except (AttributeError, ImportError) as error:
            _log.warning("a value of a class that cannot be imported counts as missing: %s", error)
            return MISSING


def _plugin(options: Mapping[str, Any], name: str) -> Any:
    """Create the serializer or compressor of an option, or return None for the default."""
    given = options.get(name)
    if not given or given in _DEFAULT_CLASSES or not is_supported(name, given):
        return None
    try:
        factory = import_string(given) if isinstance(given, str) else given
    except ImportError as error:
        raise ImproperlyConfigured(
            f"CACHES: the class in the option {name} cannot be imported ({error}). Install its "
            "package, or remove the option"
        ) from None
    if name == "serializer":  # Django's RedisCache also accepts an instance.
        return factory() if callable(factory) else factory
    return factory(options=options)


def _verify(secret: str | bytes, key: str, raw: bytes) -> bytes | None:
    """Return the data of a signed value, or None if its signature is wrong."""
    data = raw[_SIGNATURE_BYTES:]
    is_signed = hmac.compare_digest(raw[:_SIGNATURE_BYTES], _signature(secret, key, data))
    return data if is_signed else None


_verify_recent: Final = lru_cache(_RECENT_VALUES_MAX)(_verify)
"""Spares a popular value its HMAC while the secret, the key and all of its bytes are the same."""


def _signature(secret: str | bytes, key: str, data: bytes) -> bytes:
    """Sign the data together with its key, so that a value cannot be copied to another key."""
    name = key.encode()
    signer = _signer(secret).copy()
    signer.update(len(name).to_bytes(4) + name + data)
    return signer.digest()


@lru_cache(_SECRETS_MAX)
def _signer(secret: str | bytes) -> hmac.HMAC:
    """Return an HMAC without data, to be copied. Deriving its key costs more than signing."""
    return salted_hmac(_SALT, b"", secret, algorithm="sha256")  # type: ignore[no-any-return]
