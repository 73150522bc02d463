"""Stored schedules in a partition's state machine."""

import random

import pytest
from machine_bench import Bench, restored

from dss.base.levels import SCHEDULES_LEVEL
from dss.server.core.queues import schedules
from dss.server.core.queues.commands import (
    Configure,
    Drop,
    MarkBackup,
    Message,
    MessageWithOptions,
    Purge,
    QueueSettings,
    decode_payload,
)
from dss.server.core.queues.cut import ExportedPartition
from dss.server.core.queues.schedule_commands import (
    DeleteSchedule,
    PauseSchedule,
    Position,
    PutSchedule,
    ResumeSchedule,
    RunSchedules,
    Schedule,
    Timing,
)
from dss.server.services.queues.schedules.run_times import Interval
from dss.server.services.queues.schedules.runner import plan
from helpers.allocations import traced_allocations
from helpers.marks import slow_after

MINUTE_MS = 60_000


def every(minutes):
    """Return a timing whose runs are the multiples of a period. The machine does not parse it."""
    return Timing(str(minutes * MINUTE_MS), "UTC")


def interval(timing, now_ms):
    period_ms = int(timing.cron)
    latest_ms = now_ms - now_ms % period_ms
    return Interval(latest_ms, latest_ms + period_ms)


class Partition(Bench):
    """Prepares commands as a node does. Log time also serves as Unix time."""

    def __init__(self, **settings):
        super().__init__(**settings)
        self.machine.set_level(0, 0, SCHEDULES_LEVEL)
        self.now_ms = 1_000 * MINUTE_MS + 1

    def start(self, timing):
        return Position(self.now_ms, interval(timing, self.now_ms).next_ms)

    def put(self, name, timing, body=b"1", catch_up_ms=None, paused=None, **options):
        template = MessageWithOptions(Message(body, key=name), **options)
        schedule = Schedule(name, timing, self.start(timing), template, catch_up_ms, bool(paused))
        return PutSchedule("jobs", 1, schedule, keeps_paused=paused is None)

    def resume(self, name):
        found = self.machine.schedules.get("jobs", name)
        timing = found.timing if found else every(1)
        return ResumeSchedule("jobs", name, timing, self.start(timing))

    def run(self):
        table = self.machine.schedules.tables.get("jobs")
        steps = [
            plan("jobs", schedule, interval(schedule.timing, self.now_ms), self.now_ms)
            for schedule in (table.due(self.now_ms, (0, ""), 100) if table else ())
        ]
        messages = tuple(step.message for step in steps if step.message)
        return RunSchedules("jobs", 1, messages, tuple(step.advance for step in steps))

    def take_sent(self):
        sent = [
            (self.machine.payloads.get([row.sequence])[0], row.sequence)
            for row in self.machine.messages("jobs")
        ]
        self.do(Purge("jobs"))
        messages = [decode_payload(payload) for payload, _ in sent]
        return sorted((message.key, message.body) for message in messages)


class Model:
    """The stated rule, for one schedule."""

    def __init__(self):
        self.timing = self.body = self.catch_up_ms = None
        self.paused = False
        self.since_ms = 0

    def owed(self, now_ms):
        """Of the runs since the last look, start or resumption, only the latest is sent."""
        run_ms = interval(self.timing, now_ms).latest_ms
        if self.paused or run_ms <= self.since_ms:
            return False
        self.since_ms = now_ms
        return self.catch_up_ms is None or now_ms - run_ms <= max(self.catch_up_ms, MINUTE_MS)


@pytest.mark.parametrize("seed", slow_after(3, range(60)))
def test_generated_changes_and_outages__send_exactly_the_runs_that_the_rule_states(seed):
    rng, partition, models = random.Random(seed), Partition(ordered=seed % 2 == 1), {}
    stale, total = [], 0
    for step in range(200):
        name = rng.choice("abc")
        model = models.get(name)
        action = rng.choice(["wait", "wait", "run", "run", "put", "stale", "lose", "other"])
        if action == "wait":
            partition.now_ms += rng.choice([1, 20_000, MINUTE_MS, 7 * MINUTE_MS, 500 * MINUTE_MS])
        elif action == "put":
            timing, paused = every(rng.choice([1, 1, 10])), rng.choice([None, None, True, False])
            model = models.setdefault(name, Model())
            if timing != model.timing or (model.paused and paused is False):
                model.since_ms = partition.now_ms
            model.timing, model.body = timing, b"%d" % step
            model.catch_up_ms = rng.choice([None, 0, 3 * MINUTE_MS])
            model.paused = model.paused if paused is None else paused
            command = partition.put(name, timing, model.body, model.catch_up_ms, paused)
            for _ in range(rng.randint(1, 2)):
                assert partition.do(command)[0] == 200
        elif action == "run":
            command = partition.run()
            partition.do(command)
            owed = [(key, own.body) for key, own in models.items() if own.owed(partition.now_ms)]
            assert partition.take_sent() == sorted(owed)
            total += len(owed)
            stale.append(command)
        elif action == "lose":
            # A deposed leader's command is applied only after its successor has handled the runs.
            lost = partition.run()
            partition.do(partition.run())
            owed = [(key, own.body) for key, own in models.items() if own.owed(partition.now_ms)]
            partition.do(lost)
            assert partition.take_sent() == sorted(owed)
        elif action == "stale" and stale:
            partition.do(rng.choice(stale))
            assert partition.take_sent() == []
        elif action == "other":
            planned = partition.run()
            pause, delete = PauseSchedule("jobs", name), DeleteSchedule("jobs", name)
            command = rng.choice([pause, delete, partition.resume(name), partition.resume(name)])
            assert partition.do(command)[0] == (200 if model else 404)
            if command is delete:
                models.pop(name, None)
            elif model and command is pause:
                model.paused = True
            elif model and model.paused:
                model.paused, model.since_ms = False, partition.now_ms
            # The leader has planned these runs just before the change.
            partition.do(planned)
            owed = [(key, own.body) for key, own in models.items() if own.owed(partition.now_ms)]
            assert partition.take_sent() == sorted(owed)
    assert total > 0


def test_change_prepared_just_before_a_run__does_not_repeat_that_run():
    partition = Partition()
    partition.do(partition.put("a", every(1)))
    partition.now_ms = 1_010 * MINUTE_MS - 1
    late_change = partition.put("a", every(10), b"new")
    partition.now_ms += 1
    partition.do(partition.run())
    partition.do(late_change)
    partition.do(partition.run())
    assert partition.take_sent() == [("a", b"1")]
    partition.now_ms += 10 * MINUTE_MS
    partition.do(partition.run())
    assert partition.take_sent() == [("a", b"new")]


def test_resume_with_an_outdated_timing__is_refused():
    partition = Partition()
    partition.do(partition.put("a", every(1), paused=True))
    resume = partition.resume("a")
    partition.do(partition.put("a", every(10)))
    assert partition.do(resume)[0] == 503
    assert partition.machine.schedules.get("jobs", "a").paused


def test_run_after_a_backups_seal__is_due_again_in_the_backup():
    partition = Partition()
    partition.do(partition.put("early", every(1)))
    partition.now_ms += MINUTE_MS
    partition.do(partition.run())
    partition.do(PauseSchedule("jobs", "early"))
    partition.do(partition.put("late", every(1)))
    partition.now_ms += MINUTE_MS
    began_ms = partition.do(MarkBackup("b", "begin", MINUTE_MS))[1].began_ms
    partition.do(MarkBackup("b", "seal", MINUTE_MS))
    partition.do(partition.run())
    exported = ExportedPartition(3)
    exported.restore(partition.machine.snapshot())
    exported.cut("b", began_ms, partition.now_ms, {"jobs": 1}, 1)
    partition.machine = restored(exported)
    assert partition.take_sent() == [("early", b"1")]
    partition.do(partition.run())
    assert partition.take_sent() == [("late", b"1")]


def test_deleting_the_queue__deletes_its_schedules_and_a_late_run_is_refused():
    partition = Partition()
    partition.do(partition.put("a", every(1)))
    partition.now_ms += MINUTE_MS
    late = partition.run()
    partition.do(Drop("jobs", 1))
    assert partition.machine.is_empty
    partition.do(Configure("jobs", 2, 2, QueueSettings()))
    assert partition.do(late)[0] == 404
    assert (partition.machine.schedules.count("jobs"), partition.take_sent()) == (0, [])


def test_queue_that_has_become_ordered__gets_runs_without_their_priority():
    partition = Partition()
    partition.do(partition.put("a", every(1), priority=5))
    partition.change(ordered=True)
    partition.now_ms += MINUTE_MS
    partition.do(partition.run())
    assert [row.priority for row in partition.machine.messages("jobs")] == [0]


def test_too_many_schedules__are_refused_but_existing_ones_can_change(monkeypatch):
    monkeypatch.setattr(schedules, "SCHEDULES_MAX", 2)
    partition = Partition()
    results = [partition.do(partition.put(name, every(1))) for name in "abca"]
    assert [status for status, _ in results] == [200, 200, 409, 200]
    assert results[2][1]["code"] == "too_many_schedules"


def test_schedules__need_their_feature_level_and_no_timer():
    partition = Partition()
    put = partition.put("a", every(1))
    commands = [put, partition.run(), partition.resume("a"), DeleteSchedule("jobs", "a")]
    assert {partition.machine.codec.level_of(command) for command in commands} == {SCHEDULES_LEVEL}
    partition.do(put)
    assert partition.machine.checkpoint(partition.now_ms) is None


def test_memory_estimate__covers_what_the_schedules_allocate():
    partition = Partition()
    machine = partition.machine
    with traced_allocations() as allocated:
        for number in range(2_000):
            command = partition.put(f"report/{number}", every(number + 1), b"x" * 100)
            machine.apply(1, partition.now_ms, [command])
        used = allocated()
    assert used <= machine.memory_bytes == machine.memory_of("jobs") <= 1.3 * used
    assert machine.queues_in_use() == ["jobs"]
