"""In blocking code, validators and serializers never run on the client's event loop."""

import asyncio
import threading
from uuid import uuid4

import pytest
from pydantic import BaseModel, field_serializer, field_validator

from dss.client import Worker, connect, sync
from dss.testing import run_until_empty

threads = []


def unique(name):
    return f"{name}-{uuid4().hex}"


def note_thread(name):
    assert asyncio._get_running_loop() is None
    threads.append(threading.current_thread())
    return name


class Group(BaseModel):
    name: str

    _validate = field_validator("name")(note_thread)

    @field_serializer("name")
    def serialize(self, name):
        return note_thread(name)


@pytest.fixture
def group():
    group = Group(name="editors")
    threads.clear()
    return group


def test_blocking_cache_and_queue__run_them_in_the_calling_thread(cluster, group):
    keys = [f"{unique('group')}/{number}" for number in range(3)]
    with sync.connect(cluster.endpoints()) as client:
        cache = client.cache
        cache.set(keys[0], group)
        cache.set_many(dict.fromkeys(keys[:2], group))
        assert not cache.add(keys[0], group)
        assert cache.get(keys[0], type=Group) == cache.entry(keys[0], type=Group).value == group
        assert cache.wait_for(keys[0], type=Group).value == group
        assert list(cache.get_many(keys, type=Group).values()) == [group] * 2
        for _ in range(2):
            assert cache.get_or_load(keys[2], lambda: group, type=Group) == group
        queue = client.queue(unique("groups"))
        queue.create()
        queue.send(group)
        assert len(queue.send_many([group, group])) == 2
        queue.delete()
    assert set(threads) == {threading.current_thread()}


def test_blocking_worker__runs_them_beside_its_tasks(cluster, group):
    with sync.connect(cluster.endpoints()) as client:
        worker = sync.Worker(client, queue=unique("invitations"))

        @worker.task("invite", result_ttl=60)
        def invite(group: Group) -> Group:
            return {"name": group.name}

        task_id = invite.send(group)
        run_until_empty(worker)
        assert invite.result(task_id) == group
        client.queue(worker.queue).delete()
    assert len(set(threads)) > 1


def test_def_task_of_an_asyncio_worker__runs_them_in_its_thread(cluster, group):
    async def main():
        async with connect(cluster.endpoints()) as client:
            worker = Worker(client, queue=unique("invitations"))

            @worker.task("invite", result_ttl=60)
            def invite(group: Group) -> Group:
                return group

            @worker.task("invite all", result_ttl=60)
            def invite_all() -> bool:
                return invite.result(invite.send(group)) == group

            working = asyncio.create_task(worker.run(signals=False))
            assert await invite_all.result(await invite_all.send())
            worker.stop()
            await working
            await client.queue(worker.queue).delete()

    asyncio.run(main())
    assert threads
