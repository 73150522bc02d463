"""Polls the Raft status of a cluster's members: lock nodes every time, the others less often."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from dss_operator.members import pods_by_member, replicas_of
from dss_operator.sampling import Answered, Nodes, ask_all
from dss_operator.state import Observed

QUEUES_S: Final = 10.0
"""The polling interval for queue and cache nodes. A queue node's response has an entry for every
partition, and is needed only for the resource's status.
"""


class Rounds:
    """Polls one cluster's members, and keeps the latest result for each in `statuses`."""

    def __init__(self, nodes: Nodes, clock: Callable[[], float]) -> None:
        self._nodes = nodes
        self._clock = clock
        self._queues_at = float("-inf")
        self.answers: dict[str, Answered] = {}

    async def ask(
        self, cluster: str, observed: Observed, token: str, *, everybody: bool = False
    ) -> dict[str, Answered]:
        """Poll the members that are due, and return the results for the lock nodes.

        The result is empty while the lock StatefulSet does not exist.

        Args:
            all_roles: poll the queue and cache nodes even if they are not due.
        """
        due = everybody or self._clock() >= self._queues_at + QUEUES_S
        roles = ["queue", "cache"] if due else []
        found = {n: a for n, a in self.answers.items() if not n.startswith(("lock", *roles))}
        if roles:
            self._queues_at = self._clock()
        asked = await asyncio.gather(
            *(self._ask_role(cluster, role, observed, token) for role in ("lock", *roles))
        )
        locks = asked[0]
        for answers in asked:
            found |= answers
        self.answers = found
        return locks

    async def _ask_role(
        self, cluster: str, role: str, observed: Observed, token: str
    ) -> dict[str, Answered]:
        pods = pods_by_member(observed)
        replicas = replicas_of(observed, f"{cluster}-{role}")
        members = [f"{role}-{ordinal}" for ordinal in range(1, replicas + 1)]
        at_ms = round(self._clock() * 1_000)
        answers = await ask_all(self._nodes, pods, members, token, at_ms)
        return {answer.member: answer for answer in answers}
