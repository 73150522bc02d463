"""Listing, scraping and reconciling many queues does bounded work per event-loop iteration."""

import asyncio

from prometheus_client.parser import text_string_to_metric_families

from dss.base.ids import META_GROUP
from dss.server.core.metadata.commands import PutQueue
from dss.server.core.queues.commands import Drop, Message, QueueSettings
from dss.server.core.queues.machine import QueueMachine
from dss.server.observe import metrics as observe_metrics
from dss.server.services.queues import metrics
from dss.server.services.queues.admin import statistics
from dss.server.services.queues.replicas import reconcile
from helpers.in_process.queue_services import World
from helpers.waiting import run, until

NAMES = [f"queue-{number}" for number in range(20)]
PARTITIONS = 4


def run_with_many_queues(scenario):
    """Run the scenario on one node. Its partitions learn of the queues only by reconciling."""

    async def whole():
        world = World(queues=1, partitions=PARTITIONS)
        [service] = await world.start(queues=1)
        try:
            await scenario(world, service)
        finally:
            await world.stop()

    run(whole())


async def create_queues(world, service):
    world.apply(META_GROUP, [PutQueue(name) for name in NAMES])
    machines = service.partitions.machines.values()
    await until(lambda: all(len(machine.queues()) == len(NAMES) for machine in machines))


async def most_calls_per_iteration(monkeypatch, owner, method, work):
    """Await `work`. Return its result, and the most calls of `method` in one loop iteration."""
    calls, original = [0], getattr(owner, method)

    def counted(*args):
        calls[-1] += 1
        return original(*args)

    monkeypatch.setattr(owner, method, counted)
    task = asyncio.ensure_future(work)
    while not task.done():
        calls.append(0)
        await asyncio.sleep(0)
    return task.result(), max(calls)


def test_many_missed_definitions__are_reconciled_in_batches_without_waiting(monkeypatch):
    monkeypatch.setattr(reconcile, "COMMANDS_MAX", 3)
    monkeypatch.setattr(reconcile, "INTERVAL_S", 3_600)

    async def scenario(world, service):
        work = create_queues(world, service)
        _, most = await most_calls_per_iteration(monkeypatch, service.partitions, "submit", work)
        assert most == 3

    run_with_many_queues(scenario)


def test_statistics_of_many_queues__are_read_in_steps(monkeypatch):
    monkeypatch.setattr(statistics, "READS_PER_STEP", 3 * PARTITIONS)

    async def scenario(world, service):
        await create_queues(world, service)
        for count, name in enumerate(NAMES):
            await service.send(name, [Message(b"1", key=str(key)) for key in range(count)])
        work = service.stats(NAMES)
        stats, most = await most_calls_per_iteration(monkeypatch, QueueMachine, "was_used", work)
        assert [stats[name]["ready"] for name in NAMES] == list(range(len(NAMES)))
        assert most == 3 * PARTITIONS

    run_with_many_queues(scenario)


def test_scrape_of_many_queues__is_rendered_in_steps_with_one_header_per_metric(monkeypatch):
    monkeypatch.setattr(statistics, "READS_PER_STEP", 3 * PARTITIONS)
    monkeypatch.setattr(observe_metrics, "SAMPLES_PER_PART", 4)

    async def scenario(world, service):
        await create_queues(world, service)
        await service.send(NAMES[-1], [Message(b"1")])
        registry = observe_metrics.Registry()
        metrics.register(registry, service)
        work = registry.scrape()
        page, most = await most_calls_per_iteration(monkeypatch, QueueMachine, "counts", work)
        assert most == 3 * PARTITIONS
        families = text_string_to_metric_families(page.decode())
        [family] = [each for each in families if each.name == "dss_queue_messages"]
        ready = {s.labels["queue"]: s.value for s in family.samples if s.labels["state"] == "ready"}
        assert ready == dict.fromkeys(NAMES, 0) | {NAMES[-1]: 1}

    run_with_many_queues(scenario)


def count_scans(monkeypatch):
    """Return a list that gets an item whenever all queues of a partition are listed."""
    scans, original = [], QueueMachine.queues
    monkeypatch.setattr(QueueMachine, "queues", lambda self: scans.append(self) or original(self))
    return scans


def test_unchanged_queues__are_not_compared_again_until_a_partition_changes(monkeypatch):
    monkeypatch.setattr(reconcile, "INTERVAL_S", 0.01)

    async def scenario(world, service):
        await create_queues(world, service)
        await asyncio.sleep(0.1)
        scans = count_scans(monkeypatch)
        await asyncio.sleep(0.1)
        assert not scans
        machine = service.partitions.machines[0]
        incarnation, _ = machine.configured(NAMES[0])
        await service.partitions.submit(0, Drop(NAMES[0], incarnation))
        await until(lambda: machine.drops and machine.configured(NAMES[0]))

    run_with_many_queues(scenario)


def test_series_of_changes__shares_comparisons_and_is_reconciled_afterwards(monkeypatch):
    monkeypatch.setattr(reconcile, "INTERVAL_S", 3_600)
    monkeypatch.setattr(reconcile, "QUEUES_PER_S", 2 * len(NAMES))

    async def scenario(world, service):
        await create_queues(world, service)
        scans = count_scans(monkeypatch)
        for name in NAMES[:10]:
            await service.put(name, QueueSettings(max_length=5))
        assert len(scans) < 10 * PARTITIONS
        world.apply(META_GROUP, [PutQueue("missed")])
        machines = service.partitions.machines.values()
        await until(lambda: all(machine.configured("missed") for machine in machines))

    run_with_many_queues(scenario)
