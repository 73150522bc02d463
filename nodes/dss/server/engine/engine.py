"""The engine: performs the I/O of all Raft groups of one process, with group commit.

One group commit (a cycle) does all the work that is pending in all groups, in three calls:

    begin()   step every group that has events, send messages, write the WAL
    sync()    one fdatasync for all groups, on the event loop or in a thread
    finish()  send the messages that waited for the sync, apply committed entries, respond

While a thread runs `sync`, `overlap` does the work that does not depend on it.

The engine does not use asyncio. `consensus/host.py` runs it on an event loop, and the simulator
runs the same code in virtual time.
"""

import logging
from collections.abc import Callable, Sequence
from itertools import repeat
from typing import Any, Final

import msgspec

from dss.base import limits
from dss.base.levels import BASE_LEVEL, FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.common import internal_limits
from dss.server.core.machine import Machine, join_items
from dss.server.core.raft import effects as fx
from dss.server.core.raft.log import SnapshotMeta
from dss.server.core.raft.messages import (
    RESPONSES,
    AppendRequest,
    Configuration,
    GroupMessage,
    Member,
    PayloadRequest,
    PayloadResponse,
    RaftMessage,
    SnapshotChunk,
)
from dss.server.core.raft.raft import Raft
from dss.server.core.raft.settings import RaftSettings, RandomSource
from dss.server.engine import levels
from dss.server.engine.applier import Applier
from dss.server.engine.disk_space import DiskSpace
from dss.server.engine.group import (
    NULL_SINK,
    ChangeDone,
    EngineHooks,
    Group,
    Proposal,
    incarnations,
    refuse,
)
from dss.server.engine.log_budget import LogBudget
from dss.server.engine.payloads import PayloadManager
from dss.server.engine.ports import Admission, Sink
from dss.server.engine.snapshotter import Snapshotter
from dss.server.engine.ticker import Ticker
from dss.server.storage.payloads import PayloadStore
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import GroupState, Wal

log = logging.getLogger("dss.raft")

SOLE_WRITER_SYNCS: Final = 8
"""After this many syncs in a row for one group only, no other is expected to share the next."""
_NEED_SYNC: Final = (fx.Append, fx.SaveState, fx.SendAfterSync)


class Engine:
    """Runs all Raft groups of one process on a shared WAL.

    Args:
        node_id: this node's id.
        incarnation: the random id of this node's data directory. The node is not a member of
            a group that lists it with a different directory id.
        wal: the open write-ahead log.
        recovered: the group states that `Wal.open` returned, by group id.
        snapshots: the store for snapshot files.
        rng: returns a seeded random source for a group id.
        feature_level: the highest state machine version that this node supports. It may be
            configured lower than the release allows.
        level_min: the lowest feature level at which a group serves and takes snapshots. The
            simulator lowers it to write the data of an earlier release.
        log_budget_bytes: the memory limit for the logs of all groups. If it is None, only each
            group's own limits apply.

    Attributes:
        admission: a function that may refuse a command before this node, as leader, proposes it.
        has_sole_writer: True if the recent syncs were all for the entries of the same group.
        overlap_ms: how long after the start of a sync `overlap` may be called. The node then falls
            silent, so that its groups elect leaders whose disks work.

    Raises:
        ConfigProblem: the recovered data needs a higher feature level or a newer release.
    """

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "__dict__", "__weakref__", "_dirty", "_has_sent", "_next_ref", "_to_apply", "applier",
        "groups", "has_sole_writer", "hooks", "payloads", "snapshotter", "space", "ticker",
        "unsynced", "wal",
    )  # fmt: skip

    def __init__(
        self,
        *,
        node_id: str,
        incarnation: str,
        wal: Wal,
        recovered: dict[int, GroupState],
        snapshots: SnapshotStore,
        settings: RaftSettings,
        rng: Callable[[int], RandomSource],
        hooks: EngineHooks,
        snapshot_every_entries: int = internal_limits.SNAPSHOT_EVERY_ENTRIES,
        snapshot_every_bytes: int = internal_limits.SNAPSHOT_EVERY_BYTES,
        feature_level: int = FEATURE_LEVEL,
        level_min: int = SERVED_LEVEL_MIN,
        log_budget_bytes: int | None = None,
    ) -> None:
        levels.check_recovered(recovered, feature_level)
        self.feature_level = feature_level
        self.level_min = level_min
        self.node_id = node_id
        self.incarnation = incarnation
        self.wal = wal
        self.recovered = dict(recovered)
        self.snapshots = snapshots
        self.settings = settings
        self.groups: dict[int, Group] = {}
        self.space = DiskSpace(self)
        self.ticker = Ticker(self)
        self.applier = Applier(self)
        self.snapshotter = Snapshotter(
            self, snapshots, snapshot_every_entries, snapshot_every_bytes
        )
        self.log_budget = LogBudget(self, log_budget_bytes)
        self.payloads = PayloadManager(
            self,
            PayloadStore(snapshots.files),
            (log_budget_bytes or limits.LOG_BUDGET_BYTES_MAX)
            // internal_limits.PAYLOAD_BUFFER_DIVISOR,
        )
        self.admission: Admission | None = None
        self._rng = rng
        self.hooks = hooks
        self._dirty: dict[Group, None] = {}
        """The groups whose Raft cores the next cycle steps."""
        self.after_sync: list[tuple[str, RaftMessage]] = []
        self._appended: list[Group] = []
        self._last_appended: list[Group] = []
        self._sole_writer_syncs = 0
        self.has_sole_writer = False
        self._to_apply: list[Group] = []
        self._at_end: list[Callable[[], None]] = []
        self.unsynced = False
        self._has_sent = False
        """True if a Raft core's messages may be waiting for `hooks.flush`."""
        self._next_ref = 1
        self.overlap_ms = settings.election_min_ms
        self._began_ms = 0
        self.cycles = 0
        self.cycles_finished = 0
        self.mismatched_incarnations = 0
        self.replaced_disk_responses = 0
        self._warned: dict[tuple[int, str], str] = {}

    # --- groups -------------------------------------------------------------------------

    def create_group(self, gid: int, configuration: Configuration, machine: Machine) -> None:
        """Create a Raft group unless it exists. It becomes durable with the next WAL sync."""
        if gid in self.groups or gid in self.recovered:
            return
        # Every log starts at the base level, whatever level the members support by now.
        configuration = msgspec.structs.replace(configuration, feature_level=BASE_LEVEL)
        self.wal.create_group(gid, configuration)
        self.payloads.store.remove_group(gid)
        self.start_logged(GroupState(gid, configuration, 0, None, 0, 0, 0, []), machine)

    def start_logged(self, state: GroupState, machine: Machine) -> None:
        """Start a new Raft group. The caller must already have added its `state` to the WAL."""
        self.unsynced = True
        self._start(state, machine)
        if state.configuration.voters:
            self.groups[state.group].bootstrapped_ms = self.hooks.now_ms()
        self.hooks.wake()

    def open_group(self, gid: int, machine: Machine) -> bool:
        """Start a Raft group from its log and snapshot on disk. Return False if it has no data."""
        if gid not in self.recovered:
            return False
        self.restore_machine(gid, machine)
        self.start_recovered(gid, machine)
        return True

    def restore_machine(self, gid: int, machine: Machine) -> None:
        """Load the snapshot of a group in `recovered` into `machine`. This may run in a thread."""
        if index := self.recovered[gid].snapshot_index:
            machine.restore(self.snapshots.load(gid, index))

    def start_recovered(self, gid: int, machine: Machine) -> None:
        """Start a group in `recovered`, after `restore_machine`."""
        state = self.recovered.pop(gid)
        assert machine.level == state.configuration.feature_level, (gid, machine.level, state)
        self._start(state, machine)

    @property
    def _is_idle(self) -> bool:
        return self.cycles == self.cycles_finished and not self.unsynced

    def between_cycles(self, action: Callable[[], None]) -> None:
        """Call `action` when the running or pending group commit ends, or now if there is none."""
        if self._is_idle:
            action()
        else:
            self._at_end.append(action)

    def reset_group(self, gid: int, machine: Machine, left_at: int) -> bool:
        """Discard the data of a Raft group that this node has left, and restart the group empty.

        The group stays open with no members, as on a node that has just joined, so that this node
        can be added again. The term and vote are kept, so that the node cannot vote twice in one
        term.

        Args:
            machine: an empty state machine.
            left_at: a committed index at which this node was not a member.

        Returns:
            False, without discarding anything, if a WAL write, a snapshot or the applying of
            entries is in progress. The caller should retry, preferably from a `between_cycles`
            callback.
        """
        old = self.groups[gid]
        if not self._is_idle:
            return False  # A snapshot record may be in flight to the WAL, so its file must stay.
        if old.snapshot_busy or old.incoming is not None or old.to_apply or old.encoding_snapshot:
            return False
        self.applier.abandon_group(old)
        if old.receiver is not None:
            old.receiver.abandon()
        self._dirty.pop(old, None)
        self.ticker.changed_groups.pop(old, None)
        self.wal.reset_group(gid, left_at)
        self.unsynced = True
        raft = old.raft
        empty = Configuration((), left_at=left_at)
        state = GroupState(gid, empty, raft.term, raft.voted_for, 0, 0, 0, [])
        self._start(state, machine)
        self.hooks.wake()
        return True

    def _start(self, state: GroupState, machine: Machine) -> None:
        snapshot = None
        if state.snapshot_index:
            _, size = self.snapshots.read(state.group, state.snapshot_index, 0, 0)
            snapshot = SnapshotMeta(
                state.snapshot_index, state.snapshot_term, state.snapshot_log_ms, size
            )
        raft = Raft(
            group=state.group,
            node_id=self.node_id,
            incarnation=self.incarnation,
            configuration=state.configuration,
            term=state.term,
            voted_for=state.voted_for,
            snapshot=snapshot,
            entries=state.entries,
            settings=self.settings,
            rng=self._rng(state.group),
            now_ms=self.hooks.now_ms(),
            level_min=self.level_min,
        )
        group = Group(state.group, raft, machine, state.configuration)
        group.applied_index = group.snapshot_index = state.snapshot_index
        group.applied_log_ms = state.snapshot_log_ms
        group.has_old_data = snapshot is not None and machine.level < self.level_min
        self.groups[state.group] = group
        self.payloads.attach(group)
        self.ticker.changed_groups[group] = None

    # --- input --------------------------------------------------------------------------

    def push(self, group: Group, event: fx.Event) -> None:
        """Queue an event for the group's Raft core, and mark the group as having work to do."""
        group.inbox.append(event)
        self._dirty[group] = None

    def mark_dirty(self, group: Group) -> None:
        """Make the next call of `begin` run the group's Raft core, even if it has no events."""
        self._dirty[group] = None

    def receive(
        self, peer: str, incarnation: str, messages: Sequence[GroupMessage], *, wake: bool = True
    ) -> None:
        """Dispatch messages from an authenticated peer to their groups, in order.

        Args:
            wake: False if the caller runs a cycle next.
        """
        groups = self.groups
        if self.settings.quiesce_after:
            self.ticker.record_contact(peer)
        for message in messages:
            group = groups.get(message.group)
            if group is None:
                continue
            if type(message) is PayloadRequest or type(message) is PayloadResponse:
                self.payloads.reader.receive(group, peer, message)
                continue
            if group.members.get(peer) != incarnation and isinstance(message, RESPONSES):
                self._drop_from_non_member(group, peer, incarnation)
                continue
            needs_space = type(message) is AppendRequest or self.space.is_full
            if needs_space and not self.space.admits(group, message):
                continue
            if type(message) is SnapshotChunk and self.snapshotter.withhold_chunk(
                group, peer, message
            ):
                continue
            group.inbox.append(fx.Receive(peer, message))
            self._dirty[group] = None
            if type(message) is AppendRequest and group.first_leader_commit is None:
                group.first_leader_commit = message.commit
        if wake and self._dirty:
            self.hooks.wake()

    def _drop_from_non_member(self, group: Group, peer: str, incarnation: str) -> None:
        self.mismatched_incarnations += 1
        self.replaced_disk_responses += peer in group.members
        if self._warned.get((group.gid, peer)) != incarnation:
            self._warned[(group.gid, peer)] = incarnation
            known = group.members.get(peer)
            if known is None:  # The peer may have just been removed.
                log.info("group %d: %s is not a member; ignoring its responses", group.gid, peer)
                return
            log.warning(
                "group %d: %s has incarnation %s, but the group lists %s: its disk was lost or "
                "replaced; it cannot vote until it is re-admitted with dss members replace",
                group.gid,
                peer,
                incarnation[:8],
                known[:8],
            )

    def propose(
        self,
        gid: int,
        rids: Sequence[int],
        items: bytes,
        commands: Sequence[Any],
        sink: Sink,
    ) -> None:
        """Add commands to the group's next log entry. Their results are sent to `sink.respond`."""
        if len(rids) > limits.BATCH_ITEMS_MAX:
            self._propose_in_parts(gid, rids, items, commands, sink)
            return
        group = self.groups[gid]
        if group.machine.codec.newest_level > group.level:
            rids, items, commands = levels.refuse_too_new(group, rids, items, commands, sink)
            if not rids:
                return
        if self.admission is not None:
            refusals = [*map(self.admission, repeat(gid), commands)]
            if any(refusals):
                rids, items, commands = refuse(group, rids, commands, refusals, sink)
                if not rids:
                    return
        if not self.space.reserve(len(items)):
            group.due_in_flight &= sink is not NULL_SINK
            refuse(group, rids, commands, [self.space.refusal()] * len(rids), sink)
            return
        pending = group.pending
        if (
            not pending
            or pending[-1].size + len(items) > limits.ENTRY_BYTES_MAX
            or len(pending[-1].rids) + len(rids) > limits.BATCH_ITEMS_MAX
        ):
            pending.append(Proposal([*rids], [(len(rids), sink)], [*commands], [items], len(items)))
        else:
            proposal = pending[-1]
            proposal.rids.extend(rids)
            proposal.sinks.append((len(rids), sink))
            proposal.commands.extend(commands)
            proposal.items.append(items)
            proposal.size += len(items)
        self._dirty[group] = None
        self.hooks.wake()

    def _propose_in_parts(
        self, gid: int, rids: Sequence[int], items: bytes, commands: Sequence[Any], sink: Sink
    ) -> None:
        """Split a batch that has too many commands for one log entry, and propose each part.

        The commands are not encoded again: each part reuses their bytes from `items`.
        """
        raws = msgspec.msgpack.decode(join_items(len(rids), [items]), type=list[msgspec.Raw])
        for start in range(0, len(rids), limits.BATCH_ITEMS_MAX):
            part = slice(start, start + limits.BATCH_ITEMS_MAX)
            self.propose(gid, rids[part], b"".join(raws[part]), commands[part], sink)

    def read(self, gid: int, done: Callable[[str | None, bool], None]) -> None:
        """Start a linearizable read (ReadIndex).

        `done(leader, ok)` is called with `ok` True once the group's state machine may be read, or
        with `ok` False if the read fails.
        """
        group = self.groups[gid]
        ref = self._next_ref
        self._next_ref += 1
        group.reads[ref] = done
        self.push(group, fx.Read(ref))
        self.hooks.wake()

    def change_members(
        self,
        gid: int,
        member: Member,
        *,
        remove: bool,
        done: ChangeDone,
        feature_level: int = SERVED_LEVEL_MIN,
    ) -> None:
        """Add `member` as a learner, or remove it, and call `done` with the outcome.

        When adding, `feature_level` is the highest feature level (state machine version) that
        `member` supports.
        """
        ref = self._register_change(gid, done)
        self.post_event(gid, fx.ChangeMembers(ref, member, remove, feature_level))

    def raise_level(self, gid: int, level: int, done: ChangeDone) -> None:
        """Propose raising the Raft group's feature level (state machine version) to `level`.

        `done` is called with the outcome. The caller must have checked that all current members
        support `level`.
        """
        configuration = self.groups[gid].raft.membership.configuration
        members = configuration.voters + configuration.learners
        self.post_event(gid, fx.RaiseLevel(self._register_change(gid, done), level, members))

    def _register_change(self, gid: int, done: ChangeDone) -> int:
        ref = self._next_ref
        self._next_ref += 1
        self.groups[gid].changes_by_ref[ref] = done
        return ref

    def post_event(self, gid: int, event: fx.Event) -> None:
        """Queue an event, such as a leader transfer, for a Raft group, and wake the engine."""
        self.push(self.groups[gid], event)
        self.hooks.wake()

    def link_changed(self, peer: str, up: bool) -> None:
        for group in self.groups.values():
            if peer in group.members:
                self.push(group, fx.LinkChanged(peer, up))
        if self._dirty:
            self.hooks.wake()

    def tick(self) -> None:
        """Fire the timers that are due in all groups."""
        self.payloads.tick()
        self.ticker.tick()

    def reclaim(self, *, early: bool = False) -> None:
        """Keep the Raft logs within their memory limit, and free old WAL segments and snapshots.

        `early` is True if heavy writing triggered this call ahead of the periodic one.
        """
        self.log_budget.enforce()
        self.snapshotter.reclaim(early=early)

    def abandon(self) -> None:
        """Fail all outstanding requests as the node stops. The engine must not run afterwards."""
        self.applier.abandon()

    def groups_in_flight(self) -> list[int]:
        """Return the ids of the Raft groups with proposals that have not been applied yet.

        A request that has been applied and is now waiting, for example for a lock, does not count.
        """
        return [
            gid
            for gid, group in self.groups.items()
            if group.pending or group.proposals or group.proposals_by_ref
        ]

    # --- one cycle ----------------------------------------------------------------------

    @property
    def pending(self) -> bool:
        return bool(self._dirty or self.unsynced)

    def begin(self) -> bool:
        """Start a group commit: process all pending Raft events, send messages and write the WAL.

        Return True if the WAL needs an fsync. The caller must then call `sync` before `finish`.
        """
        self.cycles += 1
        self.applier.submissions_completed = self.space.promised_bytes = 0
        now_ms = self._began_ms = self.hooks.now_ms()
        dirty, self._dirty = self._dirty, {}
        for group in dirty:
            events, group.inbox = group.inbox, []
            if group.pending:
                self._take_pending(group, events, now_ms)
            effects = group.raft.step(events, now_ms)
            if self.space.is_full:
                effects = self.space.filter_effects(group, effects)
            self._execute_effects(group, effects, now_ms)
            self.ticker.changed_groups[group] = None
            if group.incoming is not None:
                self.snapshotter.discard_if_rejected(group)
        # Send before writing, so that the followers write in parallel. The links may also hold
        # other messages, such as a forwarded request, which a sync on the event loop would delay.
        if self._has_sent or self.unsynced:
            self._has_sent = False
            self.hooks.flush()
        if self.unsynced:
            self.wal.write()
        # From here on `unsynced` refers to the next sync: groups may be created and snapshots
        # recorded while this sync runs in a thread.
        must_sync, self.unsynced = self.unsynced, False
        return must_sync

    def sync(self) -> None:
        """Make all WAL writes durable. If this raises StorageFailed, the node must stop."""
        self.wal.sync()

    @property
    def may_overlap(self) -> bool:
        """True until the running sync has lasted `overlap_ms`."""
        return self.hooks.now_ms() - self._began_ms < self.overlap_ms

    def overlap(self) -> None:
        """Exchange heartbeats, and commit and apply earlier entries, while `sync` is running.

        A follower's acknowledgement usually arrives just after the leader has begun its next sync.
        Without this call, it would wait for that sync, and the response would wait for another.
        """
        now_ms = self.hooks.now_ms()
        for group in tuple(self._dirty):
            raft = group.raft
            if events := [event for event in group.inbox if raft.needs_no_write(event)]:
                group.inbox = [event for event in group.inbox if not raft.needs_no_write(event)]
                effects = raft.step(events, now_ms)
                assert not any(isinstance(effect, _NEED_SYNC) for effect in effects), effects
                self._execute_effects(group, effects, now_ms)
                self.ticker.changed_groups[group] = None
        self.hooks.flush()
        to_apply, self._to_apply = self._to_apply, []
        for group in to_apply:
            # The state machine never runs ahead of the local disk.
            raft, entries = group.raft, group.to_apply
            if raft.role == "leader" and entries and entries[-1].index <= raft.synced_index:
                self.applier.apply(group)
            else:
                self._to_apply.append(group)

    def finish(self, yield_cpu: Callable[[], None] | None = None) -> None:
        """Finish a group commit after the fsync.

        Send the Raft messages that waited for the fsync, apply committed entries, and respond to
        clients.

        Args:
            yield_cpu: called between a follower's response and its applying of entries. Linux runs
                a woken process on the waker's CPU, so a leader on the same machine would otherwise
                wait until the follower has applied them.
        """
        after_sync, self.after_sync = self.after_sync, []
        if after_sync:
            for peer, message in after_sync:
                self.hooks.send(peer, message)
            self.hooks.flush()
            if self._to_apply and yield_cpu is not None:
                yield_cpu()
        appended, self._appended = self._appended, []
        for group in appended:
            upto, group.synced_upto = group.synced_upto, None
            if upto is None:
                continue
            if group.raft.membership.quorum > 1:
                # A commit needs a follower's response too, so the event can wait for that step.
                group.inbox.append(upto)
            else:
                self._commit_alone(group, upto)
        to_apply, self._to_apply = self._to_apply, []
        for group in to_apply:
            self.applier.apply(group)
        if self.applier.sinks:
            self.applier.flush()
        if appended:
            self.wal.prepare_write()
            is_same = len(appended) == 1 and appended == self._last_appended
            self._last_appended = appended
            self._sole_writer_syncs = self._sole_writer_syncs + 1 if is_same else 0
            self.has_sole_writer = self._sole_writer_syncs >= SOLE_WRITER_SYNCS
        if self.wal.bytes_written >= self.log_budget.check_at_bytes:
            self.log_budget.enforce()
        self.cycles_finished = self.cycles
        if self._at_end:
            at_end, self._at_end = self._at_end, []
            for action in at_end:
                action()
        if self.unsynced or self._dirty:
            self.hooks.wake()

    def _commit_alone(self, group: Group, event: fx.Synced) -> None:
        """Notify the Raft core of a group with one voter that its entries are on disk."""
        now_ms = self.hooks.now_ms()
        self._execute_effects(group, group.raft.step([event], now_ms), now_ms)
        self.hooks.flush()

    def _propose_clock_first(self, group: Group, now_ms: int) -> None:
        own_ms = 0
        if group.clock_term != group.raft.term:
            group.clock_term = group.raft.term
            own_ms = self.hooks.unix_ms()
        # The wall clock must be correct before any other command is applied. Otherwise the first
        # delay after an outage would count from the start of the outage, and end too early.
        if (update := self.ticker.clock_update(group, now_ms, own_ms)) is not None:
            item = group.machine.codec.encode_item(0, update)
            # NULL_SINK would mark the update as a timer command. Each applied update would then
            # allow another timer command, which brings another update, in a growing loop.
            group.pending.insert(0, Proposal([0], [], [update], [item], len(item)))

    def _take_pending(self, group: Group, events: list[fx.Event], now_ms: int) -> None:
        if group.wall_clock is not None:
            self._propose_clock_first(group, now_ms)
        for proposal in group.pending:
            ref = self._next_ref
            self._next_ref += 1
            group.proposals_by_ref[ref] = proposal
            payload = join_items(len(proposal.rids), proposal.items)
            events.append(fx.Propose(ref, payload))
        group.pending = []
        if group.changes_by_ref:
            # These proposals were prepared for the current feature level, so a raise follows them.
            events.sort(key=lambda event: type(event) is fx.RaiseLevel)

    def _execute_effects(self, group: Group, effects: Sequence[fx.Effect], now_ms: int) -> None:
        for effect in effects:
            if type(effect) is fx.Send:
                self.hooks.send(effect.peer, effect.message)
                self._has_sent = True
            elif type(effect) is fx.SendAfterSync:
                self.after_sync.append((effect.peer, effect.message))
            elif type(effect) is fx.Append:
                entries = effect.entries
                if (group.proposals or group.changes) and group.raft.role != "leader":
                    self.applier.fail_from(group, entries[0].index)
                self.wal.append(group.gid, entries)
                self.unsynced = True
                if group.synced_upto is None:
                    self._appended.append(group)
                group.synced_upto = fx.Synced(entries[-1].index, entries[-1].term)
            elif type(effect) is fx.Apply:
                if not group.to_apply:
                    self._to_apply.append(group)
                group.to_apply.extend(effect.entries)
            elif type(effect) is fx.Proposed:
                proposal = group.proposals_by_ref.pop(effect.ref)
                proposal.term = group.raft.term
                group.proposals[effect.index] = proposal
            else:
                self._execute_rare_effect(group, effect)
        if group.install is not None:
            # Install last: the entries appended in this step must precede the snapshot record in
            # the WAL.
            chunk, group.install = group.install, None
            event = self.snapshotter.install(group, chunk)
            self._execute_effects(group, group.raft.step([event], now_ms), now_ms)
            if group.read_waiters:
                self.applier.release_reads(group)
            self.hooks.applied(group.gid)

    def _execute_rare_effect(self, group: Group, effect: fx.Effect) -> None:
        """Perform a less frequent action that the Raft core requests, such as saving a vote."""
        if isinstance(effect, fx.SaveState):
            self.wal.save_state(group.gid, effect.term, effect.voted_for)
            self.unsynced = True
            if effect.voted_for is not None:
                self.hooks.voted(group.gid, effect.term, effect.voted_for)
        elif isinstance(effect, fx.Refused):
            proposal = group.proposals_by_ref.pop(effect.ref)
            group.clock_term = 0  # The proposal may have carried this node's clock.
            if any(sink is NULL_SINK for _, sink in proposal.sinks):
                # The timer commands may share an entry with client commands.
                group.due_in_flight = False
            self.hooks.refused(group.gid, proposal, effect.code, effect.leader)
        elif isinstance(effect, fx.ReadReady):
            reader = group.reads.pop(effect.ref)
            if group.applied_index >= effect.index:
                reader(self.node_id, True)
            else:
                group.read_waiters.append((effect.index, reader))
        elif isinstance(effect, fx.ReadFailed):
            group.reads.pop(effect.ref)(effect.leader, False)
        elif isinstance(effect, fx.RoleChanged):
            self.applier.role_changed(group, effect)
        elif isinstance(effect, fx.SendSnapshot):
            self.snapshotter.send_chunk(group, effect)
            self._has_sent = True
        elif isinstance(effect, fx.StoreChunk):
            self.snapshotter.store_chunk(group, effect)
        elif isinstance(effect, fx.MembersChanged):
            group.members = incarnations(effect.configuration)
            group.level = effect.configuration.feature_level
            levels.check_level(group.gid, group.level, self.feature_level)
        elif isinstance(effect, fx.ChangeProposed):
            done = group.changes_by_ref.pop(effect.ref)
            group.changes[effect.index] = (group.raft.term, done)
        elif isinstance(effect, fx.ChangeRefused):
            group.changes_by_ref.pop(effect.ref)(effect.code)
        else:
            raise AssertionError(f"unknown effect {effect!r}")
