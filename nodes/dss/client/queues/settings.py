"""The settings of a queue: their wire form, and the `queue_settings` option of all task APIs.

Any process that finds a queue missing creates it with its `queue_settings`. Only a starting worker
changes an existing queue. A change at run time therefore survives sends, reconnections and the
replacement of child processes. Settings that a DSSQueue manages are never changed.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any, Final, Protocol, Unpack

from dss.base.error_text import managed_settings
from dss.base.errors import Conflict, DssError, Forbidden, Invalid, NotFound
from dss.client.checks import check_seconds
from dss.client.keywords import QueueKeywords
from dss.client.rate import Rate

_IN_SECONDS: Final = ("visibility", "dedup_window", "expires", "history")
"""The settings that the SDK takes in seconds, and the nodes in milliseconds with the suffix `_ms`.
"""
_RATES: Final = ("rate", "key_rate")
_LIMITS: Final = ("fair", "max_in_flight", "key_max_in_flight", *_RATES)
PREFETCH_HARM: Final = "prefetched messages hold slots while they wait, and can start in bursts"

_log = logging.getLogger("dss.client")


class Configurable(Protocol):
    """A `Queue`, or its `QueueRequests`."""

    name: str

    async def settings(self) -> dict[str, Any]: ...

    async def create(self, **settings: Unpack[QueueKeywords]) -> None: ...


def wire_settings(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the arguments of `Queue.create` as the HTTP API takes them."""
    fields = dict(settings)
    for name in _IN_SECONDS:
        if name in fields:
            seconds = fields.pop(name)
            fields[f"{name}_ms"] = None if seconds is None else check_seconds(name, seconds)
    for name in _RATES:
        rate = fields.get(name)
        if isinstance(rate, Rate):
            if type(rate.count) is not int:
                raise Invalid(
                    f"{name}.count is a whole number, not {rate.count!r:.60}. For half a message "
                    "per second, use Rate(1, per=2)"
                )
            per_ms = check_seconds(f"{name}.per", rate.per)
            fields[name] = {"count": rate.count, "per_ms": per_ms, "burst": rate.burst}
        elif isinstance(rate, Mapping):  # With the defaults, it equals what the nodes return.
            fields[name] = {"per_ms": 1_000, "burst": None, **rate}
        elif rate is not None:
            raise Invalid(f"{name} is a Rate, such as Rate(600, per=60), or None; not {rate!r:.60}")
    return fields


def limits_of(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the flow control settings that are in effect, including `fair`."""
    return {name: settings[name] for name in _LIMITS if settings.get(name)}


def check_queue_settings(declared: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the option `queue_settings` in the HTTP API's form. The nodes check the values."""
    if declared is None:
        return {}
    if not isinstance(declared, Mapping) or not all(
        isinstance(name, str) and isinstance(one, Mapping) for name, one in declared.items()
    ):
        raise Invalid(
            'queue_settings maps queue names to settings, as in {"mail": {"max_in_flight": 5}}; '
            f"not {declared!r:.60}"
        )
    known = QueueKeywords.__annotations__
    for name, settings in declared.items():
        if unknown := [one for one in settings if one not in known]:
            raise Invalid(
                f"queue_settings of {name!r}: a queue has no setting {unknown[0]!r:.60}; it has: "
                f"{', '.join(known)}"
            )
    return {name: wire_settings(settings) for name, settings in declared.items()}


def without_managed(
    queue: str, current: Mapping[str, Any], requested: Mapping[str, Any]
) -> Mapping[str, Any]:
    """Return the `requested` settings that are not managed. Warn about the others that differ."""
    if not (managed := current.get("managed")):
        return requested
    names = [name for name in requested if name in managed["settings"]]
    if kept := [name for name in names if requested[name] != current.get(name)]:
        _log.warning("%s", managed_settings(queue, managed["by"], kept))
    return {name: value for name, value in requested.items() if name not in names}


async def create_queue(queue: Configurable, settings: Mapping[str, Any] | None) -> None:
    """Create or change a queue with its entry of `queue_settings`, or raise Invalid if refused."""
    try:
        await queue.create(**(settings or {}))
    except (Conflict, Forbidden, Invalid, NotFound) as error:
        if not settings:
            raise
        raise Invalid(f"queue_settings of {queue.name!r} were refused: {error.message}") from error


async def apply_settings(queue: Configurable, settings: Mapping[str, Any]) -> None:
    """Bring a queue in line with its entry of `queue_settings`, because its worker starts.

    If nothing differs, this needs neither the lock nodes nor the right to manage the queue.
    """
    try:
        current = await queue.settings()
    except NotFound:
        await create_queue(queue, settings)
        return
    settings = without_managed(queue.name, current, settings)
    if changed := [name for name in settings if current.get(name) != settings[name]]:
        await create_queue(queue, settings)
        changes = [f"{name} from {current.get(name)} to {settings[name]}" for name in changed]
        _log.warning("queue %r: queue_settings changed %s", queue.name, ", ".join(changes))


async def warn_if_missing(queue: Configurable) -> None:
    """Report a probable typo in `queue_settings`: a queue that no program has used."""
    with suppress(DssError):
        try:
            await queue.settings()
        except NotFound:
            _log.warning(
                "queue_settings names the queue %r, which does not exist, and which this worker "
                "does not know. Check its spelling", queue.name,
            )  # fmt: skip


@lru_cache(256)
def warn_defeated(queue: str, advice: str) -> None:
    """Log, once per process, that a consumer's settings defeat the flow control of a queue."""
    _log.warning("queue %r is fair or limited, but %s", queue, advice)
