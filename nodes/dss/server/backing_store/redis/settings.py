"""Interprets what Redis reports about itself: its settings and its INFO fields."""

import re
from collections.abc import Mapping
from typing import Final

from dss.server.backing_store.ports import Usage

CHECKED_SETTINGS: Final = (
    "appendonly",
    "appendfsync",
    "no-appendfsync-on-rewrite",
    "maxmemory",
    "maxmemory-policy",
)
USAGE_FIELDS: Final = "used_memory mem_not_counted_for_evict maxmemory maxmemory_policy"


def parse_info(reply: bytes) -> dict[str, str]:
    lines = reply.decode(errors="replace").splitlines()
    return dict(line.split(":", 1) for line in lines if ":" in line)


def key_count(info: Mapping[str, str], kind: str) -> int:
    """Return the number of `keys`, or of keys with a TTL (`expires`), in all databases."""
    counts = ",".join(value for name, value in info.items() if name.startswith("db"))
    return sum(map(int, re.findall(rf"\b{kind}=(\d+)", counts)))


def usage_of(info: Mapping[str, str], write_error: str) -> Usage:
    used = int(info.get("used_memory", 0)) - int(info.get("mem_not_counted_for_evict", 0))
    policy = info.get("maxmemory_policy", "")
    has_victims = policy.startswith("volatile") and key_count(info, "expires") > 0
    evicts = has_victims or policy.startswith("allkeys")
    return Usage(used, int(info.get("maxmemory", 0)), evicts, write_error)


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
