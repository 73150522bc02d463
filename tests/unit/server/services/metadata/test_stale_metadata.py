"""Generated restarts and outages, in which queue nodes run on saved or outdated metadata.

The rules: an acknowledged send stays until a later deletion of its queue, and a queue that any
queue node knows accepts sends on all of them.
"""

import asyncio
import random
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from dss.base.errors import DssError, Unavailable
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.services.metadata import saved
from helpers.in_process.queue_services import World
from helpers.instant_timers import instant

NODES = ["queue-1", "queue-2", "queue-3"]
NAMES = ["a", "b", "c"]


class Cluster:
    def __init__(self, monkeypatch):
        self.world, self.files = World(partitions=2), {}
        self.sent = {}
        """The number of acknowledged sends of each existing queue."""
        self.reserved = set()
        """The names that were deleted in an outage of the partitions, and not created since."""

        async def inline(function, *args):
            return function(*args)

        monkeypatch.setattr(saved.asyncio, "to_thread", inline)
        monkeypatch.setattr(saved, "read_copy", self.files.get)
        monkeypatch.setattr(saved, "write_copy", lambda *item: self.files.update([item]) or 0)

    async def start(self):
        await self.world.start()
        own = self.world.nodes["queue-1"].view.state.installation.id
        self.installation = SimpleNamespace(id=own, recoveries=(), is_disputed=bool)
        for name in NODES:
            await self._add_service(self.world.nodes[name])

    async def _add_service(self, node):
        path = Path(node.config.node_id)
        node.services.append(
            saved.SavedMetadata(node.transport, node.view, self.installation, path)
        )
        await node.services[-1].start()

    async def restart(self, name):
        await self._add_service(await self.world.restart(name))

    async def toggle(self, node, name, *, in_outage=False):
        """Create or delete a queue."""
        queues = self.world.nodes[node].queues
        if self.sent.pop(name, None) is not None:
            await queues.delete(name)
            if in_outage:
                self.reserved.add(name)
        elif in_outage and name in self.reserved:
            with pytest.raises(Unavailable):
                await queues.put(name, QueueSettings())
        else:
            await queues.put(name, QueueSettings())
            self.sent[name] = 0
            self.reserved.discard(name)

    async def send(self, node, name):
        with suppress(DssError):
            [outcome] = await self.world.nodes[node].queues.send(name, [Message(b"1")])
            if outcome.status == 200:
                assert name in self.sent, f"{node} has accepted a send to a deleted queue"
                self.sent[name] += 1
                return True
        return False

    async def check_settled(self):
        await asyncio.sleep(7)
        for node in NODES:
            assert [name for name in NAMES if await self.send(node, name)] == sorted(self.sent)
        for name, count in self.sent.items():
            assert self.world.nodes["queue-1"].queues.partitions.counts(name)["ready"] == count


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
@instant
async def test_outdated_copies__lose_no_send_and_catch_up_from_peers(seed, monkeypatch):
    rng, cluster = random.Random(seed), Cluster(monkeypatch)
    world = cluster.world
    await cluster.start()
    try:
        for _ in range(3):
            for name in rng.sample(NAMES, 2):
                await cluster.toggle(rng.choice(NODES), name)
            await asyncio.sleep(1)
            old_files, witness = dict(cluster.files), rng.choice(NODES)
            stale = [node for node in NODES if node != witness]
            partitions_miss_it = rng.random() < 0.4
            end_outage = world.outage() if partitions_miss_it else lambda: None
            for _ in range(rng.randint(1, 4)):
                await cluster.toggle(witness, rng.choice(NAMES), in_outage=partitions_miss_it)
            await asyncio.sleep(1)
            # Either the partitions or one reachable node know of the changes.
            world.link("lock-1", up=False)
            world.link(witness, up=partitions_miss_it or rng.random() < 0.3)
            for node in stale:
                cluster.files[Path(node)] = old_files[Path(node)]
            for node in rng.choice([stale, rng.sample(NODES, 3)]):
                await cluster.restart(node)
            end_outage()
            for _ in range(12):
                world.lead(rng.choice(world.queue_groups()), rng.choice(stale))
                await asyncio.sleep(rng.choice([0, 0.01, 1.5]))
                await cluster.send(rng.choice(stale), rng.choice(NAMES))
            world.link(witness, up=True)
            if not partitions_miss_it:
                await cluster.check_settled()
            world.link("lock-1", up=True)
            await cluster.check_settled()
    finally:
        await world.stop()
