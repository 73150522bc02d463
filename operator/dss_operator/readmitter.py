"""Replaces members that lost their disks, when replacement.py allows it.

It makes the same API calls as `dss members replace`, and changes no pod or PVC.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from dss.topology.model import DSSCluster
from dss_operator.events import Event
from dss_operator.members import groups_of, pod_ready, pods_by_member, replicas_of, unready_for
from dss_operator.readmission import Finding, is_empty, judge
from dss_operator.rollout import UNREADY_S, spare
from dss_operator.sampling import Answered, NodeError, Nodes
from dss_operator.state import Object, Observed

LOCK_NODES: Final = "/v1/raft/members"
QUEUE_NODES: Final = "/v1/queue-nodes"
VIEWS: Final[Mapping[str, str]] = {"lock": LOCK_NODES, "queue": QUEUE_NODES}
"""The lock node endpoint that lists the members of each role."""


class Readmitter:
    """Replaces the members of one cluster that came up with an empty disk.

    Args:
        emit: emits Events.

    Attributes:
        messages: one status message for each role that had a lost disk in the last reconcile.
    """

    def __init__(self, nodes: Nodes, tell: Callable[[list[Event]], Awaitable[None]]) -> None:
        self._nodes = nodes
        self._tell = tell
        self._let_in: set[str] = set()
        """The members for which the last reconcile took a step."""
        self.found: tuple[str, ...] = ()

    async def look(
        self,
        cluster: str,
        spec: DSSCluster,
        observed: Observed,
        ask: Callable[[], Awaitable[Mapping[str, Answered]]],
        token: str,
        now: float,
        in_transit: set[str],
    ) -> None:
        """Take at most one replacement step for each role. May raise LeaseNotHeld.

        Args:
            poll: fetches the members' current Raft status. It is called only if a member is running
                but not ready.
            now: Unix time in seconds.
            in_transit: the members that are joining or leaving, and are expected to be empty or
                unready.
        """
        before, self._let_in, self.found = self._let_in, set(), ()
        pods = {m: pod for m, pod in pods_by_member(observed).items() if m not in in_transit}
        ready = {member for member, pod in pods.items() if pod_ready(pod)}
        up = {m for m in pods.keys() - ready if m.startswith(tuple(VIEWS)) and _address(pods[m])}
        answers = await ask() if up else {}
        empty = {member for member in up if is_empty(answers.get(member))}
        asked = [m for m in sorted(ready) if m.startswith("lock-") and groups_of(answers.get(m))]
        if not empty or not asked:
            return  # while a cluster bootstraps, no lock node can report the membership
        address = _address(pods[asked[0]])
        for role, path in VIEWS.items():
            mine = {member for member in empty if member.startswith(role)}
            view = await self._view(address, path, token) if mine else None
            if view is None:  # without the membership, an empty node may just be loading its data
                mine = {member for member in mine if unready_for(pods[member], now) >= UNREADY_S}
            if not mine:
                continue
            count = replicas_of(observed, f"{cluster}-{role}")
            members = [f"{role}-{ordinal}" for ordinal in range(1, count + 1)]
            members = [member for member in members if member not in in_transit]
            finding = judge(mine, members, ready, answers, view, spare(spec, role))
            message = finding.message
            if finding.member:
                self._let_in.add(finding.member)
                if finding.member not in before:
                    await self._tell([Event("Normal", "Readmission", message)])
                message += await self._carry_out(finding, address, token)
            if message:
                self.found += (message,)

    async def _view(self, address: str, path: str, token: str) -> dict[str, Any] | None:
        try:
            return await self._nodes.get(address, path, token)
        except NodeError:
            return None

    async def _carry_out(self, finding: Finding, address: str, token: str) -> str:
        """Execute one step. Return the text to append to the status message if it fails.

        The call completes before the next reconcile starts, because a delayed removal would remove
        the member's new disk.
        """
        change, member = self._nodes.change, finding.member
        try:
            if finding.verb == "remove":
                await change("DELETE", address, f"{LOCK_NODES}/{member}", token)
            elif finding.verb == "add":
                await change("POST", address, LOCK_NODES, token, {"node_id": member})
            else:
                await change("POST", address, f"{QUEUE_NODES}/{member}/replace", token)
        except NodeError as error:
            return f". Not yet: {error.said or error}"
        return ""


def _address(pod: Object) -> str:
    return (pod.get("status") or {}).get("podIP") or ""
