"""Snapshots in the engine: encoding and installing off the event loop, transfer and retention."""

import random
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from snapshotter_loop import ALONE, GROUP, Loop

from dss.base import limits
from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.common import internal_limits
from dss.server.core.locks.commands import LOG_CODEC, Acquire, SessionCreate
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import join_items
from dss.server.core.queues.commands import (
    AckRanges,
    Configure,
    Message,
    QueueSettings,
    Receive,
    Send,
    SendBodies,
)
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.raft import effects as fx
from dss.server.core.raft import messages as msg
from dss.server.core.raft.leadership import Leadership
from dss.server.core.raft.membership import encode_level
from dss.server.core.raft.messages import Configuration, Member, SnapshotChunk
from dss.server.engine.snapshotter import SNAPSHOT_INLINE_ROWS
from dss.server.storage.wal import Wal

TWO = Configuration((Member("a", "inc"), Member("b", "inc")))
RAISED = msgspec.structs.replace(TWO, feature_level=SERVED_LEVEL_MIN)
RAISE = msg.Entry(1, 1, msg.LEVEL, 0, encode_level(SERVED_LEVEL_MIN))
"""The first entry of a log."""


def raised(machine):
    machine.set_level(0, 0, SERVED_LEVEL_MIN)
    return machine


def take(loop: Loop) -> None:
    loop.engine.snapshotter.take(loop.group)


def test_large_state__none_of_it_is_encoded_on_the_loop_and_heartbeats_go_on() -> None:
    loop = Loop()
    loop.fill(9_000)
    take(loop)
    assert (loop.machine.whole, loop.machine.pieces) == (0, 0)
    # Do the encoding thread's work piece by piece, and run the engine between the pieces.
    pieces = []
    applied = loop.group.applied_index
    for piece in loop.machine.snapshot_pieces():
        pieces.append(piece)
        loop.do(SessionCreate(session=f"new{len(pieces)}", name="", ttl_ms=60_000))
    assert len(pieces) > 9_000 // internal_limits.SNAPSHOT_PIECE_ROWS
    assert loop.group.raft.commit_index > applied, "it appends and commits meanwhile"
    assert loop.group.applied_index == applied, "but what is being encoded does not change"
    assert loop.responses.statuses == []
    other = LockMachine()
    other.restore(b"".join(pieces))
    assert other.held == 9_000


def test_large_state__a_piece_is_a_bounded_amount_of_work() -> None:
    loop = Loop()
    loop.fill(3_000)
    # Each lock's name appears twice: in the lock's row and in its holder's row.
    rows = [piece.count(b"lock/") // 2 for piece in loop.machine.snapshot_pieces()]
    assert max(rows) == internal_limits.SNAPSHOT_PIECE_ROWS
    assert sum(rows) == 3_000
    data = loop.machine.snapshot()
    assert msgspec.msgpack.encode(msgspec.msgpack.decode(data)) == data, "msgpack as ever"


def test_snapshot_is_encoded__entries_committed_meanwhile_are_applied_afterwards() -> None:
    loop = Loop()
    loop.fill(3_000)
    take(loop)
    at = loop.group.applied_index
    loop.do(Acquire(session="s", name="one more", owner="o"))
    assert loop.responses.statuses == []
    loop.run_offloaded()
    assert loop.responses.statuses == [200]
    assert loop.group.applied_index == at + 1
    loop.run_offloaded()
    loop.run()
    assert loop.engine.snapshotter.taken == 1
    other = LockMachine()
    other.restore(loop.store.load(GROUP, at))
    assert other.held == 3_000, "the snapshot knows nothing of it"
    loop.do(Acquire(session="s", name="yet another", owner="o"))
    assert loop.responses.statuses == [200, 200]


@pytest.mark.parametrize("locks", [100, 3_000])
def test_snapshot_is_too_large__group_continues_and_retries_when_the_next_is_due(
    locks: int, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    loop = Loop(snapshot_every_entries=20)
    loop.fill(locks)
    monkeypatch.setattr(limits, "SNAPSHOT_BYTES_MAX", 1_000)
    take(loop)
    while loop.offloaded:
        loop.run_offloaded()
    snapshotting = loop.engine.snapshotter
    assert (snapshotting.taken, snapshotting.refused) == (0, 1)
    assert "acknowledge responses" in caplog.text
    monkeypatch.undo()
    loop.do(Acquire(session="s", name="one more", owner="o"))
    assert loop.responses.statuses == [200]
    snapshotting.take_pinned()
    assert not loop.offloaded, "not at every quiet moment"
    for at in range(30):
        loop.do(Acquire(session="s", name=f"more {at}", owner="o"))
        while loop.offloaded:
            loop.run_offloaded()
    assert snapshotting.taken >= 1
    other = LockMachine()
    other.restore(loop.store.load(GROUP, loop.group.snapshot_index))
    assert other.held > locks


def test_small_state__is_encoded_inline_and_nothing_waits() -> None:
    loop = Loop()
    loop.fill(100)
    take(loop)
    loop.do(Acquire(session="s", name="one more", owner="o"))
    assert loop.responses.statuses == [200]
    assert loop.machine.whole == 1


def test_leaders_snapshot_arrives_during_encoding__the_local_one_is_dropped() -> None:
    loop = Loop(TWO)
    assert loop.group.raft.role == "follower"
    leader = raised(LockMachine())
    leader.apply(1, 1, [SessionCreate(session=f"s{at}", name="", ttl_ms=1_000) for at in range(9)])
    for at in range(SNAPSHOT_INLINE_ROWS + 1):
        command = SessionCreate(session=f"old{at}", name="", ttl_ms=60_000)
        loop.machine.apply(at, 1, [command])
    loop.engine.receive("b", "inc", [msg.AppendRequest(GROUP, 1, 0, 0, 1, (RAISE,))])
    loop.run()
    assert loop.group.applied_index == 1
    take(loop)
    assert loop.group.encoding_snapshot
    later = msg.Entry(2, 1, msg.NOOP, 0, b"")
    loop.engine.receive("b", "inc", [msg.AppendRequest(GROUP, 1, 1, 1, 2, (later,))])
    loop.run()
    assert loop.group.to_apply
    data = leader.snapshot()
    chunk = SnapshotChunk(GROUP, 1, 9, 1, 5, RAISED, len(data), 0, data)
    loop.engine.receive("b", "inc", [chunk])
    loop.run_offloaded(1)
    loop.run()
    assert loop.group.applied_index == 9
    loop.run_offloaded()  # Finish encoding the local snapshot.
    loop.run_offloaded()  # Free the old state.
    assert loop.offloaded == []
    assert not loop.group.snapshot_busy
    assert loop.engine.snapshotter.taken == 0
    assert loop.machine.sessions == 9
    follows = msg.Entry(10, 1, msg.NOOP, 0, b"")
    loop.engine.receive("b", "inc", [msg.AppendRequest(GROUP, 1, 9, 1, 10, (follows,))])
    loop.run()
    assert loop.group.applied_index == 10


def chunks_of(data: bytes, checksum: int, *offsets: int) -> list[SnapshotChunk]:
    size = len(data) // 2
    return [
        SnapshotChunk(GROUP, 1, 9, 1, 5, RAISED, len(data), at, data[at : at + size], checksum)
        for at in offsets
    ]


def test_other_encoding_of_the_same_snapshot__restarts_the_transfer() -> None:
    loop = Loop(TWO)
    first, second = b"x" * 1_000, raised(LockMachine())
    second.apply(1, 1, [SessionCreate(session="s" * 9, name="n" * 500, ttl_ms=1_000)])
    data = second.snapshot()
    data += bytes(len(data) % 2)
    first = first[: len(data)]
    loop.engine.receive("b", "inc", chunks_of(first, 111, 0))
    loop.run()
    half = len(first) // 2
    assert loop.group.receiver is not None
    assert loop.group.receiver.received == half
    # The next leader has a snapshot at the same index, encoded by another version.
    loop.engine.receive("b", "inc", chunks_of(second.snapshot(), 222, 0))
    loop.run()
    assert loop.group.receiver.identity[3] == 222
    assert loop.group.receiver.received == len(second.snapshot()) // 2


def test_broken_transfer__is_resumed_where_it_was() -> None:
    loop = Loop(TWO)
    data = b"y" * 1_000
    loop.engine.receive("b", "inc", chunks_of(data, 7, 0))
    loop.run()
    loop.engine.link_changed("b", False)
    loop.engine.link_changed("b", True)
    loop.sent.clear()
    loop.engine.receive("b", "inc", chunks_of(data, 7, 0))  # The leader starts over.
    loop.run()
    responses = [m for m in loop.sent if isinstance(m, msg.SnapshotResponse)]
    assert [response.offset for response in responses] == [500]


def test_abandoned_transfer__its_file_is_deleted_and_a_later_one_starts_over() -> None:
    loop = Loop(TWO)
    first, second = chunks_of(b"y" * 1_000, 7, 0, 500)
    loop.engine.receive("b", "inc", [first])
    loop.run()
    for elapsed_ms, kept in ((internal_limits.SNAPSHOT_KEEP_MS - 100, True), (200, False)):
        loop.now += elapsed_ms
        loop.engine.snapshotter.reclaim(early=False)
        assert (loop.group.receiver is not None, bool(loop.store.files.list())) == (kept, kept)
    loop.sent.clear()
    loop.engine.receive("b", "inc", [second])
    loop.run()
    assert [m.offset for m in loop.sent if isinstance(m, msg.SnapshotResponse)] == [0]


def followed(loop: Loop, commit: int, *entries: msg.Entry) -> None:
    """Deliver entries and a commit index from `b`, the leader of term 1."""
    before = entries[0].index - 1
    append = msg.AppendRequest(GROUP, 1, before, min(before, 1), commit, entries)
    loop.engine.receive("b", "inc", [append])
    loop.run()


@pytest.mark.parametrize("pieces", [1, 2])
def test_snapshot_has_arrived__a_thread_prepares_it_while_the_node_keeps_running(
    pieces: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    loop = Loop(TWO)
    leader = raised(LockMachine())
    leader.apply(1, 1, [SessionCreate(session=f"s{at}", name="", ttl_ms=1_000) for at in range(8)])
    data = leader.snapshot()
    cut = 0 if pieces == 1 else 50
    chunks = [
        SnapshotChunk(GROUP, 1, 9, 1, 5, RAISED, len(data), at, part)
        for at, part in ((0, data[:cut]), (cut, data[cut:]))
        if part
    ]
    prepared: list[bytes] = []
    prepare = loop.machine.prepare

    def noted(data: bytes) -> Callable[[], None]:
        prepared.append(data)
        return prepare(data)

    monkeypatch.setattr(loop.machine, "prepare", noted)
    for chunk in chunks:
        loop.engine.receive("b", "inc", [chunk])
        loop.run()
    assert len(loop.offloaded) == 1
    assert not prepared, "decoded on the loop"
    assert loop.store.latest(GROUP) is None, "written on the loop"
    followed(loop, 1, msg.Entry(1, 1, msg.NOOP, 0, b""))
    assert loop.group.applied_index == 1, "it applies meanwhile"
    loop.sent.clear()
    loop.engine.receive("b", "inc", [chunks[-1], msg.Heartbeat(GROUP, 1, 1, 7)])
    loop.run()
    [response] = loop.sent
    assert isinstance(response, msg.HeartbeatResponse), "the resent chunk gets no response yet"
    assert len(loop.offloaded) == 1
    loop.run_offloaded()
    loop.run()
    assert loop.group.applied_index == loop.group.snapshot_index == 9
    assert loop.machine.snapshot() == data
    assert any(isinstance(m, msg.AppendResponse) and m.index == 9 for m in loop.sent)
    assert len(prepared) == 1
    loop.run_offloaded()
    assert loop.group.incoming is None
    assert loop.offloaded == []
    loop.engine.receive("b", "inc", [chunks[-1]])  # A late duplicate.
    loop.run()
    assert loop.offloaded == []
    assert loop.engine.snapshotter.installed == 1


def test_prepared_snapshot_is_rejected__the_next_one_is_installed() -> None:
    loop = Loop(TWO)
    data = raised(LockMachine()).snapshot()
    loop.engine.receive("b", "inc", [SnapshotChunk(GROUP, 1, 9, 1, 5, RAISED, len(data), 0, data)])
    # The next leader's heartbeat arrives first, so the chunk belongs to an old term.
    loop.engine.receive("b", "inc", [msg.Heartbeat(GROUP, 2, 0, 1)])
    loop.run()
    loop.run_offloaded()
    loop.run()
    assert loop.group.applied_index == 0
    assert loop.group.incoming is None, "what was made ready is not kept"
    loop.engine.receive("b", "inc", [SnapshotChunk(GROUP, 2, 12, 2, 5, RAISED, len(data), 0, data)])
    loop.run_offloaded(-1)
    loop.run()
    assert loop.group.applied_index == 12
    assert loop.store.meta(GROUP, 12) is not None


def test_duplicate_chunk_while_a_thread_has_the_file__does_not_restart_the_transfer() -> None:
    loop = Loop(TWO)
    leader = raised(LockMachine())
    leader.apply(1, 1, [SessionCreate(session=f"s{at}", name="", ttl_ms=1_000) for at in range(8)])
    data = leader.snapshot()
    third = len(data) // 3
    first, second, last = [
        SnapshotChunk(GROUP, 1, 9, 1, 5, RAISED, len(data), at, data[at:end])
        for at, end in ((0, third), (third, 2 * third), (2 * third, len(data)))
    ]
    for chunk in (first, second):
        loop.engine.receive("b", "inc", [chunk])
        loop.run()
    # The leader resends the second chunk, sees its acknowledgement, and sends the last one. Both
    # arrive in the same cycle.
    loop.engine.receive("b", "inc", [second, last])
    loop.sent.clear()
    loop.run()
    assert not any(isinstance(m, msg.SnapshotResponse) for m in loop.sent)
    loop.run_offloaded()
    loop.run()
    assert loop.group.applied_index == 9
    assert loop.machine.snapshot() == data


def test_last_chunk_without_the_earlier_ones__the_response_requests_offset_zero() -> None:
    loop = Loop(TWO)
    data = b"y" * 1_000
    loop.engine.receive("b", "inc", chunks_of(data, 7, 500))
    loop.run()
    responses = [m for m in loop.sent if isinstance(m, msg.SnapshotResponse)]
    assert [response.offset for response in responses] == [0]
    assert loop.offloaded == []


def test_node_crashes_while_a_snapshot_is_prepared__it_restarts_from_its_old_state() -> None:
    loop = Loop(TWO)
    data = raised(LockMachine()).snapshot()
    loop.engine.receive("b", "inc", [SnapshotChunk(GROUP, 1, 9, 1, 5, RAISED, len(data), 0, data)])
    work, _ = loop.offloaded[0]
    work()  # The file is complete, but the WAL has no record of it.
    loop.run()
    wal, recovered = Wal.open(loop.files.kill(), segment_bytes=1 << 20)
    assert recovered[GROUP].snapshot_index == 0
    wal.close()


@pytest.mark.parametrize("machine", [LockMachine(), QueueMachine(3)])
def test_prepared_state__the_machine_is_unchanged_until_the_swap(
    machine: LockMachine | QueueMachine,
) -> None:
    def fill(machine: LockMachine | QueueMachine, name: str) -> None:
        if isinstance(machine, LockMachine):
            machine.apply(1, 1, [SessionCreate(session=name, name="", ttl_ms=1_000)])
        else:
            machine.apply(1, 1, [Configure(name, 1, 1, QueueSettings())])

    other = type(machine)() if isinstance(machine, LockMachine) else QueueMachine(3)
    fill(raised(machine), "one")
    fill(raised(other), "two")
    old, new = machine.snapshot(), other.snapshot()
    replace = machine.prepare(new)
    assert machine.snapshot() == old
    fill(machine, "three")
    machine.check_invariants()
    replace()
    machine.check_invariants()
    assert machine.snapshot() == new
    assert machine.next_due_ms() == other.next_due_ms()


def test_snapshot_in_transfer__is_kept_until_the_transfer_ends(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = Loop(ALONE)
    loop.fill(10)
    take(loop)
    loop.run_offloaded()
    loop.run()
    first = loop.group.snapshot_index
    effect = fx.SendSnapshot("b", 1, first, 0)
    monkeypatch.setattr(Leadership, "snapshot_in_transfer", lambda leading: first)
    loop.do(Acquire(session="s", name="more", owner="o"))
    take(loop)
    loop.run_offloaded()
    loop.run()
    loop.engine.reclaim()
    loop.sent.clear()
    loop.engine.snapshotter.send_chunk(loop.group, effect)
    assert loop.sent[0].index == first
    assert loop.sent[0].checksum == loop.store.checksum(GROUP, first) > 0
    monkeypatch.undo()
    loop.engine.reclaim()
    loop.sent.clear()
    loop.engine.snapshotter.send_chunk(loop.group, effect)
    assert loop.sent == []


@pytest.mark.parametrize("seed", range(5))
def test_nodes_that_apply_in_different_steps__take_the_same_snapshots(seed: int) -> None:
    """Identical snapshots let a new leader resume a transfer that its predecessor began."""
    rng = random.Random(seed)
    taken = []
    for _ in range(2):
        loop = Loop(TWO, align=8, snapshot_every_entries=20)
        at = 0
        while at < 100:
            last = min(100, at + rng.randrange(1, 15))
            entries = tuple(entry_of(index) for index in range(at + 1, last + 1))
            request = msg.AppendRequest(GROUP, 1, at, int(at > 0), last, entries)
            loop.engine.receive("b", "inc", [request])
            loop.run(rng.randrange(2, 5))
            while loop.offloaded:
                loop.run_offloaded()
            at = last
        loop.run()
        taken.append(
            (loop.group.snapshot_index, loop.store.checksum(GROUP, loop.group.snapshot_index))
        )
    assert taken[0] == taken[1]
    assert taken[0][0] % 8 == 0


def entry_of(index: int) -> msg.Entry:
    if index == 1:
        return RAISE
    command = SessionCreate(session=f"{index:032x}", name="", ttl_ms=60_000)
    payload = join_items(1, [LOG_CODEC.encode_item(0, command)])
    return msg.Entry(index, 1, msg.COMMAND, index, payload)


def test_few_large_entries__do_not_wait_for_an_aligned_index() -> None:
    loop = Loop(TWO, align=8, snapshot_every_bytes=1_000)
    followed(loop, 1, RAISE)
    for index in range(2, 5):
        command = SessionCreate(session=f"{index:032x}", name="n" * 128, ttl_ms=60_000)
        items = [LOG_CODEC.encode_item(0, command)] * 5
        entry = msg.Entry(index, 1, msg.COMMAND, index, join_items(len(items), items))
        followed(loop, index, entry)
    assert loop.offloaded, "the byte threshold is exceeded by over a quarter"


def test_export__is_encoded_in_a_thread_and_excludes_later_entries() -> None:
    loop = Loop()
    loop.fill(3_000)
    before, index = loop.machine.snapshot(), loop.group.applied_index
    found: list[Any] = []
    loop.engine.snapshotter.export(loop.group, found.append)
    loop.do(Acquire(session="s", name="meanwhile"))
    assert (found, loop.machine.pieces, loop.responses.statuses) == ([], 0, [])
    loop.run_offloaded()
    [first] = found
    assert (first.index, b"".join(first.pieces)) == (index, before)
    assert loop.responses.statuses == [200]
    assert not loop.group.snapshot_busy


def test_large_states__are_copied_one_at_a_time() -> None:
    loop = Loop()
    loop.fill(3_000)
    found: list[Any] = []
    for _ in range(2):
        loop.engine.snapshotter.export(loop.group, found.append)
    loop.run_offloaded()
    take(loop)
    assert (len(found), loop.offloaded) == (1, []), "both wait for the first reader"
    found[0].release()
    assert found[0].pieces == []
    loop.run_offloaded()
    found[1].release()
    take(loop)
    loop.engine.snapshotter.export(loop.group, found.append)
    loop.run_offloaded()
    assert len(loop.offloaded) == 1, "the export waits until the snapshot is on the disk"
    loop.run_offloaded()
    loop.run_offloaded()
    assert (loop.engine.snapshotter.taken, len(found)) == (1, 3)


def twenty_keep_old_segments(body_bytes: int) -> Loop:
    loop = Loop()
    for gid in range(2, 22):
        machine = QueueMachine(gid)
        message = Message(bytes(body_bytes))
        machine.apply(0, 0, [Configure("q", 1, 1, QueueSettings()), Send("q", 1, (message,))])
        loop.engine.create_group(gid, ALONE, machine)
    loop.now += 10_000
    loop.engine.tick()
    loop.run()
    loop.engine.wal.pinned = lambda: dict.fromkeys(range(2, 22), 2)
    return loop


@pytest.mark.parametrize(("body_bytes", "at_once"), [(1, 20), (20_000, 2)])
def test_quiet_groups_pin_old_segments__small_ones_are_snapshotted_together(body_bytes, at_once):
    loop = twenty_keep_old_segments(body_bytes)
    loop.engine.snapshotter.take_pinned()
    assert len(loop.offloaded) == at_once


def test_backlog__early_snapshots_wait_until_the_log_has_outgrown_the_last_ones():
    loop = twenty_keep_old_segments(20_000)
    taken = []
    for early, written in ((True, 0), (True, 200_000), (True, 200_000), (True, 0), (False, 0)):
        loop.engine.wal.bytes_written += written
        loop.engine.reclaim(early=early)
        taken.append(len(loop.offloaded))
    assert taken == [2, 2, 4, 4, 6]


def test_small_entries_that_touch_many_messages__applying_yields_between_them():
    loop, machine, later = Loop(), QueueMachine(0), []
    loop.soon = later.append
    batches = [SendBodies("q", 1, [b""] * 1_000)] * 12
    machine.set_level(0, 0, 3)
    machine.apply(0, 0, [Configure("q", 1, 1, QueueSettings()), *batches])
    group = loop.group
    group.machine = machine
    for at in range(12):
        both = (Receive("q", 1_000), AckRanges("q", ((1_000 * at + 1, 1_000),)))
        payload = join_items(2, [machine.codec.encode_item(1, one) for one in both])
        index = group.applied_index + 1 + at
        group.to_apply.append(
            msg.Entry(index=index, term=1, kind=msg.COMMAND, log_ms=1, payload=payload)
        )
    loop.engine.applier.apply(group)
    left = [machine.length("q")]
    while later:
        later.pop()()
        left.append(machine.length("q"))
    assert left == [7_000, 2_000, 0]
