"""Accepts django-redis's `client` argument, which subclasses and wrappers pass on as None."""

from collections.abc import Callable
from functools import wraps
from typing import Any, Final

from dss.base.redaction import scrub
from dss.django.call_sites import warn_once
from dss.django.scrubbing import inherited

_POSITIONS: Final = {
    "add": 4, "clear": 0, "decr": 3, "delete": 3, "delete_many": 2, "delete_pattern": 3,
    "expire": 3, "expire_at": 3, "get": 3, "get_many": 2, "has_key": 2, "incr": 3,
    "incr_version": 3, "iter_keys": 2, "keys": 2, "lock": 6, "persist": 2, "pexpire": 3,
    "pexpire_at": 3, "pttl": 2, "set": 4, "set_many": 3, "touch": 3, "ttl": 2,
}  # fmt: skip
"""The number of parameters before `client` in each of django-redis's methods."""
_LATER_PARAMETERS: Final = {
    "delete_pattern": ("itersize",), "incr": ("ignore_key_check",), "iter_keys": ("version",),
    "lock": ("thread_local",), "set": ("nx", "xx"),
}  # fmt: skip
_REFUSAL: Final = (
    "passes a Redis client or pipeline to the cache, which DSS cannot use. Remove the argument "
    "`client`, or keep a separate Redis cache for that code"
)


def accept_client_argument[C: type](cls: C) -> C:
    """Decorate a cache class, so that its methods accept `client=None` and refuse a real client.

    The methods also scrub their errors, so that they need no second wrapper from `scrubbed`.
    """
    for name in _POSITIONS:
        if callable(getattr(cls, name, None)):
            setattr(cls, name, _accepting(name, vars(cls).get(name) or inherited(cls, name)))
    return cls


def _accepting(name: str, method: Callable[..., Any]) -> Callable[..., Any]:
    position, later = 1 + _POSITIONS[name], _LATER_PARAMETERS.get(name, ())  # 1 is for `self`

    @wraps(method)
    def call(*args: Any, client: object = None, **kwargs: Any) -> Any:
        try:
            if position < len(args) <= position + 1 + len(later):
                args, (client, *values) = args[:position], args[position:]
                kwargs.update(zip(later, values, strict=False))
            if client is not None:
                warn_once(_REFUSAL)
                raise TypeError(f"this call {_REFUSAL}")
            return method(*args, **kwargs)
        except BaseException as error:
            scrub(error)
            raise

    return call
