"""Planted bugs in moving partitions between queue nodes, which the simulator must detect."""

import contextlib
from collections.abc import Iterator
from typing import Final
from unittest import mock

import msgspec

from dss.base.ids import partition_group
from dss.server.core.raft import membership
from dss.server.core.raft.messages import Configuration
from dss.server.core.raft.raft import Raft
from dss.server.services.queues.replicas.bootstrap import Bootstrap
from dss.server.services.queues.replicas.moves import Moves


@contextlib.contextmanager
def bootstraps_a_group_again() -> Iterator[None]:
    """Planted bug: bootstrap a newly assigned partition although its Raft group already exists."""
    original = Bootstrap.run

    def broken(self: Bootstrap) -> None:
        state = self._view.state
        self._view.state = msgspec.structs.replace(state, founded=False)
        original(self)
        self._view.state = state

    with mock.patch.object(Bootstrap, "run", broken):
        yield


@contextlib.contextmanager
def deletes_replica_while_voting() -> Iterator[None]:
    """Planted bug: delete a replica once its partition is reassigned, while it is still a voter."""

    async def broken(self: Moves, partition: int) -> bool:
        log_end = self._consensus.log_end(partition_group(partition))
        return self._partitions.leave(partition, log_end, left_at=0)

    with mock.patch.object(Moves, "_leave", broken):
        yield


@contextlib.contextmanager
def leaves_before_removal_commits() -> Iterator[None]:
    """Planted bug: report a Raft member as removed before the removal is committed."""

    def broken(self: Raft, peer: str) -> int:
        return 0 if peer in self.membership.members else self.commit_index

    with mock.patch.object(Raft, "non_member_at", broken):
        yield


@contextlib.contextmanager
def old_members_count_again() -> Iterator[None]:
    """Planted bug: let a rejoining node act on the outdated Raft configurations in its log."""

    def broken(before: Configuration, index: int, found: Configuration) -> Configuration:
        return found

    with mock.patch.object(membership, "effective_configuration", broken):
        yield


BUGS: Final = (
    bootstraps_a_group_again,
    deletes_replica_while_voting,
    leaves_before_removal_commits,
    old_members_count_again,
)
