"""A lock node that replays the metadata log of an earlier release."""

import asyncio

import pytest

from dss.base.errors import Unavailable
from dss.base.ids import META_GROUP
from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.metadata.commands import PutQueue
from dss.server.core.metadata.machine import MetaMachine
from dss.server.services.metadata.calls import WATCH
from helpers.in_process.queue_services import World


def test_watch_during_the_replay__gets_the_state_once_the_level_has_risen():
    async def scenario():
        world = World(queues=0, level=SERVED_LEVEL_MIN - 1)
        node = world.node("lock-1")
        machine = world.groups[META_GROUP].machines["lock-1"]
        machine.apply(1, 0, [PutQueue("old")])
        states = []
        node.metadata._on_watch(node.peer, WATCH.request.encode(0), lambda _, b: states.append(b))
        node.metadata._applied()
        assert states == []
        machine.set_level(2, 0, SERVED_LEVEL_MIN)
        node.metadata._applied()
        copy = MetaMachine()
        copy.restore(*states)
        assert list(copy.queues) == ["old"]
        await world.stop()

    asyncio.run(scenario())


def test_roles_of_the_redis_pair__are_not_reported_before_the_replay():
    async def scenario():
        world = World(queues=0, level=1)
        node = world.node("lock-1")
        with pytest.raises(Unavailable, match="has not loaded the metadata"):
            node.metadata._on_store_roles(node.peer, b"", print)
        await world.stop()

    asyncio.run(scenario())
