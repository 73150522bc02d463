"""A backup's mark on one partition, and the cut of the partition's exported state."""

import pytest

from dss.base.errors import Unavailable
from dss.base.levels import BACKUP_MARKS_LEVEL
from dss.server.core.queues.backups import MARKS_MAX
from dss.server.core.queues.commands import (
    Ack,
    Cancel,
    Configure,
    Drop,
    DropDead,
    MarkBackup,
    Message,
    MessageWithOptions,
    Purge,
    QueueSettings,
    Receive,
    Reject,
    SendWithOptions,
    TrimHistory,
)
from dss.server.core.queues.cut import ExportedPartition
from dss.server.core.queues.machine import QueueMachine

TTL_MS = 60_000


class Partition:
    """A partition with the queue `q`, which is reloaded from its snapshot after each command."""

    def __init__(self, machine=None, now_ms=1_000, **settings):
        self.now_ms, self.began_ms = now_ms, {}
        self.machine = machine or QueueMachine(0)
        if machine is None:
            self.machine.set_level(0, 0, BACKUP_MARKS_LEVEL)
            self.apply(Configure("q", 1, 1, QueueSettings(**settings)))

    def apply(self, command):
        self.now_ms += 1
        [result] = self.machine.apply(0, self.now_ms, [command])
        self.machine.check_invariants()
        self.machine.restore(self.machine.snapshot())
        self.machine.check_invariants()
        return result

    def send(self, *bodies, key=None, incarnation=1, **options):
        items = [MessageWithOptions(Message(body, key=key), **options) for body in bodies]
        return self.apply(SendWithOptions("q", incarnation, tuple(items)))[1].sequences

    def receive(self, count=100):
        return self.apply(Receive("q", count))[1]

    def settle(self, messages, kind=Ack):
        self.apply(kind("q", tuple((one.sequence, one.receipt_number) for one in messages)))

    def drain(self):
        bodies = []
        while messages := self.receive():
            bodies += [one.body for one in messages]
            self.settle(messages)
        return bodies

    def mark(self, *steps, backup="b"):
        for step in steps:
            status, body = self.apply(MarkBackup(backup, step, TTL_MS))
            if status == 200:
                self.began_ms.setdefault(backup, body.began_ms)
        return status

    def restored(self, backup="b"):
        copy = ExportedPartition(0)
        copy.restore(self.machine.snapshot())
        copy.cut(backup, self.began_ms[backup], self.now_ms, {"q": 1}, 1)
        copy.check_invariants()
        machine = QueueMachine(0)
        machine.restore(copy.snapshot())
        machine.reset_for_restore(self.now_ms, machine.counter_max + 1)
        return Partition(machine, self.now_ms)


KINDS = [{}, {"ordered": True}, {"history_ms": 60_000}, {"fair": True, "partitions": 1}]


@pytest.mark.parametrize("settings", KINDS, ids=str)
def test_cut__has_the_messages_between_the_mark_and_the_seal_in_order(settings):
    partition = Partition(**settings)
    partition.send(b"done", key="k")
    partition.drain()
    partition.send(b"1", b"2", key="k")
    partition.mark("begin")
    partition.send(b"3", key="k")
    partition.mark("seal")
    partition.send(b"newer", key="k")
    assert partition.drain() == [b"1", b"2", b"3", b"newer"]
    partition.send(b"newest", key="k")
    partition.apply(TrimHistory("q", size=10_000))
    assert partition.machine.pinned_totals.messages == 3
    assert partition.restored().drain() == [b"1", b"2", b"3"]
    partition.mark("end")
    assert (partition.machine.pinned_totals.memory, len(partition.machine.payloads)) == (0, 1)


def test_acknowledged_message__returns_without_its_history_entry_or_a_used_attempt():
    partition = Partition(history_ms=60_000)
    partition.send(b"1")
    partition.mark("begin", "seal")
    partition.drain()
    restored = partition.restored()
    assert not restored.machine.queue("q").history
    assert [one.tries for one in restored.receive()] == [1]


def test_successor_after_the_seal__can_be_sent_again_with_its_dedup_id():
    partition = Partition()
    partition.send(b"old", dedup_id="old")
    partition.mark("begin", "seal")
    partition.send(b"new", dedup_id="new")
    restored = partition.restored()
    for name in ("old", "new"):
        restored.send(name.encode(), dedup_id=name)
    assert restored.drain() == [b"old", b"new"]


def test_purged_and_dropped_messages__return_delayed_or_dead():
    partition = Partition()
    partition.send(b"dead")
    partition.settle(partition.receive(), Reject)
    partition.send(b"later", delay_ms=5_000)
    partition.mark("begin", "seal")
    partition.apply(Purge("q"))
    partition.apply(DropDead("q"))
    restored = partition.restored()
    assert (restored.machine.dead("q"), restored.drain()) == (1, [])
    restored.now_ms += 5_000
    assert restored.drain() == [b"later"]


def test_task_that_was_cancelled_while_it_ran__does_not_return():
    partition = Partition()
    [sequence] = partition.send(b"cancelled")
    running = partition.receive()
    partition.apply(Cancel("q", sequence, leased=True))
    partition.mark("begin", "seal")
    partition.settle(running)
    assert partition.restored().drain() == []


def test_slow_backup__does_not_use_up_the_ttl_of_a_pinned_message():
    partition = Partition()
    partition.send(b"1", ttl_ms=5_000)
    partition.mark("begin", "seal")
    partition.drain()
    partition.now_ms += 30_000
    assert partition.restored().drain() == [b"1"]


def test_queue_is_deleted_and_created_again__the_backup_has_the_earlier_one():
    partition = Partition()
    partition.send(b"1", b"2")
    partition.mark("begin", "seal")
    partition.settle(partition.receive(1))
    partition.apply(Drop("q", 1))
    partition.apply(Configure("q", 2, 2, QueueSettings()))
    partition.send(b"newer", incarnation=2)
    assert partition.restored().drain() == [b"1", b"2"]


def test_both_queues_of_one_name_have_messages__the_backup_fails():
    partition = Partition()
    partition.send(b"1")
    partition.mark("begin")
    partition.apply(Drop("q", 1))
    partition.apply(Configure("q", 2, 2, QueueSettings()))
    partition.send(b"2", incarnation=2)
    partition.mark("seal")
    with pytest.raises(Unavailable, match="'q' was deleted and created again"):
        partition.restored()


def test_overlapping_backups__each_gets_its_own_moment():
    partition = Partition()
    partition.send(b"1", b"2")
    partition.mark("begin", "seal", backup="a")
    partition.settle(partition.receive(1))
    partition.send(b"3")
    partition.mark("begin", "seal")
    partition.drain()
    assert partition.restored("a").drain() == [b"1", b"2"]
    partition.mark("end", backup="a")
    assert partition.restored().drain() == [b"2", b"3"]


def test_abandoned_mark__expires_by_a_timer_and_a_late_request_cannot_revive_it():
    partition = Partition()
    partition.send(b"1")
    partition.mark("begin")
    due_ms = partition.now_ms + TTL_MS
    partition.drain()
    assert partition.machine.next_due_ms() == due_ms
    partition.now_ms = due_ms
    assert (partition.mark("renew"), partition.mark("seal")) == (409, 409)
    assert (partition.machine.memory_bytes, partition.machine.payload_bytes) == (0, 0)
    partition.mark("begin", "seal")
    with pytest.raises(Unavailable, match="has expired"):
        partition.restored()


def test_too_many_backups__are_refused():
    partition = Partition()
    statuses = [partition.mark("begin", backup=str(number)) for number in range(MARKS_MAX + 1)]
    assert statuses == [200] * MARKS_MAX + [429]
