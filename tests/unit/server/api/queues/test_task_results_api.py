"""Task ids, results and waits, over HTTP and on streams, with a scripted worker."""

import asyncio
import json

import pytest
from msgspec.structs import replace

from dss.base.ids import META_GROUP
from dss.base.limits import BODY_BYTES_MAX, HEADERS_MAX
from dss.base.task_ids import new_task_id
from dss.server.api.common.auth import Guard
from dss.server.api.queues import stream_results
from dss.server.core.queues.unix_clock import OFFSET_STEP_MS
from dss.server.observe.resources import Usage
from dss.server.services.queues import record_budget
from dss.server.services.queues.admin import peek
from helpers.in_process.task_jobs import HISTORY, task_headers, with_jobs
from helpers.inputs.token_specs import bearer_of, token_spec
from helpers.waiting import until

WAIT_MS = 20_000
layouts = pytest.mark.parametrize(
    "settings", [{}, HISTORY, {"partitions": 4}], ids=["plain", "history", "partitions"]
)


@layouts
def test_result__is_stored_by_the_ack_and_found_on_every_node_without_a_search(
    monkeypatch, settings
):
    monkeypatch.delattr(peek.Peeker, "peek")

    async def scenario(jobs):
        jobs.setting.world.spills = True
        sent = await jobs.send_task()
        assert (await jobs.result(sent))["state"] == "waiting"
        await jobs.succeed({"rows": 3})
        for node in (1, 2, 3):
            result = await jobs.result(sent, node, name="export")
            assert (result["state"], result["result"]) == ("succeeded", {"rows": 3})
            assert (result["task_id"], result["attempts"]) == (sent, 1)
        status = await jobs.status(sent)
        assert (status["name"], status["worker"]) == ("export", "127.0.0.1")
        assert "rows" not in str(status)
        assert await jobs.state(new_task_id()) == "unknown"

    with_jobs(scenario, settings)


@pytest.mark.parametrize("has_ended", [False, True])
def test_lookup_with_a_name__knows_no_other_task_and_no_guessed_message_id(has_ended):
    async def scenario(jobs):
        sent = await jobs.send_task()
        message_id = (await jobs.status(sent))["id"]
        if has_ended:
            await jobs.succeed("secret")
        stream = await jobs.stream(await jobs.leader())
        for query in ({"id": sent, "name": "other"}, {"id": message_id, "name": "export"}):
            for op in ("task.status", "task.result", "task.cancel"):
                assert await stream.one(op, queue="jobs", **query) == (200, {"state": "unknown"})
        assert (await jobs.status(message_id))["task_id"] == sent
        assert await jobs.state(sent) == ("succeeded" if has_ended else "waiting")

    with_jobs(scenario)


def test_merged_send__leads_to_the_surviving_task_and_its_result():
    async def scenario(jobs):
        first, second = [await jobs.send_task(unique_id="acme") for _ in range(2)]
        assert (await jobs.status(second))["task_id"] == first
        stream = await jobs.stream(await jobs.leader())
        waiting = asyncio.create_task(
            stream.one("task.result", queue="jobs", id=second, wait_ms=WAIT_MS)
        )
        await until(lambda: jobs.waiters)
        await jobs.succeed(7)
        _, result = await waiting
        assert (result["task_id"], result["result_json"]) == (first, b"7")
        assert (await jobs.result(second))["result"] == 7

    with_jobs(scenario)


@pytest.mark.parametrize("partitions", [1, 4])
def test_history_by_id__lists_each_run_and_reads_no_other_entry(monkeypatch, partitions):
    monkeypatch.setattr(peek, "SEARCH_MESSAGES_MAX", 4)

    async def scenario(jobs):
        runs = [await jobs.send_indexed_celery("order-42", key=key) for key in "abc"]
        for number in range(20):
            await jobs.send_indexed_celery(f"other-{number}")
        await jobs.post("purge")
        _, page = await jobs.setting.get("jobs/tasks/history?id=order-42")
        assert (sorted(one["id"] for one in page["items"]), page["next"]) == (sorted(runs), None)
        assert sorted(await jobs.ids(id="order-42", limit=1)) == sorted(runs)

    with_jobs(scenario, HISTORY | {"partitions": partitions})


ENDS = {
    "succeeded": lambda jobs, sent: jobs.succeed(1),
    "failed": lambda jobs, sent: jobs.finish("reject", reason="KeyError: 'a'"),
    "cancelled": lambda jobs, sent: jobs.cancel(sent),
    "deleted": lambda jobs, sent: jobs.post("purge"),
}


@layouts
@pytest.mark.parametrize("state", ENDS)
def test_wait__is_woken_on_every_node_by_any_end(settings, state):
    async def scenario(jobs):
        sent = await jobs.send_task()
        streams = [await jobs.stream(node) for node in (1, 2, 3, 1, 2, 3)]
        waits = [
            asyncio.create_task(stream.one(op, queue="jobs", id=sent, wait_ms=WAIT_MS))
            for stream, op in zip(streams, 3 * ["task.result", "task.status"], strict=True)
        ]
        await until(lambda: jobs.waiters == len(waits))
        await ENDS[state](jobs, sent)
        async with asyncio.timeout(5):
            assert [body["state"] for _, body in await asyncio.gather(*waits)] == 6 * [state]
        assert jobs.waiters == 0

    with_jobs(scenario, settings)


def test_wait__survives_an_outage_and_a_new_leader():
    async def scenario(jobs):
        sent, world, leader = await jobs.send_task(), jobs.setting.world, await jobs.leader()
        streams = [await jobs.stream(node) for node in (1, 2, 3)]
        waits = [
            asyncio.create_task(stream.one("task.result", queue="jobs", id=sent, wait_ms=WAIT_MS))
            for stream in streams
        ]
        await until(lambda: jobs.waiters == 3)
        world.outage()
        await until(lambda: jobs.waiters == 0)
        for number in world.queue_groups():
            world.lead(number, f"queue-{leader % 3 + 1}")
        await until(lambda: jobs.waiters == 3)
        await jobs.succeed(1)
        async with asyncio.timeout(5):
            assert [body["result_json"] for _, body in await asyncio.gather(*waits)] == 3 * [b"1"]

    with_jobs(scenario)


@pytest.mark.parametrize("partitions", [1, 4])
@pytest.mark.parametrize("retry_is_first", [False, True])
def test_wait__does_not_end_with_a_retry(partitions, retry_is_first):
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42", key="a")
        attempt = await jobs.receive(wait_ms=5_000)
        waiting = asyncio.create_task(jobs.status("order-42", wait_ms=WAIT_MS))
        await until(lambda: jobs.waiters)
        if not retry_is_first:
            await jobs.post("ack", receipt=attempt["receipt"], outcome="retried")
            await until(lambda: jobs.waiters == partitions)
        retry = await jobs.send_indexed_celery("order-42", retries=1, key="b")
        receipt = (await jobs.receive(wait_ms=5_000))["receipt"]
        await jobs.post("ack", receipt=receipt, outcome="succeeded")
        if retry_is_first:
            await jobs.post("ack", receipt=attempt["receipt"], outcome="retried")
        async with asyncio.timeout(5):
            status = await waiting
        assert (status["state"], status["id"], status["task_id"]) == (
            "succeeded",
            retry,
            "order-42",
        )

    with_jobs(scenario, {"partitions": partitions})


@pytest.mark.parametrize(("first_key", "retry_key"), ["ab", "ac", "ad", "ba"])
def test_retry_ends_in_a_partition_whose_clock_lags__its_outcome_counts(first_key, retry_key):
    async def scenario(jobs):
        first = await jobs.send_indexed_celery("order-42", key=first_key)
        attempt = await jobs.receive(wait_ms=5_000)
        partition = int(first.split("-")[0])
        for number, group in jobs.setting.world.groups.items():
            for machine in group.machines.values() if number != META_GROUP else ():
                if machine.partition != partition:
                    [(log_ms, offset_ms, newest)] = machine.unix_clock.offsets
                    machine.unix_clock.offsets = [(log_ms, offset_ms - 2 * OFFSET_STEP_MS, newest)]
        await jobs.send_indexed_celery("order-42", retries=1, key=retry_key)
        await jobs.post("ack", receipt=attempt["receipt"], outcome="retried")
        await jobs.finish(outcome="succeeded")
        assert await jobs.state("order-42") == "succeeded"

    with_jobs(scenario, {"partitions": 4})


def test_waiters__end_with_their_time_their_client_or_their_queue_and_are_bounded():
    async def scenario(jobs):
        sent, leader = await jobs.send_task(), await jobs.leader()
        stream, other = [await jobs.stream(leader) for _ in range(2)]
        request = {"queue": "jobs", "id": sent, "wait_ms": WAIT_MS}
        assert (await stream.one("task.result", **request | {"wait_ms": 60}))[1][
            "state"
        ] == "waiting"

        jobs.setting.services[leader - 1].waiters._count_max = 1
        abandoned = asyncio.create_task(other.one("task.result", **request))
        await until(lambda: jobs.waiters)
        assert (await stream.one("task.result", **request))[1]["code"] == "overloaded"
        abandoned.cancel()
        await other.ws.close()
        await until(lambda: not jobs.waiters)

        waiting = asyncio.create_task(stream.one("task.result", **request))
        await until(lambda: jobs.waiters)
        await jobs.setting.services[0].delete("jobs")
        async with asyncio.timeout(5):
            assert (await waiting)[1]["code"] == "unknown_queue"

    with_jobs(scenario)


def test_results_on_the_leaders_stream__need_no_task_and_reach_their_own_callers(monkeypatch):
    monkeypatch.delattr(stream_results.StreamResultWaits, "_fall_back")

    async def scenario(jobs):
        sent = [await jobs.send_task() for _ in range(20)]
        caller, worker = [await jobs.stream(await jobs.leader()) for _ in range(2)]
        requests = [
            ("task.result", {"queue": "jobs", "id": one, "wait_ms": WAIT_MS}) for one in sent
        ]
        waiting = asyncio.create_task(caller.request_many(*requests))
        await until(lambda: jobs.waiters == 20)
        messages = (await jobs.post("receive", max=20))["messages"]
        acks = [
            {"queue": "jobs", "receipt": message["receipt"], "outcome": "succeeded"}
            | ({"results": [{"value_json": b"%d" % n, "ttl_ms": 9_000}]} if n % 3 else {})
            for n, message in enumerate(messages)
        ]
        await worker.request_many(*(("ack", ack) for ack in acks))
        expected = [b"%d" % n if n % 3 else None for n in range(20)]
        for responses in (await waiting, await caller.request_many(*requests)):
            assert [body.get("result_json") for _, body in responses] == expected
            assert responses[0][1]["result_missing"] == "not_stored"

    with_jobs(scenario)


def test_large_results_of_many_acks__are_split_into_commands_that_fit():
    value = json.dumps("x" * (BODY_BYTES_MAX - 2)).encode()

    async def scenario(jobs):
        sent = [await jobs.send_task() for _ in range(3)]
        stream, entries = await jobs.stream(), jobs.setting.entries
        messages = (await jobs.post("receive", max=3))["messages"]
        fields = {"queue": "jobs", "results": [{"value_json": value, "ttl_ms": 9_000}]}
        before = entries()
        responses = await stream.request_many(
            *(("ack", fields | {"receipt": one["receipt"]}) for one in messages)
        )
        assert ([status for status, _ in responses], entries() - before) == (3 * [200], 3)
        for task_id in sent:
            assert (await stream.one("task.result", queue="jobs", id=task_id))[1][
                "result_json"
            ] == value

    with_jobs(scenario)


@pytest.mark.parametrize(
    ("values", "status"),
    [([b"1", b"2"], 422), ([b"{"], 422), ([b"1" * (BODY_BYTES_MAX + 1)], 413)],
    ids=["count", "not JSON", "size"],
)  # fmt: skip
def test_ack_with_bad_results__is_refused_and_ends_nothing(values, status):
    async def scenario(jobs):
        sent, stream = await jobs.send_task(), await jobs.stream()
        results = [{"value_json": value, "ttl_ms": 9_000} for value in values]
        receipt = (await jobs.receive())["receipt"]
        assert (await stream.one("ack", queue="jobs", receipt=receipt, results=results))[
            0
        ] == status
        assert await jobs.state(sent) == "running"

    with_jobs(scenario)


def test_result_after_its_ttl__is_missing_although_the_record_remains():
    async def scenario(jobs):
        sent = await jobs.send_task()
        await jobs.succeed(1, ttl_ms=1)

        async def has_expired():
            return (await jobs.result(sent)).get("result_missing") == "expired"

        await until(has_expired)
        assert "result" not in await jobs.result(sent)

    with_jobs(scenario)


@pytest.mark.parametrize("framework", ["worker", "django"])
def test_result__is_readable_by_exactly_the_tokens_that_may_read_its_former_cache_keys(framework):
    read = {"actions": ["cache.read"]}
    tokens = {
        token_spec("results", "dss/results/jobs/", **read): framework == "worker",
        token_spec("django", "dss/results/jobs/", "dss/django-tasks/jobs/", **read): True,
        token_spec("arguments", "dss/django-tasks/jobs/", **read): False,
        token_spec("neighbour", "dss/results/jobs-2/", "dss/django-tasks/", **read): False,
        token_spec("manager", "jobs"): False,
        token_spec("viewer", role="viewer"): True,
    }

    async def scenario(jobs):
        sent, leader = await jobs.send_task(framework=framework), await jobs.leader()
        await jobs.succeed("secret")
        for token, may_read in tokens.items():
            jobs.setting.http.headers.update(bearer_of(token.name))
            responses = [await jobs.setting.get(f"jobs/tasks/result?id={sent}")]
            if token.name != "viewer":
                stream = await jobs.stream(leader)
                responses.append(await stream.one("task.result", queue="jobs", id=sent))
            for status, body in responses:
                assert (status, "secret" in str(body)) == (200 if may_read else 403, may_read), (
                    token
                )

    with_jobs(scenario, guard=Guard([token_spec("all"), *tokens]))


def test_token_that_cannot_peek__gets_a_generated_id_but_no_name_and_no_chosen_id():
    sender = token_spec("sender", "jobs", actions=["queue.send"])

    async def scenario(jobs):
        sent = await jobs.send_task("secret")
        chosen = await jobs.send_indexed_celery("secret-order")
        await jobs.succeed(1)
        jobs.setting.http.headers.update(bearer_of("sender"))
        statuses = [await jobs.status(task_id) for task_id in (sent, chosen)]
        assert [status.get("task_id") for status in statuses] == [sent, None]
        assert "secret" not in str(statuses)

    with_jobs(scenario, guard=Guard([token_spec("all"), sender]))


def test_django_task_without_a_result__has_its_message_and_its_error():
    async def scenario(jobs):
        sent = await jobs.send_task(framework="django")
        assert (await jobs.result(sent))["message"]["body"]["task"] == "export"
        await jobs.finish(outcome="failed", reason="KeyError: 'a'")
        result = await jobs.result(sent)
        assert result["message"]["body"]["task"] == "export"
        assert (result["error"]["type"], result["error"]["reason"]) == ("KeyError", "KeyError: 'a'")

    with_jobs(scenario)


def test_task_headers__leave_the_sender_all_of_its_own():
    async def scenario(jobs):
        for count, status in ((HEADERS_MAX, 201), (HEADERS_MAX + 1, 422)):
            headers = {f"h{n}": "" for n in range(count)} | task_headers(new_task_id())
            message = {"body": 1, "headers": headers | {"dss-retry": "1"}}
            assert (await jobs.setting.post("jobs/messages", message))[0] == status

    with_jobs(scenario)


def test_level_7__refuses_task_ids_but_serves_other_messages_and_their_cancellation():
    async def scenario(jobs):
        stream = await jobs.stream()
        plain = {"queue": "jobs", "body_json": b"1"}
        task = plain | {"headers": task_headers(new_task_id())}
        check = {"queue": "jobs", "id": "none", "by": "message", "name": "-"}
        refused, sent, checked = await stream.request_many(
            ("send", task), ("send", plain), ("task.status", check)
        )
        assert (refused[1]["code"], sent[0], checked[1]["code"]) == (
            "feature_level",
            201,
            "feature_level",
        )
        await jobs.send_celery("order-42")
        for task_id in (sent[1]["id"], "order-42"):
            assert await jobs.state(task_id) == "waiting"
            assert (await jobs.cancel(task_id))["state"] == "cancelled" == await jobs.state(task_id)
        assert jobs.cache_writes == ["jobs/task/order-42"]

    with_jobs(scenario, level=7)


def fill_budget(monkeypatch, jobs, resource, percent):
    """Make one node report that much of its budget for records as used."""
    capacity = jobs.setting.services[2].capacity
    measure = type(capacity)._measure
    usage = {f"record_{resource}": Usage(percent, 100)}
    monkeypatch.setattr(capacity, "_measure", lambda: replace(measure(capacity), **usage))


@pytest.mark.parametrize("resource", ["memory", "disk"])
def test_full_budget_of_one_replica__refuses_only_results_and_keeps_the_stored_ones(
    monkeypatch, resource
):
    monkeypatch.setattr(record_budget, "INTERVAL_S", 0.02)

    async def scenario(jobs):
        stored = await jobs.send_task()
        await jobs.succeed("kept")
        late = await jobs.send_task()
        machines = jobs.setting.services[0].partitions.machines.values()
        fill_budget(monkeypatch, jobs, resource, 100)
        await until(lambda: any(machine.refuses_results for machine in machines))
        kinds = [task_headers(new_task_id(), ttl_ms=ttl_ms) for ttl_ms in (1_000, 0)]
        messages = [{"body": 1, "headers": headers} for headers in (*kinds, None)]
        results = (await jobs.post("messages", messages=messages))["results"]
        assert [one.get("code") for one in results] == ["results_full", None, None]
        await jobs.succeed("lost")
        result = await jobs.result(late)
        assert (result["state"], result["result_missing"]) == ("succeeded", "results_full")
        assert (await jobs.result(stored))["result"] == "kept"

        fill_budget(monkeypatch, jobs, resource, 10)
        await until(lambda: not any(machine.refuses_results for machine in machines))
        assert await jobs.state(await jobs.send_task()) == "waiting"

    with_jobs(scenario)


def test_records__count_in_their_own_budget_and_keep_their_queue_from_expiring():
    async def scenario(jobs):
        service = jobs.setting.services[0]
        await jobs.send_task()
        await jobs.succeed("x" * 100_000)
        await until(lambda: service.capacity.own().record_disk.used > 100_000)
        assert service.capacity.own().disk.used < 1_000
        assert (await jobs.setting.get("jobs/stats"))[1]["records"] == 1
        await jobs.configure("idle", expires_ms=3_600_000)
        await asyncio.sleep(0.05)
        with_results, idle = service._maintenance._unused_ms(["jobs", "idle"])
        assert with_results < 20 < idle

    with_jobs(scenario, {"expires_ms": 3_600_000})


READER = token_spec("reader", "dss/results/", "dss/django-tasks/", actions=["cache.read"])
SENDER = token_spec("sender", "dss/results/", "jobs", actions=["cache.read", "queue.send"])
WITH_READERS = Guard([token_spec("all"), READER, SENDER])
FAILURE = {"reason": "KeyError: 'secret'", "report": {"traceback": "secret.py, line 1"}}


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("framework", ["celery", "worker", "django"])
def test_task_without_a_result_ttl__shows_a_token_for_results_nothing(framework, has_failed):
    async def scenario(jobs):
        if framework == "celery":
            message_id = await jobs.send_indexed_celery("secret-order")
        else:
            sent = await jobs.send_task("secret", framework, ttl_ms=0)
            message_id = (await jobs.status(sent))["id"]
        if has_failed:
            await jobs.finish(outcome="failed", **FAILURE)
        jobs.setting.http.headers.update(bearer_of("reader"))
        for asked in (message_id, "secret-order"):
            assert await jobs.result(asked, wait_ms=100) == {"state": "unknown"}
        jobs.setting.http.headers.update(bearer_of("sender"))
        if framework != "django":
            result = await jobs.result(message_id)
            assert result["state"] == ("failed" if has_failed else "waiting")
            assert "secret" not in str(result)

    with_jobs(scenario, guard=WITH_READERS)


def test_token_for_results__gets_the_value_or_the_final_reason_and_no_details():
    async def scenario(jobs):
        good = await jobs.send_task()
        await jobs.finish("nack", **FAILURE)
        await jobs.succeed(7)
        plain = await jobs.send_task()
        await jobs.succeed(8)
        bad = await jobs.send_task()
        await jobs.finish(outcome="failed", **FAILURE)
        expired = await jobs.send_task(ttl_ms=1)
        await jobs.finish("reject", **FAILURE)
        waiting, leader = await jobs.send_task(), await jobs.leader()
        await asyncio.sleep(0.02)
        jobs.setting.http.headers.update(bearer_of("reader"))
        ended = {"state", "id", "ended_at_ms"}
        assert (await jobs.result(good)).keys() == ended | {"result"}
        _, result = await (await jobs.stream(leader)).one("task.result", queue="jobs", id=plain)
        assert result.keys() == ended | {"result_json"}
        error = {"type": "KeyError", "message": "'secret'", "reason": "KeyError: 'secret'"}
        assert (await jobs.result(bad))["error"] == error
        assert "error" not in await jobs.result(expired)
        assert (await jobs.result(waiting))["state"] == "waiting"

    with_jobs(scenario, guard=WITH_READERS)


@pytest.mark.parametrize("partitions", [1, 4])
def test_rerun__is_remembered_for_as_long_as_the_result_that_it_outdates(partitions):
    async def scenario(jobs):
        sent = await jobs.send_task(ttl_ms=1_000)
        receipt = (await jobs.receive(wait_ms=5_000))["receipt"]
        results = [{"value": 1, "ttl_ms": 86_400_000}]
        await jobs.post("ack", receipt=receipt, outcome="succeeded", results=results)
        await jobs.post("tasks/rerun", id=sent)
        headers = (await jobs.receive(wait_ms=5_000))["headers"]
        assert headers == task_headers(sent, ttl_ms=86_400_000)

    with_jobs(scenario, HISTORY | {"partitions": partitions})


def test_nearly_full_budget__refuses_a_merged_send_but_not_the_retry_of_a_send(monkeypatch):
    async def scenario(jobs):
        def send(task_id):
            message = {"body": 1, "headers": task_headers(task_id), "dedup_id": "once"}
            return jobs.setting.post("jobs/messages", message)

        sent = new_task_id()
        await send(sent)
        await jobs.succeed(1)
        fill_budget(monkeypatch, jobs, "memory", 95)
        capacities = [service.capacity for service in jobs.setting.services]
        await until(lambda: all(capacity.has_tight_records() for capacity in capacities))
        assert (await send(new_task_id()))[1].get("code") == "results_full"
        assert (await send(sent))[1]["duplicate"]

    with_jobs(scenario)
