"""Stored schedules through the SDK and the API of three in-process queue nodes."""

import asyncio
import logging
import time
from datetime import UTC, datetime, timedelta, timezone
from functools import partial
from zoneinfo import ZoneInfo

import pytest
from msgspec.structs import replace

from dss.base import cron
from dss.base.errors import Conflict, DssError, Forbidden, Invalid, NotFound, TooLarge
from dss.base.ids import partition_group
from dss.base.levels import SERVED_LEVEL_MIN
from dss.base.task_ids import ID_HEADER, KIND_HEADER, is_own_id
from dss.client import Worker, connect
from dss.server.api.common.auth import Guard
from dss.server.observe.resources import Usage
from dss.server.services.queues.schedules import run_times, runner
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.in_process.queue_services import FakeConsensus
from helpers.inputs.token_specs import audit_lines, bearer_of, secret_of, token_spec
from helpers.waiting import until

HOUR_S = 3_600


class Lab:
    """A worker that does not run, and the clock by which the nodes evaluate schedules."""

    def __init__(self):
        self.now_s = time.time() // HOUR_S * HOUR_S + HOUR_S + 1

    def attach(self, setting, client):
        self.setting, self.client = setting, client
        self.worker = Worker(client, queue="jobs")
        self.schedules, self.queue = self.worker.schedules, client.queue("jobs")

        @self.worker.task("report")
        async def report(tenant: str, pages: int = 1) -> None:
            pass

        self.report = report

    def set(self, name, cron="@hourly", task=None, **options):
        return self.schedules.set(name, (task or self.report).prepare(name), cron, **options)

    def tables(self):
        services = self.setting.services
        led = [own.partitions.machines[number] for own in services for number in own.partitions.led]
        return [table for machine in led for table in machine.schedules.tables.values()]

    async def wait(self, seconds):
        """Move the clock, and return once no schedule is due."""
        self.now_s += seconds
        now_ms = 1_000 * self.now_s
        await until(lambda: not any(table.due(now_ms, (0, ""), 1) for table in self.tables()))

    async def take(self):
        """Remove the queue's messages, and return their tenants."""
        tenants = []
        while (await self.queue.stats())["ready"]:
            messages = await self.queue.receive(1_000, wait=None)
            await self.queue.ack(*messages)
            tenants += [message.body["args"][0] for message in messages]
        return sorted(tenants)

    async def declare(self, **fields):
        managed = {"by": "DSSQueue ns/jobs", "settings": list(fields), "enforced": True}
        url = f"{self.setting.urls[0]}/v1/queues/jobs"
        async with self.setting.http.patch(url, json=fields | {"managed": managed}) as response:
            return response.status, await response.json()


@pytest.fixture
def with_lab(monkeypatch):
    lab = Lab()
    monkeypatch.setattr(FakeConsensus, "unix_ms", lambda _: round(1_000 * lab.now_s))
    monkeypatch.setattr(runner, "INTERVAL_S", 0.01)

    def with_lab(scenario, guard=None, **settings):
        async def main(setting):
            async with connect(setting.urls, token=guard and secret_of("all")) as client:
                lab.attach(setting, client)
                await scenario(lab)

        run_with_queue_servers(main, guard, **settings)

    return with_lab


@pytest.mark.parametrize("over_http", [False, True])
def test_schedule__is_created_changed_paused_resumed_and_deleted(with_lab, over_http):
    async def scenario(lab):
        if over_http:
            lab.client._queues._http_until_s = float("inf")
        call = lab.report.with_options(key="acme").prepare("acme", pages=2)
        zone = ZoneInfo("Europe/Berlin")
        created = await lab.schedules.set("a", call, "0 * * * *", timezone=zone, catch_up=90)
        due = datetime.fromtimestamp(lab.now_s - 1 + HOUR_S, UTC)
        assert (created.next_run_at, created.timezone, created.catch_up) == (due, zone.key, 90)
        assert (created.task, created.args, created.kwargs) == ("report", ["acme"], {"pages": 2})
        await lab.wait(HOUR_S)
        [message] = await lab.queue.receive(10, wait=None)
        found = await lab.schedules.get("a")
        assert [one async for one in lab.schedules.list()] == [found]
        assert (found.last_run_at, found.next_run_at) == (due, due + timedelta(hours=1))
        assert (message.key, message.headers[ID_HEADER]) == ("acme", found.last_task_id)
        assert is_own_id(found.last_task_id)
        assert (await lab.report.status(found.last_task_id)).name == "report"

        assert (await lab.schedules.pause("a")).next_run_at is None
        assert (await lab.set("a")).paused
        await lab.wait(5 * HOUR_S)
        extra = await lab.schedules.run_now("a")
        assert (await lab.report.status(extra)).state == "waiting"
        assert not (await lab.schedules.resume("a")).paused
        await lab.wait(1)
        assert await lab.take() == ["a"]
        await lab.wait(5 * HOUR_S)
        assert await lab.take() == ["a"]

        assert [await lab.schedules.delete("a") for _ in range(2)] == [True, False]
        assert await lab.schedules.get("a") is None
        with pytest.raises(NotFound, match="no stored schedule 'a'"):
            await lab.schedules.pause("a")

    with_lab(scenario)


def test_missed_runs__are_sent_as_one_unless_it_is_too_late(with_lab):
    async def scenario(lab):
        await lab.set("always")
        await lab.set("recent", catch_up=900)
        await lab.set("on-time", catch_up=0)
        await lab.wait(3 * HOUR_S + 600)
        assert await lab.take() == ["always", "recent"]
        await lab.wait(HOUR_S - 570)
        assert await lab.take() == ["always", "on-time", "recent"]

    with_lab(scenario)


def test_bad_definitions__are_refused_with_their_cause(with_lab):
    async def scenario(lab):
        await lab.queue.create(ordered=True, partitions=2)
        lab.worker.schedule(lab.report, "@daily", name="declared", args=["x"])
        options = lab.report.with_options
        for attempt, text in [
            (lambda: lab.set("a", "61 * * * *"), "not a valid cron"),
            (lambda: lab.set("a", " "), "not a valid cron"),
            (lambda: lab.set("a", timezone="Mars/Base"), "is not known"),
            (lambda: lab.set("a", timezone="../../etc/hostname"), "is not known"),
            (lambda: lab.set("a", timezone="localtime"), "differs between machines"),
            (lambda: lab.set("a", timezone=timezone(timedelta(hours=1))), "has no name"),
            (lambda: lab.set(""), "name is a string"),
            (lambda: lab.set("é" * 200), "256 bytes"),
            (lambda: lab.set("declared"), "both would run"),
            (lambda: lab.set("a", task=options(delay=5)), "remove the option delay"),
            (lambda: lab.set("a", task=options(priority=5)), "is ordered"),
            (lambda: lab.set("a", task=options(unique_id="u")), "one partition"),
            (lambda: lab.schedules.set("a", lab.report, "@daily"), "task.prepare"),
        ]:
            with pytest.raises(Invalid, match=text):
                await attempt()
        with pytest.raises(TooLarge, match="pass a reference"):
            await lab.schedules.set("a", lab.report.prepare("x" * 20_000), "@daily")
        url = f"{lab.setting.urls[0]}/v1/queues/jobs/schedule"
        good = {"name": "a", "cron": "@daily", "body_text": "1"}
        for field, value in [("body_text", "{"), ("headers", {ID_HEADER: "x"})]:
            async with lab.setting.http.put(url, json=good | {field: value}) as response:
                assert (response.status, (await response.json())["field"]) == (422, field)
        assert (await lab.setting.get("jobs/schedules?cursor=zz"))[0] == 422
        assert [one async for one in lab.schedules.list()] == []

    with_lab(scenario)


def test_task_moves_to_another_queue__set_adds_no_second_schedule(with_lab):
    async def scenario(lab):
        await lab.set("a")
        moved = lab.report.with_options(queue="urgent")
        with pytest.raises(Invalid, match=r"both would run.*queue='jobs'"):
            await lab.set("a", task=moved)
        assert await lab.schedules.get("a", queue="urgent") is None

        other = lab.worker.task("other", queue="mail")(lambda tenant: None)
        assert (await lab.set("a", task=other)).queue == "mail"
        await lab.schedules.delete("a", queue="jobs")
        assert (await lab.set("a", task=moved)).queue == "urgent"

    with_lab(scenario)


def test_many_schedules_in_several_partitions__are_listed_in_pages_and_each_runs_once(with_lab):
    async def scenario(lab):
        await lab.queue.create(partitions=3)
        names = [f"{group}/{number:03}" for group in "ab" for number in range(60)]
        await asyncio.gather(*map(lab.set, names))
        await lab.set("other", task=lab.report.with_options(queue="jobs2"))
        assert [one.name async for one in lab.schedules.list()] == names
        assert [one.name async for one in lab.schedules.list("b/")] == names[60:]
        listed, cursor = [], ""
        while cursor is not None:
            url = f"{lab.setting.urls[1]}/v1/queues:schedules?limit=40&cursor={cursor}"
            async with lab.setting.http.get(url) as response:
                page = await response.json()
            listed += [item["name"] for item in page["items"]]
            cursor = page["next"]
        assert listed == [*names, "other"]
        await lab.wait(HOUR_S)
        assert await lab.take() == names

    with_lab(scenario)


def test_due_by_ms__lists_only_active_schedules_that_are_due_by_then(with_lab):
    async def scenario(lab):
        async def get(query):
            url = f"{lab.setting.urls[1]}/v1/queues:schedules?{query}"
            async with lab.setting.http.get(url) as response:
                return response.status, await response.json()

        async def due(by_ms, limit=100):
            _, page = await get(f"due_by_ms={by_ms}&limit={limit}")
            assert page["next"] is None
            return [item["name"] for item in page["items"]]

        await lab.queue.create(partitions=3)
        await asyncio.gather(*[lab.set(name, "*/10 * * * *") for name in "wxyz"], lab.set("a"))
        await lab.schedules.pause("w")
        due_ms = round(1_000 * (lab.now_s - 1 + 600))
        assert await due(due_ms - 1) == []
        assert await due(due_ms) == ["x", "y", "z"]
        assert len(await due(due_ms, limit=2)) == 2
        for query in ("due_by_ms=1&prefix=x", "due_by_ms=1&cursor=.", "due_by_ms=-1"):
            assert (await get(query))[0] == 422

    with_lab(scenario)


def test_name_in_two_queues_of_a_worker__needs_the_queue(with_lab):
    async def scenario(lab):
        mail = lab.worker.task("mail", queue="mails")(lambda tenant: None)
        await lab.set("a", task=mail)
        assert (await lab.schedules.pause("a")).queue == "mails"
        await lab.set("a")
        with pytest.raises(Invalid, match="choose one with `queue`"):
            await lab.schedules.delete("a")
        assert await lab.schedules.delete("a", queue="mails")
        assert (await asyncio.to_thread(lab.schedules.get, "a")).queue == "jobs"

    with_lab(scenario)


def test_ordered_queue_with_several_partitions__gets_each_run_behind_its_key(with_lab):
    async def scenario(lab):
        await lab.queue.create(ordered=True, partitions=4)
        keys = [f"key-{number}" for number in range(8)]
        for key in keys:
            await lab.report.with_options(key=key).send("first")
            await lab.set(f"of-{key}", task=lab.report.with_options(key=key))
        await lab.wait(HOUR_S)
        assert (await lab.queue.stats())["behind"] == len(keys)
        service = lab.setting.services[0]
        home = partial(service.partitions.partition_for, service.known("jobs"))
        elsewhere = next(key for key in keys if home(key) != home("key-0"))
        with pytest.raises(Conflict, match="cannot get another key"):
            await lab.set("of-key-0", task=lab.report.with_options(key=elsewhere))

    with_lab(scenario)


def test_concurrent_creations_with_different_keys__leave_one_schedule(with_lab):
    async def scenario(lab):
        await lab.queue.create(partitions=4)
        tasks = [lab.report.with_options(key=str(number)) for number in range(8)]
        await asyncio.gather(*(lab.set("a", task=task) for task in tasks))
        await lab.wait(HOUR_S)
        assert await lab.take() == ["a"]

    with_lab(scenario)


def test_partitions__can_grow_but_not_shrink_while_a_queue_has_schedules(with_lab):
    async def scenario(lab):
        names = list("abcdef")
        await asyncio.gather(*map(lab.set, names))
        assert (await lab.declare(partitions=4))[0] == 200
        await asyncio.gather(*map(lab.set, names))
        status, body = await lab.declare(partitions=1)
        assert (status, "has stored schedules" in body["detail"]) == (409, True)
        await lab.wait(HOUR_S)
        assert await lab.take() == names
        assert [await lab.schedules.delete(name) for name in names] == [True] * len(names)
        assert (await lab.declare(partitions=1))[0] == 200

    with_lab(scenario)


def test_full_queue__delays_the_runs_that_do_not_fit(with_lab, caplog):
    async def scenario(lab):
        await lab.queue.create(max_length=2)
        await asyncio.gather(*map(lab.set, "abcde"))
        lab.now_s += HOUR_S
        await until(lambda: "max_length is 2" in caplog.text)
        assert (await lab.queue.stats())["ready"] == 2
        taken = []
        while len(taken) < 5:
            taken += await lab.take()
        await lab.wait(1)
        assert taken + await lab.take() == list("abcde")

    with_lab(scenario)


def fill(monkeypatch, lab, **usage):
    """Make every node report this usage."""
    for service in lab.setting.services:
        capacity = service.capacity
        report = replace(type(capacity)._measure(capacity), **usage)
        monkeypatch.setattr(capacity, "_measure", lambda report=report: report)
        capacity._own = None


def test_full_results__delay_only_the_schedules_that_store_results(with_lab, monkeypatch):
    monkeypatch.setattr(runner, "RUNS_MAX", 2)

    async def scenario(lab):
        storing = lab.worker.task("storing", result_ttl=60)(lambda tenant: None)
        for name in "abc":
            await lab.set(name, task=storing)
        await lab.set("plain")
        fill(monkeypatch, lab, record_memory=Usage(95, 100))
        lab.now_s += HOUR_S
        [message] = await lab.queue.receive(10, wait=None)
        assert message.body["args"] == ["plain"]
        fill(monkeypatch, lab)
        await lab.wait(1)
        assert await lab.take() == list("abc")

    with_lab(scenario)


def test_full_node__refuses_new_schedules_and_runs_but_not_a_deletion(
    with_lab, monkeypatch, caplog
):
    async def scenario(lab):
        await asyncio.gather(*map(lab.set, "ab"))
        fill(monkeypatch, lab, memory=Usage(2**30, 2**20))
        with pytest.raises(DssError, match="with 2 stored schedules") as refusal:
            await lab.set("c")
        assert refusal.value.code == "queue_full"
        lab.now_s += HOUR_S
        await until(lambda: "runs of stored schedules are delayed" in caplog.text)
        assert await lab.schedules.delete("b")
        fill(monkeypatch, lab)
        await lab.wait(1)
        assert await lab.take() == ["a"]

    with_lab(scenario)


def test_zone_that_the_leader_lacks__delays_only_its_own_schedules(with_lab, monkeypatch, caplog):
    def missing(name):
        raise KeyError(name)

    async def scenario(lab):
        await lab.set("a", timezone="Europe/Berlin")
        await lab.set("b")
        monkeypatch.setattr(cron, "ZoneInfo", missing)
        monkeypatch.setattr(run_times, "STEP_S", 0)
        lab.now_s += HOUR_S
        [message] = await lab.queue.receive(10, wait=None)
        assert message.body["args"] == ["b"]
        assert "schedule 'a': the time zone 'Europe/Berlin' is not known" in caplog.text
        monkeypatch.setattr(cron, "ZoneInfo", ZoneInfo)
        await lab.wait(1)
        assert await lab.take() == ["a"]

    with_lab(scenario)


def test_unique_id__merges_runs_with_each_other_and_with_the_tasks_sends(with_lab):
    async def scenario(lab):
        task = lab.report.with_options(unique_id="u")
        sent = await task.send("a")
        await lab.set("a", task=task)
        await lab.wait(HOUR_S)
        await lab.wait(HOUR_S)
        last = (await lab.schedules.get("a")).last_task_id
        assert (await task.status(last)).task_id == sent
        assert await lab.take() == ["a"]

    with_lab(scenario)


def test_queue_with_schedules__does_not_expire_and_keeps_them_in_a_purge(with_lab):
    async def scenario(lab):
        await lab.queue.create(expires=60)
        await lab.set("a")
        await lab.queue.purge()
        maintenance = lab.setting.services[0]._maintenance

        def unused_ms():
            maintenance._used["jobs"] = 1, asyncio.get_running_loop().time() - HOUR_S
            return maintenance._unused_ms(["jobs"])[0]

        assert unused_ms() < 60_000
        assert await lab.schedules.delete("a")
        assert unused_ms() > 60_000

    with_lab(scenario)


def test_changes_of_leader__neither_lose_nor_repeat_a_run(with_lab, monkeypatch):
    monkeypatch.setattr(runner, "RUNS_MAX", 3)

    async def scenario(lab):
        names = [f"{number:02}" for number in range(40)]
        await asyncio.gather(*map(lab.set, names))
        [partition] = lab.setting.services[0].known("jobs").layout
        lab.now_s += HOUR_S
        for change in range(30):
            lab.setting.world.lead(partition_group(partition), f"queue-{change % 3 + 1}")
            await asyncio.sleep(0.003)
        await lab.wait(1)
        assert await lab.take() == names

    with_lab(scenario)


def test_scopes__hide_other_queues_and_without_peek_the_arguments(with_lab, caplog):
    caplog.set_level(logging.INFO, "dss.audit")
    tokens = [
        token_spec("all"),
        token_spec("sender", "jobs", actions=["queue.send"]),
        token_spec("reader", "jobs", actions=["queue.peek"]),
    ]

    async def scenario(lab):
        await lab.schedules.set("a", lab.report.prepare("confidential"), "@daily")
        await lab.set("b", task=lab.report.with_options(queue="other"))
        for token, visible in (("sender", False), ("reader", True)):
            for path in (":schedules", "/jobs/schedules", "/jobs/schedule?name=a"):
                url = f"{lab.setting.urls[0]}/v1/queues{path}"
                async with lab.setting.http.get(url, headers=bearer_of(token)) as response:
                    text = await response.text()
                assert ('"name":"a"' in text, "other" in text) == (True, False)
                assert ("confidential" in text, KIND_HEADER in text) == (visible, visible)
        async with connect(lab.setting.urls, token=secret_of("sender")) as client:
            assert (await Worker(client, queue="jobs").schedules.pause("a")).args is None
        async with connect(lab.setting.urls, token=secret_of("reader")) as client:
            with pytest.raises(Forbidden):
                await Worker(client, queue="jobs").schedules.delete("a")
        assert "schedule_changed" in [event for event, _ in audit_lines(caplog)]
        assert "confidential" not in repr(audit_lines(caplog))

    with_lab(scenario, Guard(tokens))


def test_nodes_below_the_feature_level__refuse_a_schedule_and_list_none(with_lab):
    async def scenario(lab):
        await lab.queue.create()
        with pytest.raises(Conflict, match="feature level 8"):
            await lab.set("a")
        assert [one async for one in lab.schedules.list()] == []

    with_lab(scenario, level=SERVED_LEVEL_MIN)
