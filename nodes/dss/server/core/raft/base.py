"""The state, timers and role transitions that a Raft member has in every role.

A member is built as a chain of subclasses, each of which uses only the ones before it: `RaftBase`,
`Elections`, `Follower`, `Raft`. Source: Raft thesis (Ongaro 2014) §3.3, §3.4, §4.1, §4.2.3.
"""

from collections import deque
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final

from dss.base.levels import BASE_LEVEL
from dss.server.common.internal_limits import TRACE_LINES_MAX
from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.log import RaftLog, SnapshotMeta
from dss.server.core.raft.membership import Membership
from dss.server.core.raft.messages import Configuration, Entry, Member
from dss.server.core.raft.settings import RaftSettings, RandomSource

if TYPE_CHECKING:
    from dss.server.core.raft.leadership import Leadership

FOLLOWER: Final = "follower"
PRE_CANDIDATE: Final = "pre_candidate"
CANDIDATE: Final = "candidate"
LEADER: Final = "leader"
LEARNER: Final = "learner"

NEVER_MS: Final = 2**62


class RaftBase:
    """The state that is common to all roles. `Raft` documents the constructor arguments."""

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "_ack_index",
        "_apply_due_ms",
        "_apply_paused",
        "_applying_index",
        "_backoff_until_ms",
        "_behind_rejections",
        "_campaign_term",
        "_election_ms",
        "_leader_contact_ms",
        "_leading",
        "_out",
        "_retrying",
        "_rng",
        "_state_saved",
        "_tick_due",
        "_timeout_ms",
        "_votes",
        "applied_index",
        "commit_index",
        "counters",
        "group",
        "leader",
        "level_min",
        "log",
        "membership",
        "node_id",
        "now_ms",
        "quiescent",
        "removed_at",
        "role",
        "settings",
        "synced_index",
        "term",
        "trace",
        "unplanned_elections",
        "unwritten",
        "voted_for",
    )  # fmt: skip

    def __init__(
        self,
        *,
        group: int,
        node_id: str,
        incarnation: str = "",
        configuration: Configuration,
        term: int = 0,
        voted_for: str | None = None,
        snapshot: SnapshotMeta | None = None,
        entries: Sequence[Entry] = (),
        settings: RaftSettings,
        rng: RandomSource,
        now_ms: int,
        level_min: int = BASE_LEVEL,
    ) -> None:
        self.group = group
        self.level_min = level_min  # A new leader raises a lower feature level to this one.
        self.node_id = node_id
        self.settings = settings
        self.term = term
        self.voted_for = voted_for
        self.role = FOLLOWER
        self.leader: str | None = None
        self.log = RaftLog(snapshot, entries)
        self.commit_index = self.applied_index = snapshot.index if snapshot else 0
        self.synced_index = self.log.last_index
        self.membership = Membership(configuration, entries, Member(node_id, incarnation))
        self.trace: deque[str] = deque(maxlen=TRACE_LINES_MAX)
        # Every started election ends with one of three outcomes. It is `won`; or `lost`, if another
        # node leads the term or this node's log is too far behind to win a quorum; or `split`, if
        # the term ends in neither way.
        self.counters = {"started": 0, "won": 0, "lost": 0, "split": 0, "pre_votes": 0}
        self.unplanned_elections = 0  # The started elections that no leadership transfer caused.
        self._campaign_term = 0  # The term of this node's undecided election, or 0.
        self._rng = rng
        self.now_ms = now_ms
        self._out: list[fx.Effect] = []
        self._applying_index = self.commit_index  # The last index emitted in an Apply effect.
        self.unwritten: list[Entry] = []  # Appended in this step; emitted at its end.
        self._ack_index = -1  # The index to acknowledge at the end of this step, or -1.
        self._state_saved = False  # True if this step has emitted SaveState.
        self._tick_due = False
        self._apply_due_ms = 0
        self._apply_paused = False  # True if this step has passed on a complete snapshot.
        # State of a follower or candidate.
        self._leader_contact_ms = -NEVER_MS
        self._timeout_ms = 0
        self._election_ms = 0
        self._backoff_until_ms = -NEVER_MS
        self._votes: dict[str, bool] = {}
        self._behind_rejections = 0  # Votes refused because this node's log is behind.
        self._retrying = False  # True if a campaign has failed since a leader was last known.
        self._leading: Leadership | None = None
        # A committed index at which a peer reported that this node is not a member, or 0. A removed
        # node does not campaign.
        self.removed_at = 0
        # True while the group is idle, with heartbeats and timers suspended.
        self.quiescent = False
        if not self.membership.is_voter:
            self.role = LEARNER
        self._reset_randomized_timeout()
        self._bind_handlers()

    def _bind_handlers(self) -> None:
        """Build the tables that map the types of events and messages to their methods."""
        raise NotImplementedError

    @property
    def last_index(self) -> int:
        return self.log.last_index

    def log_ms(self, now_ms: int) -> int:
        """Return the log time, the clock with which Raft leaders timestamp log entries.

        A leader returns the current time on that clock. Any other node returns the timestamp of the
        last entry that it has applied.
        """
        if self._leading is not None:
            return self._leading.log_ms(now_ms)
        return self.log.log_ms_at(self.applied_index)

    def emit(self, effect: fx.Effect) -> None:
        self._out.append(effect)

    def add_trace(self, line: str) -> None:
        """Add a line to the trace of recent events that accompanies assertion failures."""
        self.trace.append(f"{self.now_ms} {line}")

    def send(self, peer: str, message: msg.RaftMessage) -> None:
        """Send a message now, or after the fsync if a new term or vote must be persisted first."""
        if self._state_saved:
            self._out.append(fx.SendAfterSync(peer, message))
        else:
            self._out.append(fx.Send(peer, message))

    def _send_after_sync(self, peer: str, message: msg.RaftMessage) -> None:
        self._out.append(fx.SendAfterSync(peer, message))

    # --- roles -----------------------------------------------------------------------------

    def _transition(
        self, role: str, leader: str | None, reason: str, term: int | None = None
    ) -> None:
        """Change role, leader and term. All such changes go through this method."""
        before = (self.role, self.term, self.leader)
        self.quiescent = False
        if term is not None and term != self.term:
            assert term > self.term, f"term decreased from {self.term} to {term}"
            self.term = term
            self.voted_for = self.node_id if role == CANDIDATE else None
            self._save_state()
        if self.role == LEADER and role != LEADER:
            self._step_down(leader)
        if role == FOLLOWER and not self.membership.is_voter:
            role = LEARNER
        self.role = role
        self.leader = leader
        if self._campaign_term and (leader is not None or self.term != self._campaign_term):
            lost = self.term == self._campaign_term
            self._record_election_outcome("won" if role == LEADER else "lost" if lost else "split")
        if (role, self.term, leader) != before:
            self.trace.append(f"{self.now_ms} {role} term {self.term} leader {leader}: {reason}")
            self._out.append(fx.RoleChanged(role, self.term, leader, reason))

    def _record_election_outcome(self, outcome: str) -> None:
        self.counters[outcome] += 1
        self._campaign_term = 0

    def _save_state(self) -> None:
        self._state_saved = True
        self._out.append(fx.SaveState(self.term, self.voted_for))

    def _become_follower(self, term: int, leader: str | None, reason: str) -> None:
        if term != self.term:
            # Drop the pending acknowledgement. Suppose that the old leader sends entry 7 and a new
            # leader makes contact in the same step. The new leader would take an acknowledgement of
            # index 7 to mean its own entry 7.
            self._ack_index = -1
        if leader is not None:
            self._backoff_until_ms = -NEVER_MS
            self._retrying = False
        self._votes = {}
        keep_timer = self.role == FOLLOWER and leader is None
        self._transition(FOLLOWER, leader, reason, term)
        if not keep_timer:
            # A follower resets its timer only when it hears from a leader or grants a vote (§3.4).
            # Otherwise a candidate with a stale log and a short timeout could keep all other nodes
            # from ever campaigning.
            self._reset_randomized_timeout()

    def _step_down(self, leader: str | None) -> None:
        assert self._leading is not None
        for ref in self._leading.reads.drain():
            self._out.append(fx.ReadFailed(ref, leader))
        self._leading = None

    def _reset_randomized_timeout(self) -> None:
        """Pick a new random election timeout and restart the timer.

        A group's only voter uses a timeout of 0. After an election without a winner, the range of
        timeouts is split into one part per voter, in order of node id. Each voter picks from its
        own part, so that two candidates do not campaign simultaneously again.
        """
        low, high = self.settings.election_min_ms, self.settings.election_max_ms + 1
        voters = list(self.membership.voters)
        if len(voters) == 1 and self.membership.is_voter:
            self._timeout_ms = 0
        else:
            if self._retrying and self.membership.is_voter:
                span, slot = high - low, voters.index(self.node_id)
                low, high = low + span * slot // len(voters), low + span * (slot + 1) // len(voters)
            self._timeout_ms = self._rng.randrange(low, max(high, low + 1))
        self._restart_timer()

    def _restart_timer(self) -> None:
        """Restart the election timer.

        If this node was asked not to campaign for a while (`Backoff`), the timer runs at least that
        long.
        """
        self._election_ms = max(self.now_ms + self._timeout_ms, self._backoff_until_ms)

    def has_live_leader(self) -> bool:
        """Return True if this node is the leader, or believes that the leader is alive.

        While this is True, the node refuses its vote to any candidate, except one to which the
        leader is transferring leadership (Raft thesis §4.2.3, §9.6).
        """
        if self.role == LEADER or self.quiescent:
            return True
        silence_ms = self.now_ms - self._leader_contact_ms
        return self.leader is not None and silence_ms < self.settings.election_min_ms

    def _members_changed(self) -> None:
        membership = self.membership
        self.removed_at = 0
        self._out.append(fx.MembersChanged(membership.configuration))
        voters, learners = " ".join(membership.voters), " ".join(membership.learners)
        self.add_trace(f"voters {voters}; learners {learners or 'none'}")
        if self._leading is not None:
            self._leading.sync_peers()
            return
        self._transition(FOLLOWER, self.leader, "membership changed")
        self._reset_randomized_timeout()  # The timeout is 0 for a sole voter.

    def reconfigure(self, entry: Entry) -> None:
        """Adopt a configuration entry as soon as the leader has appended it (§4.1)."""
        self.membership.append((entry,))
        self._members_changed()
