"""Random deletions and creations on the real services, while nodes and partitions miss them."""

import asyncio
import random
from collections import Counter

import pytest

from dss.base.errors import DssError
from dss.base.ids import META_GROUP
from dss.server.core.metadata.commands import DeleteQueue
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.services.metadata import view
from helpers.in_process.queue_services import World
from helpers.waiting import run, until

pytestmark = pytest.mark.slow

NAMES = ("a", "b")


class Run:
    """Only queue-1 changes definitions. The other nodes get the metadata at random times."""

    def __init__(self, seed, world, services, counts):
        self.rng = random.Random(seed)
        self.world = world
        self.services = services
        self.counts = counts
        self.current, *self.stale = services
        self.expected = {}
        """For each existing queue, the number of messages acknowledged since its creation."""
        for service in self.stale:
            service._view.adopt = lambda state: None

    async def create(self, name):
        await self.current.put(name, QueueSettings())
        self.expected.setdefault(name, 0)

    async def delete(self, name):
        await self.current.delete(name)
        del self.expected[name]

    async def delete_and_crash(self, name):
        await self.current._view.propose(DeleteQueue(name))
        self.expected.pop(name, None)

    async def send(self, name):
        [outcome] = await self.rng.choice(self.services).send(name, [Message(b"1")])
        if outcome.status < 400 and name in self.expected:
            self.expected[name] += 1
            self.counts["sent"] += 1

    async def elect(self, _):
        group = self.rng.choice(self.world.queue_groups())
        self.world.lead(group, self.rng.choice([None, None, "queue-1", "queue-2", "queue-3"]))

    async def catch_up(self, _):
        view.MetadataView.adopt(self.rng.choice(self.stale)._view, self.current._view.state)

    async def step(self):
        actions = [self.create, self.delete, self.delete_and_crash, self.send, self.elect]
        [action] = self.rng.choices([*actions, self.catch_up], [3, 1, 1, 6, 3, 1])
        try:
            await action(self.rng.choice(NAMES))
        except DssError as error:
            self.counts[action.__name__, error.status] += 1
        await asyncio.sleep(0)

    async def heal_and_check(self):
        for service in self.stale:
            del service._view.adopt
            service._view.adopt(self.current._view.state)
        for group in self.world.queue_groups():
            self.world.lead(group, "queue-1")
        for name in NAMES:
            await self.create(name)
        assert not self.world.groups[META_GROUP].machines["lock-1"].pending_drops
        machines = self.current.partitions.machines.values()
        for name, count in self.expected.items():
            entry = await self.current.get(name)
            await until(lambda e=entry: all(m.has_queue(e.name, e.incarnation) for m in machines))
            assert sum(machine.length(name) for machine in machines) == count


def test_seeds__no_message_of_a_new_queue_is_lost_and_every_name_is_freed(monkeypatch):
    monkeypatch.setattr(view, "CATCH_UP_S", 0.002)
    counts = Counter()

    async def simulate(seed):
        world = World(partitions=2)
        try:
            one = Run(seed, world, await world.start(), counts)
            for _ in range(40):
                await one.step()
            await one.heal_and_check()
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise
        finally:
            await world.stop()

    for seed in range(100):
        run(simulate(seed))
    assert counts["sent"]
    assert counts["create", 503]
