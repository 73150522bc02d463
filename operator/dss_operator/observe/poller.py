"""Polls the Raft status of a cluster's members. Lock nodes are polled more often than the rest."""

import asyncio
from collections.abc import Callable
from typing import Final

import msgspec

from dss.server.common.store_status import PairStatus
from dss_operator.clients.node_client import MemberStatus, NodeClient, NodeError, fetch_statuses
from dss_operator.observe.members import pods_by_member, replicas_of
from dss_operator.observe.redis_pair import FIRST
from dss_operator.state import Object, Observed

SLOW_POLL_INTERVAL_S: Final = 10.0
"""The polling interval for queue and cache nodes. A queue node's response has an entry for every
partition, and is needed only for the resource's status.
"""


class StatusPoller:
    """Polls one cluster's members, and keeps the latest result for each in `statuses`."""

    def __init__(self, nodes: NodeClient, clock: Callable[[], float]) -> None:
        self._nodes = nodes
        self._clock = clock
        self._slow_polled_at = float("-inf")
        self.statuses: dict[str, MemberStatus] = {}

    async def poll(
        self, cluster: str, observed: Observed, token: str, *, all_roles: bool = False
    ) -> dict[str, MemberStatus]:
        """Poll the members' Raft status, and return the results for the lock nodes.

        Lock nodes are polled on every call, and other nodes every `SLOW_POLL_INTERVAL_S`. The
        result is empty while the lock StatefulSet does not exist.

        Args:
            all_roles: poll the queue and cache nodes now, regardless of that interval.
        """
        due = all_roles or self._clock() >= self._slow_polled_at + SLOW_POLL_INTERVAL_S
        roles = ["queue", "cache"] if due else []
        latest = {n: a for n, a in self.statuses.items() if not n.startswith(("lock", *roles))}
        if roles:
            self._slow_polled_at = self._clock()
        results = await asyncio.gather(
            *(self._poll_role(cluster, role, observed, token) for role in ("lock", *roles))
        )
        locks = results[0]
        for statuses in results:
            latest |= statuses
        self.statuses = latest
        return locks

    async def _poll_role(
        self, cluster: str, role: str, observed: Observed, token: str
    ) -> dict[str, MemberStatus]:
        pods = pods_by_member(observed)
        replicas = replicas_of(observed, f"{cluster}-{role}")
        members = [f"{role}-{ordinal}" for ordinal in range(1, replicas + 1)]
        at_ms = round(self._clock() * 1_000)
        statuses = await fetch_statuses(self._nodes, pods, members, token, at_ms)
        if role == "cache" and ("Service", f"{cluster}-{FIRST}") in observed.owned:
            statuses = await asyncio.gather(*(self._with_pair(s, pods, token) for s in statuses))
        return {member_status.member: member_status for member_status in statuses}

    async def _with_pair(
        self, polled: MemberStatus, pods: dict[str, Object], token: str
    ) -> MemberStatus:
        """Add a cache node's view of the Redis pair to its status, if it reports one."""
        if polled.body is None:
            return polled
        try:
            node = await self._nodes.get(pods[polled.member]["status"]["podIP"], "/v1/node", token)
            pair = msgspec.convert((node.get("store") or {}).get("pair"), PairStatus)
        except NodeError, msgspec.ValidationError:
            return polled
        return msgspec.structs.replace(polled, pair=pair)
