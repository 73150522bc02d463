"""Converts the settings of a queue from the SDK's names and units to those of the nodes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from dss.base.errors import Invalid
from dss.client.checks import check_seconds
from dss.client.rate import Rate

_IN_SECONDS: Final = ("visibility", "dedup_window", "expires")
"""The settings that the SDK takes in seconds, and the nodes in milliseconds with the suffix `_ms`.
"""
_RATES: Final = ("rate", "key_rate")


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
            per_ms = check_seconds(f"{name}.per", rate.per)
            fields[name] = {"count": rate.count, "per_ms": per_ms, "burst": rate.burst}
        elif rate is not None and not isinstance(rate, dict):
            raise Invalid(f"{name} is a Rate, such as Rate(600, per=60), or None; not {rate!r:.60}")
    return fields
