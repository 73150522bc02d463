"""The recent counts of a queue, and the statistics that explain its state."""

import time

import pytest

from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.services.queues.admin import history
from helpers.in_process import queue_services
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import until


@pytest.fixture(autouse=True)
def manual_samples(monkeypatch):
    def group_status(consensus):
        groups = consensus.world.groups.items()
        return [{"group_id": number, "applied_index": group.index} for number, group in groups]

    async def no_timer(self):
        pass

    monkeypatch.setattr(queue_services.FakeConsensus, "group_status", group_status)
    monkeypatch.setattr(history.History, "_run", no_timer)


async def record(setting, seconds_ago, sends=0):
    """Send messages to `jobs`, and let every node take a sample."""
    if sends:
        await setting.services[0].send("jobs", [Message(b"1", key=str(n)) for n in range(sends)])
    at_ms = int(time.time() - seconds_ago) * 1_000
    for service in setting.services:
        await service.history.sample(at_ms)


async def counts(setting, field="ready"):
    return [one[field] for one in (await setting.get("jobs/history"))[1]["samples"]]


@pytest.mark.parametrize("replicas", [1, 3])
def test_history__sums_the_partitions_and_omits_times_that_no_replica_knows(replicas):
    async def scenario(setting):
        service = setting.services[0]
        await service.put("jobs", QueueSettings(partitions=service.partitions.count))
        await record(setting, 40)
        await record(setting, 30, sends=30)
        await record(setting, 20)
        [taken] = (await setting.post("jobs/receive", {}))[1]["messages"]
        await setting.post("jobs/ack", {"receipt": taken["receipt"]})
        entries = setting.entries()
        await record(setting, 10)
        assert (await counts(setting), setting.entries()) == ([0, 30, 30, 29], entries)
        assert await counts(setting, "acked") == [0, 0, 0, 1]
        await setting.post("jobs/messages", {"body": 1, "delay_ms": 600_000})
        await record(setting, 5)
        assert await counts(setting, "delayed") == [0, 0, 0, 0, 1]
        assert (await setting.get("other/history"))[0] == 404
        await setting.world.restart("queue-2")
        assert await counts(setting) == ([0, 30, 30, 29, 29] if replicas == 3 else [])

    run_with_queue_servers(scenario, replication_factor=replicas)


def test_history__is_bounded_by_samples_and_by_rows_and_restarts_with_the_clock(monkeypatch):
    monkeypatch.setattr(history, "TRAFFIC_SAMPLES_MAX", 4)
    monkeypatch.setattr(history, "QUEUE_HISTORY_ROWS_MAX", 2)

    async def scenario(setting):
        await setting.services[0].put("jobs", QueueSettings(partitions=1))
        for seconds_ago in range(90, 30, -10):
            await record(setting, seconds_ago)
        assert await counts(setting) == [0] * 4
        for seconds_ago in (30, 20, 10):
            await record(setting, seconds_ago, sends=1)
        assert await counts(setting) == [2, 3]
        await record(setting, 60)
        assert await counts(setting) == [3]

    run_with_queue_servers(scenario, replication_factor=3)


def test_stats__report_moved_dead_letters_and_a_lost_quorum():
    async def scenario(setting):
        service = setting.services[0]
        await service.put("failed", QueueSettings())
        await service.put("jobs", QueueSettings(partitions=2, dead_letter_queue="failed"))
        await service.send("jobs", [Message(b"1")])
        [taken] = (await setting.post("jobs/receive", {}))[1]["messages"]
        await setting.post("jobs/reject", {"receipt": taken["receipt"]})
        await until(lambda: service.partitions.counts("failed").get("ready"))
        assert (await setting.get("failed/stats"))[1]["dead_from_others"] == 1
        assert "leaderless_partitions" not in (await setting.get("jobs/stats"))[1]
        setting.world.outage()
        assert (await setting.get("jobs/stats"))[1]["leaderless_partitions"] == 2

    run_with_queue_servers(scenario, replication_factor=3)
