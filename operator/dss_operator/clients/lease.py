"""Leader election among operator replicas, with one Lease per set of watched namespaces.

Replicas that do not hold the Lease wait. A holder that fails to renew stops writing before another
replica may take over: `Kube` checks the remaining time before every write. A waiting replica
measures the time since the holder's last renewal on its own clock, so clock skew does not matter.
"""

import asyncio
import logging
from collections.abc import Callable
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final

from dss.base.tasks import supervised
from dss_operator.clients.kube import LEASES, ApiError, Kube
from dss_operator.state import Object

log = logging.getLogger("dss_operator.lease")

RENEWALS: Final = 3
"""The number of renewal attempts per Lease duration."""
WRITABLE_FRACTION: Final = 0.8
"""The fraction of the Lease duration for which a holder may write without renewing. The remainder
is a margin for a write that was sent but that the API server has not processed yet.
"""


class Leadership:
    """Acquires, renews and releases the leader election Lease for this process.

    Args:
        clock: returns monotonic time in seconds.
        on_standby: called whenever another replica is found to hold the Lease.
    """

    def __init__(
        self,
        kube: Kube,
        *,
        namespace: str,
        name: str,
        identity: str,
        lease_s: float,
        clock: Callable[[], float],
        on_standby: Callable[[], None] = lambda: None,
    ) -> None:
        self._kube = kube
        self.namespace = namespace
        self.name = name
        self._identity = identity
        self._lease_s = lease_s
        self._clock = clock
        self._on_standby = on_standby
        self._held_until = float("-inf")
        self._seen: tuple[str, str] = ("", "")
        self._seen_at = clock()
        self._changed = asyncio.Event()
        self._waiting = False

    @property
    def held(self) -> bool:
        return self.remaining_s > 0

    @property
    def remaining_s(self) -> float:
        """For how many more seconds the Lease lets this process write; 0 or less if not held."""
        return self._held_until - self._clock()

    async def wait(self) -> None:
        """Wait until this process holds the Lease."""
        while not self.held:
            self._changed.clear()
            await self._changed.wait()

    async def run(self) -> None:
        """Acquire and renew the Lease until cancelled, then release it."""
        try:
            await self._keep_renewing()
        finally:
            if self.held:
                self._held_until = float("-inf")
                await asyncio.shield(self._release())

    @supervised
    async def _keep_renewing(self) -> None:
        while True:
            try:
                await self.try_acquire_or_renew()
            except ApiError as error:
                log.warning("lease %s/%s: %s", self.namespace, self.name, error)
            await asyncio.sleep(self._lease_s / RENEWALS)

    async def try_acquire_or_renew(self) -> bool:
        """Try once to acquire or renew the Lease. Return True if this process now holds it."""
        started = self._clock()
        lease = await self._kube.get(LEASES, self.namespace, self.name)
        try:
            if lease is None:
                await self._kube.create(LEASES, self.namespace, self._body({}, self._identity))
            elif self._may_acquire(lease):
                body = self._body(lease, self._identity)
                await self._kube.replace(LEASES, self.namespace, self.name, body)
            else:
                self._log_waiting(lease)
                self._on_standby()
                return False
        except ApiError as error:
            if error.status == HTTPStatus.CONFLICT:  # another replica wrote first
                return self.held
            raise
        if not self.held:
            log.info("lease %s/%s is held by %s", self.namespace, self.name, self._identity)
        self._held_until = started + self._lease_s * WRITABLE_FRACTION
        self._waiting = False
        self._changed.set()
        return True

    def _may_acquire(self, lease: Object) -> bool:
        spec: dict[str, Any] = lease.get("spec") or {}
        holder = spec.get("holderIdentity") or ""
        if holder in ("", self._identity):
            return True
        seen = (holder, str(spec.get("renewTime")))
        if seen != self._seen:
            self._seen, self._seen_at = seen, self._clock()
        return self._clock() - self._seen_at > float(spec.get("leaseDurationSeconds") or 0)

    def _log_waiting(self, lease: Object) -> None:
        if not self._waiting:
            self._waiting = True
            holder = (lease.get("spec") or {}).get("holderIdentity")
            log.info("lease %s/%s is held by %s: waiting", self.namespace, self.name, holder)

    def _body(self, lease: Object, holder: str) -> Object:
        """Return the Lease object to write, renewed for `holder`.

        It keeps the resourceVersion that was read, so the write is a compare-and-swap.
        """
        now = datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%S.%fZ")
        spec: dict[str, Any] = dict(lease.get("spec") or {})
        if spec.get("holderIdentity") != holder:
            spec["acquireTime"] = now
            spec["leaseTransitions"] = int(spec.get("leaseTransitions") or 0) + 1
        spec |= {"holderIdentity": holder, "renewTime": now}
        spec["leaseDurationSeconds"] = max(1, round(self._lease_s))
        meta = {"name": self.name, "namespace": self.namespace}
        if lease:
            meta["resourceVersion"] = lease["metadata"]["resourceVersion"]
        return {
            "apiVersion": LEASES.api_version, "kind": LEASES.kind, "metadata": meta, "spec": spec,
        }  # fmt: skip

    async def _release(self) -> None:
        """Release the Lease so that a successor need not wait. On failure it simply expires."""
        try:
            lease = await self._kube.get(LEASES, self.namespace, self.name)
            if lease and (lease.get("spec") or {}).get("holderIdentity") == self._identity:
                body = self._body(lease, "")
                await self._kube.replace(LEASES, self.namespace, self.name, body)
        except ApiError as error:
            log.info("lease %s/%s could not be released: %s", self.namespace, self.name, error)
