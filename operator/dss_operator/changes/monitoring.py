"""Decides when the Prometheus of an earlier operator gets the metrics token. No I/O."""

from __future__ import annotations

from typing import Final

from dss.deploy.kube.monitoring import TOKEN_VOLUME
from dss_operator.plan.last_applied import last_applied_of
from dss_operator.state import Observed, Resource

HIDDEN_NAMES_LEVEL: Final = 8
"""The feature level of the first release whose metrics name queues only to a token."""


def prometheus_predates_token(resource: Resource, observed: Observed, image: str) -> bool:
    """Return True if Prometheus lacks the token, and the queue nodes do not require it yet.

    Adding the token restarts Prometheus, which an operator upgrade must not do. It is added when an
    upgrade to `image` begins, long before the queue nodes restart. The nodes' feature levels reveal
    an upgrade that has kept the image's name.
    """
    live = observed.owned.get(("StatefulSet", f"{resource.name}-prometheus"))
    if live is None:
        return False
    if any(each["name"] == TOKEN_VOLUME for each in live["spec"]["template"]["spec"]["volumes"]):
        return False
    applied = last_applied_of(observed, f"{resource.name}-queue")
    if applied is None or applied.images.get("queue") != image:
        return False
    members = resource.status.get("queue", {}).get("members", ())
    levels = [each.get("featureLevel", 0) for each in (resource.status, *members)]
    return bool(max(levels) < HIDDEN_NAMES_LEVEL)
