"""Warnings about Redis settings that can lose acknowledged writes."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

CHECKED_SETTINGS: Final = (
    "appendonly",
    "appendfsync",
    "no-appendfsync-on-rewrite",
    "maxmemory",
    "maxmemory-policy",
)


def warnings_of(settings: Mapping[str, str]) -> list[str]:
    """Return one warning for each setting that can lose acknowledged writes.

    Args:
        settings: the values of `CHECKED_SETTINGS`, without those that could not be read.
    """
    found = []
    if settings.get("appendonly", "yes") != "yes":
        found.append(
            f"redis: appendonly is {settings['appendonly']}: "
            "acknowledged writes since its last snapshot are lost when Redis restarts"
        )
    else:
        fsync = settings.get("appendfsync", "always")
        if fsync != "always":
            length = "about a second" if fsync == "everysec" else "half a minute"
            found.append(
                f"redis: appendfsync is {fsync}, not always: "
                f"{length} of acknowledged writes may be lost in a power loss"
            )
        elif settings.get("no-appendfsync-on-rewrite", "no") != "no":
            found.append(
                "redis: no-appendfsync-on-rewrite is yes: half a minute of acknowledged writes may "
                "be lost in a power loss while the append-only file is rewritten"
            )
    policy = settings.get("maxmemory-policy", "noeviction")
    if policy != "noeviction" and settings.get("maxmemory", "0") != "0":
        which = "values with a TTL" if policy.startswith("volatile") else "values"
        found.append(
            f"redis: maxmemory-policy is {policy}: when it is full, {which} are evicted before "
            "they expire, and become cache misses"
        )
    unknown = [name for name in CHECKED_SETTINGS if name not in settings]
    if unknown:
        found.append(f"redis: CONFIG is not allowed: {', '.join(unknown)} could not be checked")
    return found
