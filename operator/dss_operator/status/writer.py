"""Writes a cluster's status when it has changed, with a rate limit."""

from collections.abc import Callable
from typing import Any, Final

import msgspec

from dss_operator.clients.kube import CLUSTERS, Kube
from dss_operator.state import Resource

WRITE_INTERVAL_MIN_S: Final = 5.0
"""The minimum time between two status writes, except for writes marked `immediate`."""


class StatusWriter:
    """Writes one cluster's status, skipping redundant writes and limiting their rate.

    Attributes:
        due: the `clock` time at which to retry a write that the rate limit postponed. It is
            infinity if no write is waiting.
    """

    def __init__(self, kube: Kube, clock: Callable[[], float]) -> None:
        self._kube = kube
        self._clock = clock
        self._written: dict[str, Any] = {}
        self._returned: dict[str, Any] = {}
        self._written_at = float("-inf")
        self.due = float("inf")

    def overwritten(self, resource: Resource) -> bool:
        """Return True if the resource's status has changed since this writer last wrote it.

        A user or another operator replica may have changed it.
        """
        return bool(self._returned) and resource.status != self._returned

    async def write(
        self, resource: Resource, status: dict[str, Any], *, immediate: bool
    ) -> Resource | None:
        """Write the status and return the updated resource, or None if skipped or postponed.

        Args:
            immediate: bypass the rate limit.

        Raises:
            ApiError: the write failed. The status is 409 if the resource changed since it was read.
            LeaseNotHeld: this process lost the Lease.
        """
        self.due = float("inf")
        if status == resource.status:
            return None
        if status == self._written and resource.status == self._returned:
            return None  # the CRD schema drops some fields, so rewriting would change nothing
        now = self._clock()
        if not immediate and now < self._written_at + WRITE_INTERVAL_MIN_S:
            self.due = self._written_at + WRITE_INTERVAL_MIN_S
            return None
        body = {
            "apiVersion": CLUSTERS.api_version,
            "kind": CLUSTERS.kind,
            "metadata": {
                "name": resource.name, "namespace": resource.namespace, "uid": resource.uid,
                # This precondition rejects a delayed write from a former Lease holder.
                "resourceVersion": resource.resource_version,
            },
            "status": status,
        }  # fmt: skip
        response = await self._kube.apply_status(body)
        self._written = status
        if not immediate:
            self._written_at = now
        self._returned = response.get("status") or {}
        return msgspec.structs.replace(
            resource,
            status=self._returned,
            resource_version=response["metadata"].get("resourceVersion", ""),
        )
