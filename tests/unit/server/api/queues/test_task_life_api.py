"""The status, cancellation and history of tasks over HTTP, with a scripted worker."""

import asyncio
import time

import pytest
from msgspec.structs import replace

from dss.client import connect
from dss.client.queues.queue import requests_of
from dss.server.api.common.auth import Guard
from dss.server.observe.resources import Usage
from dss.server.services.queues.admin import peek
from dss.server.services.queues.receive.consumers import Consumers
from dss.server.services.queues.receive.workers import Workers
from dss.server.services.queues.replicas import leader_reads
from dss.server.services.queues.send import unique_tasks
from dss.server.services.queues.tasks import attempts, lookups, upkeep
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.in_process.task_jobs import HISTORY, Jobs, delivery_of, with_jobs
from helpers.inputs.token_specs import bearer_of, token_spec
from helpers.waiting import until

both = pytest.mark.parametrize("settings", [{}, HISTORY], ids=["plain", "history"])


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(upkeep, "INTERVAL_S", 0.02)
    monkeypatch.setattr(attempts, "REPORT_S", 0.3)


@both
def test_life_of_a_task__each_step_has_its_state(settings):
    async def scenario(jobs):
        began_ms = time.time() * 1_000 - 1_000
        sent = await jobs.send("export", 42)
        status = await jobs.status(sent)
        assert (status["state"], status["waiting"]["reason"]) == ("waiting", "no_worker")
        assert (status["task"]["args"], status["attempts"]) == ("[42]", 0)

        message = await jobs.receive(provisional=True)
        status = await jobs.status(sent)
        assert (status["waiting"]["reason"], status["attempts"]) == ("prefetched", 0)

        await jobs.post("extend", receipt=message["receipt"], started=True)
        running = delivery_of(message) | {"running_ms": 5, "pid": 7, "progress_json": '{"n": 3}'}
        await jobs.beat(running=[running])
        status = await jobs.status(sent)
        assert (status["state"], status["progress"], status["attempts"]) == ("running", {"n": 3}, 1)
        assert status["worker"].endswith(":7")

        report = {"traceback": "  File ..."}
        failure = {"reason": "KeyError: 'a'", "report": report, "delay_ms": 60_000}
        await jobs.post("nack", receipt=message["receipt"], **failure)
        status = await jobs.status(sent)
        assert (status["waiting"]["reason"], "progress" in status) == ("retry", False)
        assert status["error"] == {"type": "KeyError", "message": "'a'", **report}
        assert began_ms + 60_000 < status["due_at_ms"] < began_ms + 90_000

        await jobs.post("promote", ids=[sent])
        await jobs.finish(outcome="succeeded")
        status = await jobs.status(sent)
        assert status["state"] == "succeeded"
        assert began_ms < status["ended_at_ms"] < began_ms + 30_000
        if settings:
            assert (status["attempts"], status["error"]["type"]) == (2, "KeyError")
            assert status["worker"] == "127.0.0.1"

    with_jobs(scenario, settings)


def test_status_of_a_running_task__describes_only_its_worker_and_heeds_a_newer_heartbeat(
    monkeypatch,
):
    async def scenario(jobs):
        sent = await jobs.send()
        running = delivery_of(await jobs.receive()) | {"running_ms": 5, "progress_json": "1"}
        await jobs.beat(running=[running])
        for number in range(20):
            await jobs.beat(worker=f"other-{number}", running=[running | {"id": f"0-{number}"}])
        described, original = [], Consumers.id_of
        monkeypatch.setattr(Consumers, "id_of", lambda *a: described.append(a) or original(*a))
        assert (await jobs.status(sent))["progress"] == 1
        assert len(described) == 1
        others, holders = [], Workers.holders

        def noting(*args):
            found = holders(*args)
            others.extend(found.others)
            return found

        monkeypatch.setattr(Workers, "holders", noting)
        assert ((await jobs.status(sent))["progress"], others) == (1, [])
        await asyncio.sleep(0.05)
        await jobs.post("heartbeat", 1, worker="w", framework="celery", slots=1)
        assert "progress" not in await jobs.status(sent)
        await jobs.beat(running=[running])
        assert (await jobs.status(sent))["progress"] == 1
        await jobs.beat()
        await jobs.beat(worker="other-0", running=[running | {"progress_json": "2"}])
        assert (await jobs.status(sent))["progress"] == 2

    with_jobs(scenario)


@both
def test_every_way_to_leave_the_queue__has_its_state(settings):
    async def scenario(jobs):
        await jobs.configure("other")
        ends = {}
        for outcome in ("failed", "cancelled", "expired", "retried", None):
            ends[await jobs.send()] = outcome or "acknowledged"
            await jobs.finish(outcome=outcome)
        ends[dropped := await jobs.send()] = "failed"
        await jobs.finish("reject")
        await jobs.post("dead/drop", ids=[dropped])
        ends[moved := await jobs.send()] = "moved"
        await jobs.finish("reject")
        await jobs.post("dead/redrive", ids=[moved], to="other")
        ends[withdrawn := await jobs.send()] = "deleted"
        await jobs.post("withdraw", id=withdrawn)
        ends[await jobs.send()] = "deleted"
        await jobs.post("purge")
        ends[expired := await jobs.send(ttl_ms=1)] = "expired"

        async def has_expired():
            return await jobs.state(expired) == "expired"

        await until(has_expired)
        assert {sent: await jobs.state(sent) for sent in ends} == ends
        assert (await jobs.status(moved))["location"] == "other"
        del ends[moved]
        listed = {item["id"]: item["state"] for item in await jobs.history()}
        assert listed == (ends if settings else {})

    with_jobs(scenario, settings)


@pytest.mark.parametrize("task_id", ["0-9999999999999999", "999-1", "0-1", "x", "é" * 1_024])
def test_invented_id__is_unknown(task_id):
    async def scenario(jobs):
        assert await jobs.status(task_id) == {"state": "unknown"}
        assert await jobs.cancel(task_id) == {"state": "unknown"}

    with_jobs(scenario)


def test_message_of_another_queue__is_unknown():
    async def scenario(jobs):
        await jobs.configure("other")
        for _ in range(2):
            sent = (await jobs.setting.post("other/messages", {"body": 1}))[1]["id"]
            assert await jobs.state(sent) == "unknown"
            await jobs.setting.post("other/purge", {})
            assert await jobs.state(sent) == "unknown"

    with_jobs(scenario, partitions=1)


def test_change_of_leader__a_lookup_waits_for_the_new_one():
    async def scenario(jobs):
        sent = await jobs.send()
        await jobs.finish(outcome="succeeded")
        asyncio.get_running_loop().call_later(0.2, jobs.setting.world.outage())
        assert await jobs.state(sent) == "succeeded"

    with_jobs(scenario, HISTORY)


def test_no_leader__an_absent_message_is_not_reported_as_unknown(monkeypatch):
    monkeypatch.setattr(leader_reads, "ELECTION_WAIT_S", 0.1)

    async def scenario(jobs):
        sent = await jobs.send()
        jobs.setting.world.outage()
        assert await jobs.state(sent) == "waiting"
        assert (await jobs.setting.get(f"jobs/tasks/status?id={sent}9"))[0] == 503

    with_jobs(scenario)


@both
def test_failure_in_a_dead_letter_queue__is_found_until_its_redrive(settings):
    async def scenario(jobs):
        await jobs.configure("failures")
        await jobs.configure(dead_letter_queue="failures")
        sent = await jobs.send()
        await jobs.finish("reject", reason="ValueError: no")
        status = await jobs.status(sent)
        assert (status["state"], status["location"]) == ("failed", "failures")
        assert (status["error"]["type"], status["attempts"]) == ("ValueError", 1)
        assert await jobs.ids(state="failed") == [sent]
        await jobs.setting.post("failures/dead/redrive", {"all": True})
        assert (await jobs.state(sent), await jobs.ids()) == ("waiting", [])
        await jobs.finish(outcome="succeeded")
        assert await jobs.state(sent) == "succeeded"

    with_jobs(scenario, settings)


@both
def test_cancel__waiting_task_ends_at_once_with_its_notifications(settings):
    async def scenario(jobs):
        sent = await jobs.send()
        status = await jobs.cancel(sent)
        assert status["state"] == "cancelled"
        assert jobs.cache_writes == [f"dss/results/jobs/{sent}"]
        assert not (await jobs.post("receive"))["messages"]
        assert await jobs.state(sent) == "cancelled"
        url = f"{jobs.setting.urls[0]}/v1/queues:finished"
        async with jobs.setting.http.get(url) as response:
            assert [one["task_id"] for one in (await response.json())["recent"]] == [sent]

    with_jobs(scenario, settings)


@both
@pytest.mark.parametrize(
    ("op", "fields", "state"),
    [
        ("ack", {"outcome": "cancelled"}, "cancelled"),
        ("ack", {"outcome": "succeeded"}, "succeeded"),
        ("nack", {}, "cancelled"),
        ("release", {"delay_ms": 30_000}, "cancelled"),
        ("extend", {"visibility_ms": 1}, "cancelled"),
        ("reject", {}, "failed"),
    ],
)
def test_cancel__leased_task_is_never_delivered_again(settings, op, fields, state):
    async def scenario(jobs):
        sent = await jobs.send()
        message = await jobs.receive(provisional=True)
        cancelling = asyncio.create_task(jobs.cancel(sent))
        # The task starts while the cancellation is on its way.
        await until(lambda: jobs.beat(prefetched=[delivery_of(message)]))
        running = [delivery_of(message) | {"running_ms": 1}]
        assert await jobs.beat(running=running) == [delivery_of(message)]
        assert (await jobs.status(sent))["cancelling"]
        await jobs.post(op, receipt=message["receipt"], **fields)
        assert (await cancelling)["state"] == state == await jobs.state(sent)
        assert not (await jobs.post("receive"))["messages"]

    with_jobs(scenario, settings)


def test_cancel__reaches_a_worker_that_reports_after_the_request_has_ended(monkeypatch):
    monkeypatch.setattr("dss.server.services.queues.receive.workers.ANNOUNCED_S", 0.1)

    async def scenario(jobs):
        sent = await jobs.send()
        running = [delivery_of(await jobs.receive()) | {"running_ms": 1}]
        status = await jobs.cancel(sent, wait_ms=0)
        assert (status["state"], status["cancelling"]) == ("running", True)
        await asyncio.sleep(0.2)
        await until(lambda: jobs.beat(running=running))

    with_jobs(scenario)


def test_cancel_without_leased__leaves_a_received_task_alone():
    async def scenario(jobs):
        sent = await jobs.send()
        message = await jobs.receive()
        request = {"id": sent, "leased": False}
        assert (await jobs.setting.post("jobs/tasks/cancel", request))[1]["code"] == "leased"
        await jobs.post("nack", receipt=message["receipt"])
        assert await jobs.state(sent) == "waiting"

    with_jobs(scenario)


@both
def test_early_ack__the_task_is_found_and_cancelled_through_its_heartbeats(settings, monkeypatch):
    monkeypatch.setattr(attempts, "REPORT_S", 30)  # A busy machine may delay the first heartbeat.

    async def scenario(jobs):
        await jobs.beat()
        await jobs.send_celery("order-42")
        message = await jobs.receive(provisional=True)
        await jobs.post("ack", receipt=message["receipt"], outcome="started")
        assert await jobs.state(message["id"]) == "running"
        running = [delivery_of(message) | {"running_ms": 1, "task_id": "order-42"}]
        await jobs.beat(running=running)
        cancelling = asyncio.create_task(jobs.cancel("order-42"))
        await until(lambda: jobs.beat(running=running))
        attempt = {"name": "shop.export", "task_id": "order-42", "outcome": "cancelled"}
        await jobs.beat(recent=[attempt | {"duration_ms": 5, "ago_ms": 0, "reason": ""}])
        assert (await cancelling)["state"] == "cancelled" == await jobs.state("order-42")
        assert await jobs.ids(state="acknowledged") == ([message["id"]] if settings else [])

    with_jobs(scenario, settings)


def test_early_ack__without_a_report_claims_no_outcome(monkeypatch):
    async def scenario(jobs):
        await jobs.send_celery("order-42")
        await jobs.finish(outcome="started")
        assert await jobs.state("order-42") == "running"
        later_ms = 1_000 * (time.time() + 60)
        monkeypatch.setattr(jobs.setting.services[1].attempts, "_unix_ms", lambda: later_ms)
        assert await jobs.state("order-42") == "acknowledged"

    with_jobs(scenario, HISTORY)


@both
def test_cancel__follows_a_retry_that_is_sent_as_a_new_message(settings):
    async def scenario(jobs):
        await jobs.send_celery("order-42")
        message = await jobs.receive()
        cancelling = asyncio.create_task(jobs.cancel("order-42"))
        await until(lambda: jobs.beat(running=[delivery_of(message) | {"running_ms": 1}]))
        retry = await jobs.send_celery("order-42", retries=1, delay_ms=60_000)
        await jobs.post("ack", receipt=message["receipt"], outcome="retried")
        status = await cancelling
        assert (status["state"], status["id"]) == ("cancelled", retry)
        assert jobs.cache_writes == ["jobs/task/order-42"]

    with_jobs(scenario, settings)


@pytest.mark.parametrize("outcome", ["retried", "started"])
def test_id_of_a_retried_message__stands_for_the_newest_message_of_its_task(monkeypatch, outcome):
    monkeypatch.setattr(attempts, "REPORT_S", 0)

    async def scenario(jobs):
        first = await jobs.send_celery("order-42")
        await jobs.finish(outcome=outcome)
        retry = await jobs.send_celery("order-42", retries=1, delay_ms=60_000)

        async def rerun_refusal(message_id):
            return (await jobs.setting.post("jobs/tasks/rerun", {"id": message_id}))[1].get("code")

        assert await rerun_refusal(first) == "not_ended"
        status = await jobs.cancel(first)
        assert (status["state"], status["id"]) == ("cancelled", retry)
        assert jobs.cache_writes == ["jobs/task/order-42"]
        assert await rerun_refusal(first) is None
        assert await rerun_refusal(first) == await rerun_refusal(retry) == "not_ended"

    with_jobs(scenario, HISTORY | {"partitions": 1})


@pytest.mark.parametrize("partitions", [1, 4])
def test_history__each_condition_selects_exactly_its_entries(monkeypatch, partitions):
    monkeypatch.setattr(peek, "SEARCH_MESSAGES_MAX", 7)
    monkeypatch.setattr(peek, "SEARCH_BATCH", 3)

    async def scenario(jobs):
        jobs.setting.world.spills = True
        entries = []
        for number in range(30):
            name, key = ("export", "Größe")[number % 2], f"key-{number % 5}"
            sent = await jobs.send(name, f"order-{number}.", key=key)
            state = ("succeeded", "failed", "cancelled")[number % 3]
            await (jobs.finish("reject") if state == "failed" else jobs.finish(outcome=state))
            ended_ms = (await jobs.status(sent))["ended_at_ms"]
            entries.insert(
                0, {"id": sent, "name": name, "key": key, "state": state, "at": ended_ms}
            )
            await asyncio.sleep(0.003)
        await jobs.send("export")

        def by_partition(ids):
            """Keep each partition's own order. Their clocks can differ by some milliseconds."""
            return sorted(ids, key=lambda one: one.partition("-")[0])

        async def check(selected, **query):
            expected = by_partition([one["id"] for one in selected])
            assert by_partition(await jobs.ids(limit=4, **query)) == expected

        await check(entries)
        sent_ms = [one["sent_at_ms"] for one in await jobs.history(limit=4)]
        assert sent_ms == sorted(sent_ms, reverse=True)
        for field in ("id", "name", "key", "state"):
            for value in {one[field] for one in entries[:6]}:
                await check([one for one in entries if one[field] == value], **{field: value})
        await check([entries[-8]], search="ORDER-7.")
        ends_ms = sorted(one["at"] for one in entries)[10:20]
        within = [one for one in entries if one["at"] in ends_ms]
        await check(within, since_ms=ends_ms[0], until_ms=ends_ms[-1])
        failed = [one for one in entries if (one["name"], one["state"]) == ("export", "failed")]
        await check(failed, name="export", state="failed")

    with_jobs(scenario, HISTORY | {"partitions": partitions})


async def fill_history(jobs, count):
    messages = [{"body": 40 * "x", "key": f"old-{number}"} for number in range(count)]
    await jobs.post("messages", messages=messages)
    await jobs.post("purge")
    await asyncio.sleep(0.01)


def test_search__spends_no_part_of_its_budget_on_partitions_without_rows(monkeypatch):
    monkeypatch.setattr(peek, "SEARCH_MESSAGES_MAX", 20)

    async def scenario(jobs):
        steps = count_search_steps(monkeypatch)
        await fill_history(jobs, 18)
        assert await jobs.ids(search="absent") == []
        assert len(steps) == 1

    with_jobs(scenario, HISTORY | {"partitions": 1})


def test_lookup_of_a_recent_task__does_not_read_the_older_history(monkeypatch):
    monkeypatch.setattr(peek, "SEARCH_MESSAGES_MAX", 8)
    monkeypatch.setattr(lookups, "CLOCK_SLACK_MS", 0)

    async def scenario(jobs):
        await fill_history(jobs, 400)
        steps = count_search_steps(monkeypatch)
        for number in range(8):
            await jobs.send_celery(f"order-{number}", key=f"first-{number}")
            await asyncio.sleep(0.05)  # The partitions' clocks differ by a few milliseconds.
            retry = await jobs.send_celery(f"order-{number}", retries=1, key=f"retry-{number}")
            steps.clear()
            assert (await jobs.status(f"order-{number}"))["id"] == retry
            assert len(steps) <= 3

    with_jobs(scenario, HISTORY | {"partitions": 4})


@pytest.mark.parametrize("budget", [("SEARCH_MESSAGES_MAX", 8), ("SEARCH_BYTES_MAX", 900)])
def test_cancel_in_a_long_history__finds_the_retry_in_any_partition(monkeypatch, budget):
    monkeypatch.setattr(peek, *budget)

    async def scenario(jobs):
        await fill_history(jobs, 100)
        for number in range(8):
            task_id = f"order-{number}"
            await jobs.send_celery(task_id)
            message = await jobs.receive(wait_ms=5_000)
            running = [delivery_of(message) | {"running_ms": 1}]
            cancelling = asyncio.create_task(jobs.cancel(message["id"]))
            await until(lambda running=running: jobs.beat(running=running))
            retry = await jobs.send_celery(task_id, retries=1, delay_ms=60_000, key=task_id)
            await jobs.post("ack", receipt=message["receipt"], outcome="cancelled")
            assert (await cancelling)["state"] == "cancelled" == await jobs.state(retry)

    with_jobs(scenario, HISTORY | {"partitions": 4})


def count_search_steps(monkeypatch):
    """Return a list that gets, for each step of a search, how many steps were running with it."""
    steps, running, original = [], set(), peek.Peeker.peek

    async def counted(self, entry, request):
        running.add(asyncio.current_task())
        steps.append(len(running))
        try:
            return await original(self, entry, request)
        finally:
            running.discard(asyncio.current_task())

    monkeypatch.setattr(peek.Peeker, "peek", counted)
    return steps


def test_many_searches_for_task_ids__take_turns(monkeypatch):
    monkeypatch.setattr(peek, "SEARCH_MESSAGES_MAX", 8)

    async def scenario(jobs):
        await fill_history(jobs, 60)
        steps = count_search_steps(monkeypatch)
        states = await asyncio.gather(*(jobs.state(f"order-{number}") for number in range(20)))
        assert set(states) == {"unknown"}
        assert max(steps) <= 4

    with_jobs(scenario, HISTORY)


def test_cancel_of_a_cancelled_message__does_not_store_a_failure_for_its_rerun():
    async def scenario(jobs):
        sent = await jobs.send_celery("order-42")
        for _ in range(2):  # The first response may be lost.
            await jobs.cancel(sent)
        await jobs.post("tasks/rerun", id=sent)
        await jobs.cancel(sent)
        assert jobs.cache_writes == 2 * ["jobs/task/order-42"]
        assert await jobs.state("order-42") == "waiting"

    with_jobs(scenario, HISTORY | {"partitions": 1})


def test_rerun__copies_an_entry_and_redrives_a_dead_letter():
    async def scenario(jobs):
        sent = await jobs.send("export", 42, key="a", priority=3, headers={"trace": "1"})
        refusal = await jobs.setting.post("jobs/tasks/rerun", {"id": sent})
        assert refusal[1]["code"] == "not_ended"
        await jobs.finish(outcome="succeeded")
        copies = {(await jobs.post("tasks/rerun", id=sent, dedup_id="x"))["id"] for _ in range(2)}
        message = await jobs.receive(max=10)
        assert copies == {message["id"]} != {sent}
        assert (message["body"]["args"], message["key"]) == ([42], "a")
        assert message["headers"] == {"trace": "1"}
        await jobs.post("reject", receipt=message["receipt"])
        assert (await jobs.post("tasks/rerun", id=message["id"]))["id"] == message["id"]
        assert (await jobs.state(sent), await jobs.state(message["id"])) == ("succeeded", "waiting")

    with_jobs(scenario, HISTORY)


@pytest.mark.parametrize("limit", ["size", "age", "off", "memory", "disk"])
def test_history_beyond_a_limit__loses_its_oldest_ends_and_blocks_nothing(monkeypatch, limit):
    async def scenario(jobs):
        delayed = await jobs.send(delay_ms=60_000)
        for _ in range(10):
            await jobs.send()
            await jobs.finish()
        await asyncio.sleep(1.1 if limit == "age" else 0.01)
        await jobs.cancel(delayed)
        changes = {
            "size": {"history_max_bytes": 200},
            "age": {"history_ms": 1_000},
            "off": {"history_ms": None},
        }
        await jobs.configure(**changes.get(limit, {}))
        for service in jobs.setting.services if limit in ("memory", "disk") else ():
            full = replace(service.capacity.own(), **{limit: Usage(80, 100)})
            monkeypatch.setattr(service.capacity, "reports", lambda full=full: iter([full]))

        async def is_trimmed():
            ids = await jobs.ids()
            return ids == [delayed] if limit in ("size", "age") else len(ids) < 11

        await until(is_trimmed)
        if limit == "off":
            assert await jobs.ids() == []

    with_jobs(scenario, HISTORY | {"max_length": 2, "max_bytes": 100})


def test_put_of_a_program_that_knows_no_history__keeps_it():
    async def scenario(jobs):
        settings = await jobs.configure(method="PUT", max_deliveries=3)
        assert settings["history_ms"] == HISTORY["history_ms"]

    with_jobs(scenario, HISTORY)


@pytest.mark.parametrize("reason", ["secret", "snoozed for secret", "unknown task secret"])
def test_token_that_cannot_peek__sees_the_state_without_contents(reason):
    sender = token_spec("sender", "jobs", actions=["queue.send"])

    async def scenario(jobs):
        sent = await jobs.send("export", "secret", key="secret")
        await jobs.finish("nack", reason="ValueError: secret")
        message = await jobs.receive()
        await jobs.post("release", receipt=message["receipt"], delay_ms=9_000, reason=reason)
        assert "secret" in str(await jobs.status(sent))
        jobs.setting.http.headers.update(bearer_of("sender"))
        status = await jobs.status(sent, notifications="true")
        assert (status["state"], status["attempts"]) == ("waiting", 1)
        assert "secret" not in str(status)
        assert "notifications" not in status

    with_jobs(scenario, guard=Guard([token_spec("all"), sender]))


def test_message_in_a_dead_letter_queue__shows_its_contents_only_with_peek_on_that_queue():
    owner = token_spec("owner", "jobs", actions=["queue.manage"])

    async def scenario(jobs):
        await jobs.configure("failures")
        await jobs.configure(dead_letter_queue="failures")
        sent = await jobs.send("export", "secret", key="secret")
        await jobs.finish("reject", reason="ValueError: secret")
        for token, may_peek in (("all", True), ("owner", False)):
            jobs.setting.http.headers.update(bearer_of(token))
            for status in (await jobs.status(sent, notifications="true"), await jobs.cancel(sent)):
                assert (status["state"], status["location"]) == ("failed", "failures")
                assert ("secret" in str(status)) == may_peek
            assert await jobs.ids() == await jobs.ids(search="secret") == [sent] * may_peek

    with_jobs(scenario, guard=Guard([token_spec("all"), owner]))


@pytest.mark.parametrize("in_one_batch", [False, True])
def test_unique_id__merges_only_tasks_with_the_same_name(in_one_batch):
    async def scenario(jobs):
        bodies = [{"task": name, "args": [1]} for name in "ababc"] + ["text", "other text"]
        messages = [{"body": body, "unique_id": "order-42"} for body in bodies]
        if in_one_batch:
            ids = [one["id"] for one in (await jobs.post("messages", messages=messages))["results"]]
        else:
            ids = [(await jobs.post("messages", **message))["id"] for message in messages]
        assert [ids.index(one) for one in ids[:5]] == [0, 1, 0, 1, 4]
        assert ids[5] == ids[6]

    with_jobs(scenario)


def test_unique_id__still_merges_with_a_task_that_was_sent_before_the_upgrade(monkeypatch):
    async def scenario(jobs):
        with monkeypatch.context() as patch:
            patch.setattr(unique_tasks, "scoped_unique_id", lambda name, plain: plain)
            waiting = await jobs.send("a", unique_id="order-42")
        assert await jobs.send("b", unique_id="order-42") != waiting
        assert await jobs.send("a", unique_id="order-42") == waiting

    with_jobs(scenario)


def test_cancel_with_the_kind_of_its_id__is_audited(caplog):
    async def scenario(jobs):
        assert (await jobs.cancel(await jobs.send(), by="message"))["state"] == "cancelled"

    with caplog.at_level("INFO", "dss.audit"):
        with_jobs(scenario, {})
    assert "task_cancelled" in caplog.text


def test_workers_check_of_the_nodes__needs_no_partitions_leader():
    async def scenario(setting):
        await Jobs(setting).configure(method="PUT")
        setting.world.outage()
        async with connect(setting.urls[0]) as client, asyncio.timeout(5):
            assert await requests_of(client.queue("jobs")).check_level() is None

    run_with_queue_servers(scenario)
