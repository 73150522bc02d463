"""Changes of `ordered` and `partitions` in an enforced queue, and its deletion."""

import asyncio
import random
from collections import defaultdict
from contextlib import suppress
from itertools import count

import pytest

from dss.base.errors import DssError, Forbidden
from dss.client import connect
from dss.server.api.common.auth import Guard
from dss.server.services.queues import restructure
from helpers.clients.queue_stats import counts
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.inputs.token_specs import bearer_of, secret_of, token_spec
from helpers.marks import slow_after
from helpers.waiting import until

NODES = ["queue-1", "queue-2", "queue-3"]


async def patch(setting, node=0, queue="jobs", **fields):
    url = f"{setting.urls[node]}/v1/queues/{queue}"
    async with setting.http.patch(url, json=fields) as response:
        return response.status, await response.json()


def declare(setting, node=0, **fields):
    managed = {"by": "DSSQueue ns/jobs", "settings": list(fields), "enforced": True}
    return patch(setting, node, **fields, managed=managed)


def with_queue(scenario, **settings):
    async def main(setting):
        async with connect(setting.urls) as client:
            await client.queue("jobs").create()
            await scenario(setting, client.queue("jobs"))

    run_with_queue_servers(main, **settings)


@pytest.mark.parametrize("seed", slow_after(2, range(16)))
def test_generated_changes_under_load__lose_nothing_and_keep_each_key_in_order(seed):
    """Once a queue is ordered, no message is delivered before an earlier one of its key ends."""
    rng, numbers = random.Random(seed), count()
    unfinished, delivered = defaultdict(list), set()
    state = {"ordered": False, "sending": True}

    async def send(queue, key):
        while state["sending"]:
            number = next(numbers)
            unfinished[key].append(number)
            await queue.send(number, key=key, dedup_id=str(number))
            await asyncio.sleep(rng.choice([0, 0.01, 0.1]))

    async def consume(queue):
        while True:
            was_ordered = state["ordered"]
            for message in await queue.receive(rng.randint(1, 3), wait=0.05):
                number, earlier = message.body, unfinished[message.key]
                if was_ordered and state["ordered"] is was_ordered and number in earlier:
                    assert number == earlier[0], (message.key, number, earlier)
                await asyncio.sleep(rng.choice([0, 0, 0.01]))
                if rng.random() < 0.1:
                    await queue.release(message)
                    continue
                with suppress(ValueError):
                    earlier.remove(number)
                delivered.add(number)
                await queue.ack(message)

    async def change(setting, **fields):
        state["ordered"] = state["ordered"] if fields["ordered"] else False
        status, body = await declare(setting, rng.randrange(3), **fields)
        assert status in (200, 409, 503, 504), body
        if status == 200 and fields["ordered"] and not state["ordered"]:
            state["ordered"] = object()
        return status == 200

    async def scenario(setting, queue):
        async with asyncio.TaskGroup() as group:
            senders = [group.create_task(send(queue, key)) for key in "abc"]
            consumers = [group.create_task(consume(queue)) for _ in range(3)]
            for _ in range(25):
                if rng.random() < 0.2:
                    for number in setting.world.queue_groups():
                        setting.world.lead(number, rng.choice(NODES))
                ordered = rng.random() < 0.85
                await change(setting, ordered=ordered, partitions=rng.choice([1, 1, 2, 5]))
                await asyncio.sleep(rng.uniform(0, 0.05))
            state["sending"] = False
            await asyncio.gather(*senders)
            await until(lambda: change(setting, ordered=True, partitions=3))
            assert delivered == set(range(next(numbers)))
            for consumer in consumers:
                consumer.cancel()

    with_queue(scenario)


def test_send_between_the_check_and_the_commit__goes_to_the_new_partitions():
    async def scenario(setting, queue):
        view, sends = setting.services[0]._view, []
        propose = view.propose

        async def send_first(command):
            if getattr(command, "checked_version", 0):
                sends.extend(asyncio.create_task(queue.send(1, key=key)) for key in "abcdef")
                await asyncio.sleep(0.1)
            return await propose(command)

        view.propose = send_first
        assert (await declare(setting, ordered=True, partitions=4))[0] == 200
        await asyncio.gather(*sends)
        for key in "abcdef":
            await queue.send(2, key=key)
        await counts(queue, ready=6, behind=6)

    with_queue(scenario)


def test_backlog__allows_only_the_changes_that_keep_it_deliverable(monkeypatch):
    monkeypatch.setattr(restructure, "CONVERTED_MAX", 2)

    async def scenario(setting, queue):
        for number in range(3):
            await queue.send(number, key="a")
        assert "at most 2" in (await declare(setting, ordered=True))[1]["detail"]
        await queue.ack(*await queue.receive())
        assert (await declare(setting, ordered=True))[0] == 200
        await counts(queue, ready=1, behind=1)
        assert "has 2 messages" in (await declare(setting, partitions=2))[1]["detail"]
        assert (await declare(setting, ordered=False, partitions=2))[0] == 200
        await counts(queue, ready=2, behind=0)
        assert (await declare(setting, partitions=1, rate={"count": 5}))[0] == 409
        assert (await setting.post("jobs/messages", {"body": "not fenced"}))[0] in (200, 201)

    with_queue(scenario)


def test_failed_message_in_a_dead_letter_queue__delays_ordering_until_it_is_redriven():
    async def scenario(setting, queue):
        await patch(setting, queue="dead")
        await queue.create(dead_letter_queue="dead")
        await queue.send("failed", key="a")
        await queue.reject(*await queue.receive())
        assert "1 dead letters" in (await declare(setting, ordered=True))[1]["detail"]
        await setting.post("dead/dead/redrive", {"all": True})
        assert (await declare(setting, ordered=True))[0] == 200
        managed = {"by": "test", "settings": [], "enforced": True}
        _, body = await patch(setting, queue="dead", ordered=True, managed=managed)
        assert body["code"] == "ordered_target"

    with_queue(scenario)


def test_worker__replaces_only_the_undeclared_defaults_of_an_enforced_queue():
    async def scenario(setting, queue):
        assert (await patch(setting, ordered=True))[0] == 409
        managed = {"by": "test", "settings": ["ordered"]}
        assert (await patch(setting, ordered=True, managed=managed))[0] == 409
        await declare(setting, max_length=5)
        assert (await patch(setting, ordered=True, partitions=2))[0] == 200
        for fields in ({"ordered": False}, {"partitions": 3}):
            assert (await patch(setting, **fields))[0] == 409

    with_queue(scenario)


def test_enforced_queue_deleted__is_empty_at_once_and_keeps_its_settings():
    async def scenario(setting, queue):
        await declare(setting, ordered=True, rate={"count": 50})
        await queue.send("old")
        before = await queue.settings()
        await queue.delete()
        assert await queue.settings() | {"version": 0} == before | {"version": 0}
        await queue.send("new")
        assert [message.body for message in await queue.receive(5)] == ["new"]
        await patch(setting, managed=None)
        await queue.delete()
        with pytest.raises(DssError, match="does not exist"):
            await queue.settings()

    with_queue(scenario)


def test_declared_dead_letter_queue_is_full__further_failures_stay_in_their_queue():
    async def scenario(setting, queue):
        await declare(setting, max_bytes=10)
        await patch(setting, queue="source", dead_letter_queue="jobs")
        async with connect(setting.urls) as client:
            source = client.queue("source")
            for _ in range(3):
                await source.send("x" * 100)
                await source.reject(*await source.receive())
            await counts(source, dead=2)
        await counts(queue, ready=1)

    with_queue(scenario)


def test_token_for_declared_queues__cannot_create_or_release_a_queue():
    tenant = token_spec("tenant", declared_queues_only=True)

    async def scenario(setting):
        async with (
            connect(setting.urls, token=secret_of("all")) as admin,
            connect(setting.urls, token=secret_of("tenant")) as client,
        ):
            await admin.queue("jobs").create()
            await client.queue("jobs").create(max_deliveries=3)
            with pytest.raises(Forbidden, match="create a DSSQueue"):
                await client.queue("other").create()
        for method in ("PUT", "PATCH"):
            for queue, fields in (
                ("other", {}),
                ("jobs", {"managed": None}),
                ("jobs", {"max_bytes": None}),
            ):
                url, headers = f"{setting.urls[0]}/v1/queues/{queue}", bearer_of("tenant")
                async with setting.http.request(method, url, json=fields, headers=headers) as sent:
                    assert sent.status == 403

    run_with_queue_servers(scenario, Guard([token_spec("all"), tenant]))
