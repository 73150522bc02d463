"""What one look knows of a cluster that is being changed, and what it found."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping

import msgspec

from dss.topology.kube import ClusterRef
from dss.topology.model import DSSCluster
from dss_operator.events import Event
from dss_operator.founding import Stage
from dss_operator.members import pod_ready, pods_by_member
from dss_operator.rollout import node_problem
from dss_operator.sampling import Answered
from dss_operator.state import Object, Observed


class Found(msgspec.Struct, kw_only=True):
    """For the status and the Events; a sentence each."""

    under_way: list[tuple[str, str]] = []
    """(the reason of Progressing, how far it is)."""
    refused: list[str] = []
    trouble: list[tuple[str, str]] = []
    """(the reason of Degraded, what is wrong and what to do)."""
    hints: dict[str, str] = {}
    """Unschedulable pod -> what to do about it."""
    layout: dict[str, int] = {}
    """`partitions` and `replicationFactor` of the data, when they are first known."""
    restored: tuple[bool, str] | None = None
    """Whether `spec.restoreFrom` was restored and the details, when that is first known."""
    in_transit: set[str] = set()
    """Members that come or go: nobody misses them."""
    withdrawn: set[str] = set()
    """StatefulSets on their way to an image that is wanted no more: no further pod gets it."""
    events: list[Event] = []
    members_changed: bool = False
    """What the members said in this look holds no more."""


class Look(msgspec.Struct, frozen=True, kw_only=True):
    """Of one cluster."""

    spec: DSSCluster
    """As the resource asks for it."""
    ref: ClusterRef
    observed: Observed
    status: Object
    """As it was written last."""
    served: bool
    """It was Ready once."""
    ask: Callable[[], Awaitable[Mapping[str, Answered]]]
    """All members' Raft status; they are asked at the first call."""
    token: str
    now: float
    """Unix seconds."""
    found: Found

    def addresses(self) -> dict[str, str]:
        """Member -> where it is, of those that are ready."""
        pods = pods_by_member(self.observed)
        return {m: pod["status"]["podIP"] for m, pod in sorted(pods.items()) if pod_ready(pod)}

    def staying(self, role: str, stage: Stage) -> list[str]:
        """Those of a role that are members, and are to be."""
        return member_ids(role, min(self.spec.replicas(role), stage.pods - stage.in_transit))

    async def unwell(self, members: Iterable[str]) -> str:
        """Which of these, all of one role, are not ready, linked and caught up; empty: none."""
        members = list(members)
        ready, answers = self.addresses().keys() & members, await self.ask()
        problems = {
            member: node_problem(member, ready, answers) if member in ready else "is not ready"
            for member in members
        }
        return ", ".join(f"{member} {problem}" for member, problem in problems.items() if problem)

    async def answers(self, member: str) -> bool:
        answer = (await self.ask()).get(member)
        return answer is not None and answer.body is not None

    async def silent(self) -> str:
        """Who is ready and has not said its feature level; empty: nobody."""
        silent = [member for member in self.addresses() if not await self.answers(member)]
        return f"{', '.join(silent)} cannot be asked for the feature level" if silent else ""

    async def below_level(self, level: int) -> list[str]:
        """Members that say that they support less."""
        answers = await self.ask()
        return [
            m
            for m, a in sorted(answers.items())
            if a.body and a.body.get("feature_level", 1) < level
        ]


def member_ids(role: str, last: int, first: int = 1) -> list[str]:
    return [f"{role}-{ordinal}" for ordinal in range(first, last + 1)]
