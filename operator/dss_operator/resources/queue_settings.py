"""Translates a DSSQueue's settings for the nodes, and describes them for its status. No I/O."""

import json
import re
from typing import Any, Final

from dss.deploy.queue_defaults import QUEUE_DEFAULTS, RATE_DEFAULTS
from dss.deploy.resource_specs import KEPT_IF_REMOVED, DSSQueueSpec, camel_case
from dss_operator.resources.common import Item, NotReady
from dss_operator.state import Object

FLOW_CONTROL: Final = ("fair", "rate", "max_in_flight", "key_rate", "key_max_in_flight")
HISTORY: Final = ("history_ms", "history_max_bytes")
_REMEDIES: Final = {
    "Create a new queue without the `partitions` setting": "It waits for `partitions`",
    "dead-letter queue: choose another": (
        "dead-letter queue: declare `ordered: false` for it, or choose another"
    ),
}
"""Replaces the nodes' advice with what the author of a DSSQueue can do."""


def declared_settings(spec: DSSQueueSpec) -> Object:
    """Return the settings that a resource declares, as the nodes report them."""
    given = _snake_case(spec.settings)
    if unknown := given.keys() - QUEUE_DEFAULTS.keys():
        raise NotReady(
            "Refused", f"spec.settings.{camel_case(min(unknown))} needs a newer operator"
        )
    # Declare the one partition that limits need, because a worker may have created more.
    if any(map(given.get, FLOW_CONTROL)) and given.setdefault("partitions", 1) != 1:
        raise NotReady(
            "Refused", "limits and fairness need one partition: remove spec.settings.partitions"
        )
    rates = {key: RATE_DEFAULTS | given[key] for key in ("rate", "key_rate") if key in given}
    settings = given | rates
    return {key: settings[key] for key in QUEUE_DEFAULTS if key in settings and key != "managed"}


def removed_settings(item: Item, declared: Object, live: Object) -> Object:
    """Return the default of each setting that this resource has removed, but the queue still has.

    A setting that only a previous resource of the queue declared is not among them.
    """
    previous = item.status.get("declaredSettings")
    if previous is None:
        # Earlier operators recorded the declared settings only in the queue.
        managed = live.get("managed") or {}
        is_own = item.status.get("ownsQueue") and managed.get("by") == str(item)
        previous = [camel_case(key) for key in managed["settings"]] if is_own else []
    return {
        key: default
        for key, default in QUEUE_DEFAULTS.items()
        if camel_case(key) in previous
        and key not in (*declared, *KEPT_IF_REMOVED)
        and live.get(key, default) != default
    }


def exclusions(settings: Object) -> dict[str, tuple[str, ...]]:
    """Return the limits that the nodes refuse beside each of these settings."""
    excluded: dict[str, tuple[str, ...]] = {}
    if settings.get("partitions", 1) != 1:
        excluded["partitions"] = FLOW_CONTROL
    if settings.get("ordered"):
        excluded["ordered"] = ("key_max_in_flight",)
    if settings.get("fair") is False:
        excluded["fair"] = ("key_rate", "key_max_in_flight")
    return excluded


def undeclared_conflicts(desired: Object, live: Object) -> dict[str, str]:
    """Return the desired settings that the queue's undeclared limits rule out, with the remedy."""
    causes = {}
    for key, excluded in exclusions(desired).items():
        if limits := [
            camel_case(name) for name in excluded if name not in desired and live.get(name)
        ]:
            causes[key] = (
                "that conflicts with settings of the queue that this resource does not declare "
                f"({', '.join(limits)}). Unset them on the queue"
            )
    return causes


def _snake_case(value: Any) -> Any:
    if not isinstance(value, dict):
        return value
    return {re.sub("([A-Z])", r"_\1", key).lower(): _snake_case(value[key]) for key in value}


def describe_changes(before: Object, changes: Object) -> str:
    parts = [
        f"{camel_case(key)} from {json.dumps(before[key])} to {json.dumps(value)}"
        for key, value in changes.items()
    ]
    return f"changed {', '.join(parts) or 'no setting'}"


def describe_differences(live: Object, desired: Object, causes: dict[str, str]) -> str:
    """Name each setting that does not hold, with its cause and a remedy."""
    parts = []
    for key, cause in causes.items():
        wanted = json.dumps(desired[key])
        state = f"is {json.dumps(live[key])} instead of" if live[key] != desired[key] else "is"
        advice = cause
        for general, specific in _REMEDIES.items():
            advice = advice.replace(general, specific)
        parts.append(f"spec.settings.{camel_case(key)} {state} {wanted}: {advice}.")
    return " ".join([*parts, "All other settings apply, and the operator keeps retrying"])


def describe_limits(settings: Object) -> str:
    """Summarize the flow control, as in `fair, 600/60s, 2 in flight per key`."""
    parts = [name for name in ("paused", "fair") if settings.get(name)]
    for prefix, suffix in (("", ""), ("key_", " per key")):
        if rate := settings[f"{prefix}rate"]:
            parts.append(f"{rate['count']}/{rate['per_ms'] / 1_000:g}s{suffix}")
        if most := settings[f"{prefix}max_in_flight"]:
            parts.append(f"{most} in flight{suffix}")
    return ", ".join(parts) or "none"
