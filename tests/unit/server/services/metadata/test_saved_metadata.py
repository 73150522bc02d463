"""A queue node that starts without the lock nodes uses its saved metadata, if that is its own."""

import asyncio
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import replace

from dss.base.errors import Unavailable
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.metadata import saved
from dss.server.services.metadata.copy_file import NAME, read_copy, write_copy
from dss.server.transport.ports import Lineage
from helpers.in_process.installations import make_installation
from helpers.in_process.queue_services import World
from helpers.waiting import run, until


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(saved, "REGISTRATION_WAIT_S", 0.001)
    monkeypatch.setattr(saved, "SAVE_INTERVAL_S", 0.001)


@asynccontextmanager
async def restarted(path):
    """Restart queue-1 without the lock node. Yield the world, the node and its idle service."""

    def add_service(node):
        installation = make_installation(
            replace(node.config, data_dir=str(path)), "", node.transport
        )
        installation.adopt(first.view.state.installation.id)
        node.services.append(saved.SavedMetadata(node.transport, node.view, installation, path))
        return node.services[-1]

    world = World(partitions=2)
    try:
        await world.start()
        first = world.nodes["queue-1"]
        await add_service(first).start()
        await first.queues.put("mails", QueueSettings())
        await until(lambda: (copy := read_copy(path)) and copy.state == first.view.state)
        world.link("lock-1", up=False)
        node = await world.restart("queue-1")
        yield world, node, add_service(node)
    finally:
        await world.stop()


def change_state(path, **fields):
    copy = read_copy(path)
    write_copy(path, replace(copy, state=replace(copy.state, **fields)))


def test_start_without_lock_nodes__knows_the_queues_but_is_not_current(tmp_path):
    async def scenario():
        async with restarted(tmp_path) as (world, node, service):
            await service.start()
            await until(lambda: node.view.table)
            assert (await node.queues.get("mails")).name == "mails"
            assert not node.view.is_current
            with pytest.raises(Unavailable):
                await node.queues.get("later")
            world.link("lock-1", up=True)
            await node.queues.put("later", QueueSettings())
            await until(lambda: len(read_copy(tmp_path).state.queues) == 2)

    run(scenario())


@pytest.mark.parametrize("flaw", ["damaged", "foreign", "recovered", "foreign lock nodes"])
def test_flawed_copy__is_ignored(tmp_path, flaw):
    async def scenario():
        async with restarted(tmp_path) as (world, node, service):
            copy, file = read_copy(tmp_path), tmp_path / NAME
            if flaw == "damaged":
                file.write_text(file.read_text().replace('"crc": ', '"crc": 1'))
            elif flaw == "foreign":
                change_state(tmp_path, installation=replace(copy.state.installation, id="0" * 16))
            elif flaw == "recovered":
                write_copy(tmp_path, replace(copy, recoveries=("other",)))
            else:
                stranger = replace(world.nodes["lock-1"].peer, lineage=Lineage("other"))
                assert service._installation.refusal(stranger)
            service._use(read_copy(tmp_path))
            assert node.view.version == 0

    run(scenario())


def test_lock_nodes_return_with_older_metadata__the_node_stops(tmp_path):
    async def scenario():
        async with restarted(tmp_path) as (world, node, service):
            change_state(tmp_path, version=1_000)
            stopped = asyncio.Future()
            node.view.on_reverted = stopped.set_result
            await service.start()
            await until(lambda: node.view.table)
            world.link("lock-1", up=True)
            assert "older copy" in (await stopped).message

    run(scenario())
