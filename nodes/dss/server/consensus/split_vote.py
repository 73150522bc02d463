"""TEST_MODE=split-vote: makes every election end in a split vote, to test recovery from one.

A real split vote persists when members keep campaigning at the same moment. This mode causes that
deliberately. Every election timer fires when the wall clock reaches the next multiple of the
maximum election timeout. Pre-vote is disabled, and so is campaigning early when the link to the
leader breaks. Vote requests are delayed until every member has voted for itself. The forced split
vote ends like a real one: one member backs off or restarts, does not campaign in one election, and
so votes for another member.

The mode requires ALLOW_TEST_MODE=1 (config/config.py). None of this code runs without TEST_MODE.
"""

import time
from collections.abc import Callable

import msgspec

from dss.server.core.raft.settings import RaftSettings

BOOTSTRAP_PHASE = 0.6
"""The point within an election period at which the Raft groups are bootstrapped, as a fraction.

In this test mode, all nodes campaign whenever the wall clock reaches a multiple of the election
period. A member first waits 1.5 periods after its bootstrap, and then until the next multiple.
Because 0.6 + 1.5 is just past a multiple, all members wait for the same next multiple, even if they
are bootstrapped a few hundred milliseconds apart.
"""


def split_vote_settings(settings: RaftSettings) -> RaftSettings:
    """Return `settings` with pre-vote and link failover off, as either would end a split vote.

    Link failover makes a follower campaign early when its link to the leader breaks.
    """
    return msgspec.structs.replace(settings, pre_vote=False, link_failover=False)


class SplitVote:
    """Aligns this node's elections with the wall clock, so that all nodes campaign at once.

    Args:
        period_ms: ELECTION_MAX_MS, which must be the same on every node.
        wall_ms: returns the Unix time in ms. The nodes' clocks must agree within a quarter period.
    """

    def __init__(
        self, period_ms: int, wall_ms: Callable[[], int] = lambda: time.time_ns() // 1_000_000
    ) -> None:
        self.period_ms = period_ms
        self.wall_ms = wall_ms
        self.vote_delay_s = period_ms / 4_000
        """The delay of vote requests, which lets every member vote for itself before one
        arrives.
        """

    def timeouts(self) -> AlignedTimeouts:
        """Return a fake random generator that makes a Raft group's elections follow the wall clock.

        Raft uses its random generator only to choose election timeouts.
        """
        return AlignedTimeouts(self)

    def bootstrap_delay_s(self) -> float:
        """Return the seconds to wait before bootstrapping the Raft groups.

        In this test mode, elections start at each multiple of `period_ms` on the wall clock. The
        wait ends at a fixed offset from such a multiple, so that all nodes start their first
        election at the same time.
        """
        phase_ms = self.wall_ms() % self.period_ms
        return (BOOTSTRAP_PHASE * self.period_ms - phase_ms) % self.period_ms / 1_000


class AlignedTimeouts:
    """A fake random source that makes the election timeouts of all nodes expire together."""

    def __init__(self, split_vote: SplitVote) -> None:
        self._split_vote = split_vote
        self._started = False

    def randrange(self, start: int, stop: int, /) -> int:
        """Return an election timeout that ends when the wall clock is at a multiple of `period_ms`.

        `start` and `stop` are ignored. The first timeout lasts at least 1.5 periods. A restarted
        node therefore sits out one election and can vote for another node, which ends the split
        vote.
        """
        period_ms, now_ms = self._split_vote.period_ms, self._split_vote.wall_ms()
        earliest_ms = now_ms + (period_ms // 4 if self._started else 3 * period_ms // 2)
        self._started = True
        return -(-earliest_ms // period_ms) * period_ms - now_ms
