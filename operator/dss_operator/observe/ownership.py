"""Decides which operator manages a cluster when two installations watch it.

`status.operator` names the leader election Lease (`namespace/name`) of the operator that manages
the cluster. Other operators ignore the cluster while that Lease is being renewed. If renewals stop,
they wait for a grace period, because the managing operator may only be restarting.

An operator that watches specific namespaces takes precedence over one that watches all of them. It
was installed for those namespaces on purpose, and it may lack permission to read the other
operator's Lease.

Leader election among the replicas of a single installation is in lease.py.
"""

import logging
from collections.abc import Callable
from typing import Final

from dss_operator.clients.kube import LEASES, Kube
from dss_operator.settings import Settings
from dss_operator.state import FIELD_MANAGER, Resource

log = logging.getLogger("dss_operator.ownership")

TAKEOVER_AFTER_S: Final = 60.0
"""How long another operator's Lease must go unrenewed before this operator takes over its cluster.

This is longer than an operator upgrade takes.
"""


class Ownership:
    """Tracks whether another operator installation manages a cluster."""

    def __init__(self, kube: Kube, settings: Settings, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._settings = settings
        self._clock = clock
        self._seen: tuple[str, str] = ("", "")
        """The other operator's Lease name, and that Lease's last observed holder and renewal time.
        """
        self._seen_at = clock()

    async def other_owner(self, resource: Resource) -> str:
        """If another operator manages the cluster, return the name of its leader election Lease.

        Return "" if this operator may manage the cluster.
        """
        other = str(resource.status.get("operator") or "")
        if (
            other.partition("/")[0] in ("", self._settings.pod_namespace)
            or self._settings.watch_namespaces
        ):
            return ""
        seen = (other, await self._lease_state(other))
        if seen != self._seen:
            if seen[0] != self._seen[0]:
                log.info(
                    "%s/%s is managed by the operator that holds Lease %s",
                    resource.namespace,
                    resource.name,
                    other,
                )
            self._seen, self._seen_at = seen, self._clock()
        return other if self._clock() < self._seen_at + TAKEOVER_AFTER_S else ""

    async def _lease_state(self, other: str) -> str:
        """Return the holder and renewal time of the other operator's Lease, as one string."""
        namespace, _, name = other.partition("/")
        lease = await self._kube.get(LEASES, namespace, name or FIELD_MANAGER)
        spec = (lease or {}).get("spec") or {}
        return f"{spec.get('holderIdentity')} {spec.get('renewTime')}"
