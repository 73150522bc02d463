"""Elections: campaigning, voting, counting votes, backing off.

Source: Raft thesis (Ongaro 2014) §3.4, §3.6.1, §3.10, §4.2.3, §9.6.
"""

from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.base import (
    CANDIDATE,
    FOLLOWER,
    LEADER,
    LEARNER,
    NEVER_MS,
    PRE_CANDIDATE,
    RaftBase,
)
from dss.server.core.raft.leadership import Leadership


class Elections(RaftBase):
    """The part of a Raft member that campaigns and votes."""

    @property
    def may_campaign(self) -> bool:
        """True if this node is a voter that knows no live leader, and so will campaign."""
        return (
            self.role not in (LEADER, LEARNER)
            and not self.removed_at
            and not self.has_live_leader()
        )

    @property
    def backoff_ms(self) -> int:
        """The time left until this node may campaign again after a `Backoff` event, or 0."""
        return max(0, self._backoff_until_ms - self.now_ms)

    def _on_tick(self, event: fx.Tick) -> None:
        self._tick_due = True

    def _fire_due(self) -> None:
        now = self.now_ms
        if self.quiescent:
            return
        if self._leading is not None:
            if now >= self._leading.heartbeat_due_ms and not self._leading.on_tick():
                self._become_follower(self.term, None, "lost contact with a quorum")
        elif self.role != LEARNER and not self.removed_at and now >= self._election_ms:
            self._leader_contact_ms = -NEVER_MS
            self._campaign(pre=self.settings.pre_vote, reason="election timeout")

    def _campaign(self, *, pre: bool, reason: str, transfer: bool = False) -> None:
        self._retrying = True  # The timeout picked now only matters if this round fails.
        self._reset_randomized_timeout()
        self._votes = {}
        self._behind_rejections = 0
        if pre:
            self.counters["pre_votes"] += 1
            self._transition(PRE_CANDIDATE, None, reason)
        else:
            self.counters["started"] += 1
            self.unplanned_elections += not transfer
            self._transition(CANDIDATE, None, reason, self.term + 1)
            self._campaign_term = self.term
            self._ack_index = -1
        request = msg.VoteRequest(
            self.group,
            self.term + 1 if pre else self.term,
            self.log.last_index,
            self.log.last_term,
            pre,
            transfer,
        )
        # The candidate's vote for itself must be durable before any peer learns of it. Otherwise
        # the node could request votes, crash, restart without the vote, and vote for another
        # candidate in the same term. Both candidates could win.
        send = self.send if pre else self._send_after_sync
        for voter in self.membership.voters:
            if voter != self.node_id:
                send(voter, request)
        self._count_vote(self.node_id, True)

    def _count_vote(self, voter: str, granted: bool, behind: bool = False) -> None:
        votes = self._votes
        if voter not in votes:
            votes[voter] = granted
            self._behind_rejections += behind
        granted_count = sum(votes.values())
        quorum = self.membership.quorum
        if granted_count >= quorum:
            if self.role == PRE_CANDIDATE:
                self._campaign(pre=False, reason="pre-vote won")
            else:
                self._become_leader()
        elif len(votes) - granted_count > len(self.membership.voters) - quorum:
            if (
                self._campaign_term
                and self._behind_rejections > len(self.membership.voters) - quorum
            ):
                self._record_election_outcome("lost")
            self._become_follower(self.term, None, "election lost")

    def _become_leader(self) -> None:
        self._votes = {}
        self._retrying = False
        self._transition(LEADER, self.node_id, "won the election")
        self._leading = Leadership(self)
        self._leading.begin_term()

    def _is_up_to_date(self, request: msg.VoteRequest) -> bool:
        """Return True if the candidate's log is at least as up to date as this node's (§3.6.1)."""
        if not self.membership.members:
            # This node has left the group, or has joined and not yet received its log. A group that
            # needs its vote has already sent it a configuration that lists it. If it voted now, its
            # empty log could elect a stale member that was offline while the group moved to other
            # nodes.
            return False
        last_term = self.log.last_term
        if request.last_term != last_term:
            return request.last_term > last_term
        return request.last_index >= self.log.last_index

    def _on_vote_request(self, peer: str, request: msg.VoteRequest) -> None:
        """Respond to a vote or pre-vote request, regardless of the membership in this node's log.

        This node responds even if it is a learner, or if it does not know the candidate as a
        member. The candidate may have a newer configuration in which both nodes are voters, so the
        candidate decides which votes count (§4.1).
        """
        up_to_date = self._is_up_to_date(request)
        if request.pre:
            granted = request.term > self.term and not self.has_live_leader() and up_to_date
            term = request.term if granted else self.term
            non_member_at = self.non_member_at(peer)
            self.send(
                peer, msg.VoteResponse(self.group, term, granted, True, non_member_at=non_member_at)
            )
            if not up_to_date:
                self._campaign_early()
            elif granted and self.role == PRE_CANDIDATE and peer < self.node_id:
                # If two pre-votes cross and both succeed, each node votes for itself, and the vote
                # is split. The node with the higher id therefore withdraws.
                self._become_follower(self.term, None, f"{peer} campaigns too")
            return
        # A node that already knows this term's leader refuses the vote even if it has not voted.
        # The late candidate cannot win, and granting the vote would reset the timer and so delay
        # the detection of a failed leader.
        can_vote = self.voted_for is None and self.leader is None
        granted = (can_vote or self.voted_for == peer) and up_to_date
        if granted:
            if self.voted_for is None:
                self.voted_for = peer
                self._save_state()
            if self.role == PRE_CANDIDATE:
                self._become_follower(self.term, None, f"voted for {peer}")
            self._restart_timer()
        # The response must wait until the vote is durable. Otherwise this node could crash, restart
        # without the vote, and vote for a second candidate in the same term.
        behind, non_member_at = not up_to_date, self.non_member_at(peer)
        response = msg.VoteResponse(self.group, self.term, granted, False, behind, non_member_at)
        self._send_after_sync(peer, response)

    def _campaign_in_turn(self) -> None:
        """Shorten the election timeout after a link change, which several voters see at once.

        Each voter draws its wait from the first half of its own part of the range, so that one has
        time to win before the next campaigns. The order depends on the group, which spreads the
        groups of a failed leader over the other nodes.
        """
        voters = [voter for voter in self.membership.voters if voter != self.leader]
        settings = self.settings
        part_ms = (settings.link_lost_max_ms - settings.link_lost_min_ms) // len(voters)
        position = (voters.index(self.node_id) + self.group) % len(voters)
        wait_ms = position * part_ms + self._rng.randrange(0, part_ms // 2 + 1)
        at_ms = self.now_ms + settings.link_lost_min_ms + wait_ms
        self._election_ms = min(self._election_ms, at_ms)

    def _campaign_early(self) -> None:
        """Shorten the election timeout after a pre-vote request from a node whose log is behind.

        The request suggests that the leader has failed. This node refuses to vote for a log that is
        behind its own, so the candidate may be unable to win. Waiting for the full timeout would
        then only prolong the outage. The case is common, because a leader delays entries for the
        voters that it does not need for a quorum.
        """
        if self.role == CANDIDATE or not self.may_campaign or self.backoff_ms:
            return
        # With three voters, one is the failed leader and one sent the request, so no other node
        # will react. With more voters several may react, so add jitter.
        spread_ms = self.settings.link_lost_min_ms if len(self.membership.voters) > 3 else 0
        wait_ms = self._rng.randrange(0, spread_ms + 1)
        self._election_ms = min(self._election_ms, self.now_ms + wait_ms)
        self._tick_due = True

    def non_member_at(self, peer: str) -> int:
        """Return a committed log index at which `peer` is not a member of the Raft group.

        Return 0 if `peer` may be a member.
        """
        membership, commit = self.membership, self.commit_index
        certain = membership.index <= commit and membership.members
        return commit if certain and peer not in membership.members else 0

    def _on_removal_notice(self, peer: str, index: int) -> None:
        """Stop campaigning, because `peer` reports that this node was removed by log index `index`.

        This node may never have received the entry that removed it (§4.2.3). It now waits until a
        leader contacts it. That is safe: the Raft group can elect a leader without this node, and a
        leader that adds this node again will contact it.
        """
        snapshot = self.log.snapshot
        known = max(self.membership.index, snapshot.index if snapshot is not None else 0)
        if index > known and self.may_campaign and not self.removed_at:
            self.removed_at = index
            self.add_trace(f"{peer} reports that this node is not a member")
            self._become_follower(self.term, None, "removed from the group")

    def _on_vote_response(self, peer: str, response: msg.VoteResponse) -> None:
        if peer not in self.membership.voters:
            return
        if response.pre:
            is_current = response.term == self.term + 1 if response.granted else True
            if self.role == PRE_CANDIDATE and is_current:
                self._count_vote(peer, response.granted)
        elif self.role == CANDIDATE:
            self._count_vote(peer, response.granted, response.behind)

    def _on_timeout_now(self, peer: str, message: msg.TimeoutNow) -> None:
        if self.role == FOLLOWER and self.leader == peer:
            self._campaign(pre=False, reason=f"leadership transferred by {peer}", transfer=True)

    def _on_backoff(self, event: fx.Backoff) -> None:
        if self.may_campaign:
            self._backoff_until_ms = self.now_ms + event.wait_ms
            self._become_follower(self.term, None, "backoff requested")
            self._restart_timer()
