"""The same manifests, applied in generated orders, against the fake API and real queue nodes.

The rule: every order reaches the same state, `Ready` is true only while that state holds, and no
task is lost unless its queue is deleted.
"""

import asyncio
import random
from contextlib import AsyncExitStack
from functools import partial
from urllib.parse import urlsplit

import pytest

from dss.base.errors import NotFound
from dss.client import Rate, Worker, connect
from dss.deploy.resource_specs import DSSQueueSpec
from dss_operator.clients.node_client import HttpNodeClient
from dss_operator.resources.queue_settings import declared_settings
from helpers.in_process.operator.changes import PARTITIONS
from helpers.in_process.operator.resources import ResourcesLab
from helpers.in_process.worker_scenarios import running
from helpers.processes.operator_nodes import queue_nodes
from helpers.waiting import run, until

pytestmark = pytest.mark.slow

QUEUES, USERS = "dssqueues", "dssusers"
SETTINGS = (
    {"ordered": True, "partitions": 1, "rate": {"count": 500}, "maxBytes": 1_000_000},
    {"ordered": True, "partitions": 3, "maxDeliveries": 4},
    {"ordered": False, "partitions": 4, "maxLength": 1_000},
    {"ordered": False, "fair": True, "keyMaxInFlight": 2},
)
QUEUE_SETTINGS = (None, None, {"partitions": 2}, {"ordered": True}, {"rate": Rate(900)})


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with queue_nodes(tmp_path_factory.mktemp("nodes"), 3, PARTITIONS=str(PARTITIONS)) as url:
        yield url


class Team:
    """A team's manifests and applications, and the steps in which they reach the cluster."""

    def __init__(self, seed, lab, client, stack):
        self.rng, self.lab, self.client, self.stack = random.Random(seed), lab, client, stack
        self.name, self.dead = f"jobs-{seed}", f"dead-{seed}"
        self.first, self.final = (self.rng.choice(SETTINGS) for _ in range(2))
        self.final = self.final | {"deadLetterQueue": self.dead}
        own = self.rng.choice(QUEUE_SETTINGS)
        self.worker = Worker(client, queue=self.name, queue_settings=own and {self.name: own})
        self.sent, self.done = set(), set()
        self.task = self.worker.task("job")(lambda number: self.done.add(number))
        self.cluster_spec = lab.resource["spec"]

    def threads(self):
        """Return the sequences of steps that are interleaved."""
        lab, rng = self.lab, self.rng

        def queue(name, settings):
            return partial(lab.declare, QUEUES, name, queueName=self.name, settings=settings)

        rename = [queue("new", self.final), partial(lab.api.remove, QUEUES, "old")]
        rename_user = [
            partial(lab.declare, USERS, "new", secretName="app"),
            partial(lab.api.remove, USERS, "old"),
        ]
        cluster = [partial(lab.make, **self.cluster_spec)]
        delete_cluster = partial(lab.api.remove, "dssclusters", "demo")
        dead = [partial(lab.declare, QUEUES, self.dead, reclaim="Delete")]
        return [
            cluster + [delete_cluster, *cluster] * rng.randint(0, 1),
            [
                queue("old", self.first),
                partial(lab.change, QUEUES, "old", settings=rng.choice([self.final, *SETTINGS])),
                *rng.sample(rename, 2),
            ],
            dead + [self.delete_dead_letter_queue, self.prune, *dead] * rng.randint(0, 1),
            [partial(lab.declare, USERS, "old", secretName="app"), *rng.sample(rename_user, 2)],
            [self.start_worker],
            [self.send] * 3,
            [self.delete_queue] * rng.randint(0, 2),
            [lab.process] * rng.randint(0, 2),
        ]

    async def start_worker(self):
        await self.stack.enter_async_context(running(self.worker))
        await until(partial(self.settings, self.name))

    async def send(self):
        for number in range(len(self.sent), len(self.sent) + 4):
            await self.task.with_options(key=str(number % 3)).send(number)
            self.sent.add(number)

    async def delete_queue(self):
        if (await self.settings(self.name)).get("managed"):
            await self.client.queue(self.name).delete()
            self.done |= self.sent

    def delete_dead_letter_queue(self):
        self.lab.set_metadata(QUEUES, self.dead, deletionTimestamp="2026-01-01T00:00:00Z")

    async def prune(self):
        await self.operate()
        await self.operate()
        self.lab.api.remove(QUEUES, self.dead)

    async def settings(self, name):
        try:
            return await self.client.queue(name).settings()
        except NotFound:
            return {}

    async def operate(self):
        if self.lab.api.has("dssclusters", "demo"):
            await self.lab.run_rounds(1, 40)
        else:
            await self.lab.reconcile(40)
        await self.lab.poll()

    async def check_ready(self, *, has_polled):
        """Assert that each DSSQueue that looks ready has its declared state."""
        for name in self.lab.api.names(QUEUES):
            resource = self.lab.api.get(QUEUES, name)
            status, meta, spec = resource.get("status", {}), resource["metadata"], resource["spec"]
            is_current = status.get("observedGeneration") == meta["generation"]
            if meta.get("deletionTimestamp") or not is_current:
                continue
            if self.lab.ready(QUEUES, name).reason == "AsDeclared":
                live = await self.settings(status["queueName"])
                declared = declared_settings(DSSQueueSpec(settings=spec.get("settings", {})))
                differences = {
                    k: live.get(k)
                    for k in declared
                    if (live.get(k) or None) != (declared[k] or None)
                }
                assert not differences, (name, differences, declared)
                if has_polled:
                    assert self.lab.api.has("dssclusters", "demo")
                    target = declared.get("dead_letter_queue")
                    assert not target or await self.settings(target)

    async def has_converged(self):
        await self.operate()
        await self.check_ready(has_polled=True)
        resources = [(QUEUES, "new"), (QUEUES, self.dead), (USERS, "new")]
        self.states = [self.lab.ready(*resource) for resource in resources]
        if "does not declare" in self.states[0].message:  # Follow the advice.
            limits = {"rate": None, "fair": False, "key_max_in_flight": None}
            await self.lab.nodes.change("PATCH", "", f"/v1/queues/{self.name}", "", limits)
        return {state.reason for state in self.states} == {"AsDeclared"} and self.done >= self.sent


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=[pytest.mark.smoke] * (seed < 8)) for seed in range(40)]
)
def test_generated_order__reaches_the_declared_state_and_is_ready_only_then(seed, url):
    async def scenario():
        async with AsyncExitStack() as stack:
            lab, nodes = ResourcesLab(), HttpNodeClient()
            stack.push_async_callback(nodes.close)
            host = urlsplit(url).hostname
            lab.nodes.change = lambda method, _, *more: nodes.change(method, host, *more)
            team = Team(seed, lab, await stack.enter_async_context(connect(url)), stack)
            lab.api.remove("dssclusters", "demo")
            threads, operator_speed = team.threads(), team.rng.choice([0, 1, 3, 6])
            while threads := [thread for thread in threads if thread]:
                if asyncio.iscoroutine(step := team.rng.choice(threads).pop(0)()):
                    await step
                await team.check_ready(has_polled=False)
                for _ in range(team.rng.randint(0, operator_speed)):
                    await team.operate()
                    await team.check_ready(has_polled=True)
            try:
                await until(team.has_converged, 30)
            except (AssertionError, TimeoutError) as error:
                error.add_note(f"{team.states}; lost: {team.sent - team.done}")
                raise
            assert lab.nodes.accepts(lab.token("app"))
            await team.send()
            await until(lambda: team.done >= team.sent)

    run(scenario(), 120)
