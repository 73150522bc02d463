"""Replaces members that lost their disks, when replacement.py allows it.

It makes the same API calls as `dss members replace`, and changes no pod or PVC.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final

from dss.deploy.model import DSSCluster
from dss_operator.changes.replacement import ReplacementStep, is_empty, plan_replacement
from dss_operator.changes.rollout import STUCK_AFTER_S, tolerated_failures
from dss_operator.clients.events import Event
from dss_operator.clients.node_client import MemberStatus, NodeClient, NodeError
from dss_operator.observe.members import (
    groups_of,
    pod_ready,
    pods_by_member,
    replicas_of,
    unready_for,
)
from dss_operator.state import Object, Observed

LOCK_NODES: Final = "/v1/raft/members"
QUEUE_NODES: Final = "/v1/queue-nodes"
MEMBERSHIP_PATHS: Final[Mapping[str, str]] = {"lock": LOCK_NODES, "queue": QUEUE_NODES}
"""The API path, served by the lock nodes, that lists the members of each node role."""


class MemberReplacer:
    """Replaces the members of one cluster that came up with an empty disk.

    Args:
        emit: emits Events.

    Attributes:
        messages: one status message for each role that had a lost disk in the last reconcile.
    """

    def __init__(self, nodes: NodeClient, emit: Callable[[list[Event]], Awaitable[None]]) -> None:
        self._nodes = nodes
        self._emit = emit
        self._replacing: set[str] = set()
        """The members for which the last reconcile took a replacement step."""
        self.messages: tuple[str, ...] = ()

    async def reconcile(
        self,
        cluster: str,
        spec: DSSCluster,
        observed: Observed,
        poll: Callable[[], Awaitable[Mapping[str, MemberStatus]]],
        token: str,
        now: float,
        in_transit: set[str],
    ) -> None:
        """Advance the replacement of lock and queue nodes that have lost their disks.

        Each call takes at most one step for each of the two roles. May raise LeaseNotHeld.

        Args:
            poll: fetches the members' current Raft status. It is called only if a member is running
                but not ready.
            now: Unix time in seconds.
            in_transit: the members that are joining or leaving, and are expected to be empty or
                unready.
        """
        before, self._replacing, self.messages = self._replacing, set(), ()
        pods = {m: pod for m, pod in pods_by_member(observed).items() if m not in in_transit}
        ready = {member for member, pod in pods.items() if pod_ready(pod)}
        up = {
            m
            for m in pods.keys() - ready
            if m.startswith(tuple(MEMBERSHIP_PATHS)) and _address(pods[m])
        }
        statuses = await poll() if up else {}
        empty = {member for member in up if is_empty(statuses.get(member))}
        lock_members = [
            m for m in sorted(ready) if m.startswith("lock-") and groups_of(statuses.get(m))
        ]
        if not empty or not lock_members:
            return  # while a cluster bootstraps, no lock node can report the membership
        address = _address(pods[lock_members[0]])
        for role, path in MEMBERSHIP_PATHS.items():
            role_empty = {member for member in empty if member.startswith(role)}
            view = await self._get_membership(address, path, token) if role_empty else None
            if view is None:  # without the membership, an empty node may just be loading its data
                role_empty = {
                    member
                    for member in role_empty
                    if unready_for(pods[member], now) >= STUCK_AFTER_S
                }
            if not role_empty:
                continue
            count = replicas_of(observed, f"{cluster}-{role}")
            members = [f"{role}-{ordinal}" for ordinal in range(1, count + 1)]
            members = [member for member in members if member not in in_transit]
            step = plan_replacement(
                role_empty, members, ready, statuses, view, tolerated_failures(spec, role)
            )
            message = step.message
            if step.member:
                self._replacing.add(step.member)
                if step.member not in before:
                    await self._emit([Event("Normal", "Readmission", message)])
                message += await self._execute(step, address, token)
            if message:
                self.messages += (message,)

    async def _get_membership(self, address: str, path: str, token: str) -> dict[str, Any] | None:
        try:
            return await self._nodes.get(address, path, token)
        except NodeError:
            return None

    async def _execute(self, step: ReplacementStep, address: str, token: str) -> str:
        """Call the API that removes, re-adds or replaces a member that lost its disk.

        Return "" on success, or else text to append to the status message.

        The call is awaited, so it completes before the next reconcile starts. Otherwise a delayed
        removal request could remove the member after it had rejoined with its new disk.
        """
        change, member = self._nodes.change, step.member
        try:
            if step.verb == "remove":
                await change("DELETE", address, f"{LOCK_NODES}/{member}", token)
            elif step.verb == "add":
                await change("POST", address, LOCK_NODES, token, {"node_id": member})
            else:
                await change("POST", address, f"{QUEUE_NODES}/{member}/replace", token)
        except NodeError as error:
            return f". The last attempt failed: {error.detail or error}"
        return ""


def _address(pod: Object) -> str:
    return (pod.get("status") or {}).get("podIP") or ""
