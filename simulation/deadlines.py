"""Compares what the engine keeps incrementally about its groups with a scan of all of them.

The rule is that no deadline is missed: each group is visited no later than its earliest deadline,
and a silent peer is noticed at the first heartbeat after the election timeout.
"""

from collections import Counter

from dss.server.core.machine import due_bound_of
from dss.server.core.raft.base import NEVER_MS
from dss.server.engine.engine import Engine
from dss.server.engine.group import Group
from dss.server.engine.log_budget import logs_bytes
from dss.server.engine.ticker import ENTRIES_PER_GROUP_MAX


def check_schedule(engine: Engine, tick_ms: int) -> None:
    """Check the result of `next_tick_ms`, and the state from which it was derived."""
    now_ms = engine.hooks.now_ms()
    assert len(engine.ticker._heap) <= ENTRIES_PER_GROUP_MAX * len(engine.groups), "unbounded heap"
    for group in engine.groups.values():
        _check_visit(engine, group, now_ms, tick_ms)
    _check_idle_groups(engine, now_ms, tick_ms)


def check_tick(engine: Engine) -> None:
    """Check that a tick has corrected the wall clock of each quiescent group that has a timer."""
    now_ms = engine.hooks.now_ms()
    for group in engine.groups.values():
        if group.raft.quiescent and _may_propose(engine, group) and _has_timer(group):
            is_current = engine.ticker.clock_update(group, now_ms) is None
            assert is_current or due_bound_of(group.machine) is None, (
                f"group {group.gid} has missed a change of the wall clock"
            )


def _may_propose(engine: Engine, group: Group) -> bool:
    return group.raft.role == "leader" and not (group.due_in_flight or engine.space.is_exhausted)


def _has_timer(group: Group) -> bool:
    return group.machine.checkpoint(group.raft.log.last_log_ms) is not None


def _check_visit(engine: Engine, group: Group, now_ms: int, tick_ms: int) -> None:
    ticker, raft = engine.ticker, group.raft
    visit = ticker._visits[group.gid]
    heartbeat_ms = _heartbeat_after(engine, now_ms)
    due_ms = raft.next_deadline_ms
    if group.leaderless_since_ms is not None:
        # The deadline moves forward without notice when the last waiting request ends.
        due_ms = min(due_ms, max(heartbeat_ms, engine.applier.leaderless_deadline_ms(group)))
    if _may_propose(engine, group) and (bound_ms := due_bound_of(group.machine)) is not None:
        # A leader that could not propose when it was scheduled finds out at the next heartbeat.
        earliest_ms = heartbeat_ms if visit.applied_index < 0 else now_ms
        due_ms = min(due_ms, max(earliest_ms, now_ms + bound_ms - raft.log_ms(now_ms)))
    if due_ms < NEVER_MS:
        assert tick_ms <= visit.at_ms <= max(now_ms, due_ms), (
            f"group {group.gid} is due at {due_ms}, but has {visit} after a tick at {tick_ms}"
        )
        assert (visit.at_ms, group.gid) in ticker._heap, f"group {group.gid} is not in the heap"
    if raft.quiescent and raft.role == "leader" and group.gid not in ticker._timed:
        assert not _has_timer(group), f"group {group.gid} would write no checkpoints"


def _check_idle_groups(engine: Engine, now_ms: int, tick_ms: int) -> None:
    idle, groups = engine.ticker.idle_groups(), engine.groups.values()
    active = {group.gid: group for group in groups if group.members and not group.raft.quiescent}
    assert idle.active == active, f"active groups: {list(idle.active)}, not {list(active)}"
    assert engine.log_budget.usage() == logs_bytes(groups), "the logs' memory is miscounted"
    peers: Counter[str | None] = Counter()
    for raft in [group.raft for group in groups if group.raft.quiescent]:
        nodes = raft.membership.members if raft.role == "leader" else [raft.leader]
        peers.update(node for node in nodes if node not in (None, engine.node_id))
    assert idle.peers == peers, f"idle groups depend on {peers}, not on {idle.peers}"
    if peers:
        silent_ms = min(idle.contact_ms.get(peer, 0) for peer in idle.peers)
        silent_ms = max(now_ms, silent_ms + engine.settings.election_min_ms)
        assert tick_ms <= _heartbeat_after(engine, silent_ms), "a silent peer is noticed late"
        assert tick_ms <= now_ms + 2 * engine.settings.heartbeat_ms, "a node heartbeat is late"


def _heartbeat_after(engine: Engine, at_ms: int) -> int:
    every_ms = engine.settings.heartbeat_ms
    return at_ms - at_ms % every_ms + every_ms
