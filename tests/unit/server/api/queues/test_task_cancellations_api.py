"""The nodes complete cancellations and reruns of tasks that have an id."""

import asyncio
from uuid import uuid4

import pytest

from dss.base.task_formats import NOTICE_HEADER, PREFIX_HEADER, WORKFLOW_HEADER
from dss.base.task_ids import RETRY_HEADER
from dss.server.api.common.auth import Guard
from dss.server.services.queues.tasks import bulk_cancellations
from dss.server.services.queues.tasks.reruns import Reruns
from helpers.in_process.task_jobs import HISTORY, with_jobs
from helpers.inputs.token_specs import bearer_of, token_spec
from helpers.waiting import until

IN_CHORD = {WORKFLOW_HEADER: "1"}
partitions = pytest.mark.parametrize("partitions", [1, 4])


async def notices(jobs):
    """Receive all messages, which must be notices, and return the ids of their tasks."""
    messages = (await jobs.post("receive", max=10, wait_ms=5_000))["messages"]
    return [message["headers"][NOTICE_HEADER] for message in messages]


def test_start_of_a_cancelled_task__ends_it_instead():
    async def scenario(jobs):
        sent = await jobs.send_task()
        receipt = (await jobs.receive(provisional=True))["receipt"]
        assert (await jobs.cancel(sent, wait_ms=0))["cancelling"]
        start = {"receipt": receipt, "before_start": True}
        assert (await jobs.setting.post("jobs/extend", start))[1]["code"] == "cancelled"
        status = await jobs.status(sent)
        assert (status["state"], status["attempts"], jobs.cache_writes) == ("cancelled", 0, [])

    with_jobs(scenario)


def test_check_for_cancellations__ends_the_cancelled_task_and_starts_none():
    async def scenario(jobs):
        cancelled, other = await jobs.send_task(), await jobs.send_task()
        receipts = [(await jobs.receive(provisional=True))["receipt"] for _ in range(2)]
        await jobs.cancel(cancelled, wait_ms=0)
        results = (await jobs.post("extend", receipts=receipts, check_cancelled=True))["results"]
        assert [result.get("code") for result in results] == ["cancelled", None]
        statuses = [await jobs.status(sent) for sent in (cancelled, other)]
        states = [(status["state"], status["attempts"]) for status in statuses]
        assert states == [("cancelled", 0), ("waiting", 0)]

    with_jobs(scenario)


def test_lost_lease_of_a_task_that_must_not_run_twice__fails_it():
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42")
        receipt = (await jobs.receive(provisional=True))["receipt"]
        await jobs.post("extend", receipt=receipt, at_most_once=True, visibility_ms=1)
        status = await jobs.status("order-42", wait_ms=5_000)
        assert (status["state"], status["error"]["type"]) == ("failed", "WorkerLostError")

    with_jobs(scenario)


@pytest.mark.parametrize(("state", "code"), [("waiting", "started"), ("running", "not_running")])
def test_cancel_with_a_state__leaves_a_task_in_the_other_state_alone(state, code):
    async def scenario(jobs):
        sent = await jobs.send_task()
        if state == "waiting":
            await jobs.receive()
        refusal = await jobs.setting.post("jobs/tasks/cancel", {"id": sent, "state": state})
        assert refusal[1]["code"] == code
        assert "cancelling" not in await jobs.status(sent)

    with_jobs(scenario)


def test_cancel_of_an_id_that_names_a_message_and_another_task__needs_its_kind():
    async def scenario(jobs):
        first = await jobs.send()
        second = await jobs.send_indexed_celery(first)
        refusal = await jobs.setting.post("jobs/tasks/cancel", {"id": first})
        assert refusal[1]["code"] == "ambiguous_id"
        assert (await jobs.cancel(first, by="task"))["id"] == second
        assert await jobs.state(first) == "waiting"

    with_jobs(scenario)


@partitions
def test_retry_after_a_cancellation__never_runs_and_its_chord_is_notified(partitions):
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42", headers=IN_CHORD, key="a")
        receipt = (await jobs.receive(wait_ms=5_000))["receipt"]
        assert (await jobs.cancel("order-42", wait_ms=0))["cancelling"]
        retry = await jobs.send_indexed_celery("order-42", 1, IN_CHORD, key="b")
        await jobs.post("ack", receipt=receipt, outcome="retried")
        assert await notices(jobs) == ["order-42"]
        status = await jobs.status("order-42")
        assert (status["state"], status["id"]) == ("cancelled", retry)
        await jobs.send_indexed_celery("order-42")  # The id can be used again.
        assert await jobs.state("order-42") == "waiting"

    with_jobs(scenario, {"partitions": partitions})


def test_marked_task_whose_worker_dies__has_its_chord_notified():
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42", headers=IN_CHORD)
        receipt = (await jobs.receive())["receipt"]
        await jobs.cancel("order-42", wait_ms=0)
        await jobs.post("extend", receipt=receipt, visibility_ms=1)
        assert await notices(jobs) == ["order-42"]

    with_jobs(scenario)


def test_cancel_without_the_right_to_notify__says_so_and_a_repetition_completes_it_once():
    manager = token_spec("manager", "jobs", actions=["queue.manage"])

    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42", headers=IN_CHORD)
        jobs.setting.http.headers.update(bearer_of("manager"))
        status = await jobs.cancel("order-42")
        assert (status["state"], status["ends_workflow"]) == ("cancelled", True)
        assert "queue.send" in status["not_notified"]
        jobs.setting.http.headers.update(bearer_of("all"))
        assert not (await jobs.post("receive"))["messages"]
        for _ in range(2):
            assert "not_notified" not in await jobs.cancel("order-42")
        assert await notices(jobs) == ["order-42"]

    with_jobs(scenario, guard=Guard([token_spec("all"), manager]))


@partitions
def test_rerun__keeps_the_id_which_then_has_one_state_and_can_be_cancelled_again(partitions):
    async def scenario(jobs):
        sent = await jobs.send_task()
        await jobs.cancel(sent)
        reruns = [await jobs.post("tasks/rerun", id=sent, dedup_id="x") for _ in range(2)]
        status = await jobs.status(sent)
        assert reruns == 2 * [{"id": status["id"], "task_id": sent}]
        assert status["state"] == "waiting"
        assert (await jobs.cancel(sent))["state"] == "cancelled"
        assert not (await jobs.post("receive"))["messages"]
        assert len(await jobs.ids(id=sent)) == 2

    with_jobs(scenario, HISTORY | {"partitions": partitions})


@partitions
@pytest.mark.parametrize("has_dedup_ids", [False, True])
@pytest.mark.parametrize("end", ["ack", "reject"])
def test_simultaneous_reruns_on_all_nodes__one_wins_even_if_a_worker_has_its_copy(
    monkeypatch, partitions, has_dedup_ids, end
):
    start = Reruns._start

    async def scenario(jobs):
        checked = asyncio.Barrier(3)
        mutex = asyncio.Lock()
        received = []

        async def start_after_all_checks(*arguments):
            await checked.wait()
            async with mutex:
                started = await start(*arguments)
                received.append(await jobs.receive(wait_ms=5_000))
                return started

        def rerun(node):
            dedup_id = uuid4().hex if has_dedup_ids else None
            return jobs.setting.post("jobs/tasks/rerun", {"id": sent, "dedup_id": dedup_id}, node)

        sent = await jobs.send_task()
        received.append(await jobs.receive(wait_ms=5_000))
        monkeypatch.setattr(Reruns, "_start", start_after_all_checks)
        for _ in range(2):  # A rerun that has ended can be run again at once.
            await jobs.post(end, receipt=received.pop()["receipt"])
            responses = await asyncio.gather(*map(rerun, (1, 2, 3)))
            codes = sorted(body.get("code", "") for _, body in responses)
            assert (codes, len(received)) == (["", "not_ended", "not_ended"], 1)

    with_jobs(scenario, HISTORY | {"partitions": partitions})


def test_id_of_a_cancelled_waiting_task__can_be_reused_by_one_that_retries_in_any_partition():
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42", key="first")
        await jobs.cancel("order-42")
        await jobs.send_indexed_celery("order-42", key="first")
        retries = [await jobs.send_indexed_celery("order-42", 1, key=key) for key in "abcdef"]
        assert {await jobs.state(retry) for retry in retries} == {"waiting"}

    with_jobs(scenario, {"partitions": 4})


@partitions
def test_rerun_of_a_cancelled_retry__may_retry_in_any_partition(partitions):
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42", retries=1)
        receipt = (await jobs.receive(wait_ms=5_000))["receipt"]
        await jobs.cancel("order-42", wait_ms=0)
        await jobs.post("ack", receipt=receipt, outcome="cancelled")
        await jobs.post("tasks/rerun", id="order-42")
        assert RETRY_HEADER not in (await jobs.receive(wait_ms=5_000))["headers"]
        for key in "abcdef":
            assert (
                await jobs.state(await jobs.send_indexed_celery("order-42", 1, key=key))
                == "waiting"
            )

    with_jobs(scenario, HISTORY | {"partitions": partitions})


@pytest.mark.parametrize(
    ("conditions", "selected"),
    [
        ({"all": True}, {"running", "prefetched", "ready", "delayed", "other"}),
        ({"name": "export"}, {"running", "prefetched", "ready", "delayed"}),
        ({"name": "export", "state": "waiting"}, {"prefetched", "ready", "delayed"}),
        ({"state": "running"}, {"running"}),
        ({"state": "delayed"}, {"delayed"}),
        ({"key": "acme"}, {"ready", "other"}),
        ({"search": "mail"}, {"other"}),
    ],
)
def test_cancel_many__cancels_exactly_the_matches_and_counts_them(conditions, selected):
    async def scenario(jobs):
        tasks = {"running": await jobs.send_task()}
        await jobs.receive()
        tasks["prefetched"] = await jobs.send_task()
        await jobs.receive(provisional=True)
        tasks["ready"] = await jobs.send_task(key="acme")
        tasks["delayed"] = await jobs.send("export", delay_ms=60_000)
        tasks["other"] = await jobs.send_task("mail", key="acme")
        counts = await jobs.post("tasks/cancel-many", wait_ms=0, **conditions)
        statuses = {name: await jobs.status(sent) for name, sent in tasks.items()}
        ended = {name for name, status in statuses.items() if status["state"] == "cancelled"}
        marked = {name for name, status in statuses.items() if "cancelling" in status}
        assert ended | marked == selected
        assert (counts["cancelled"], counts["cancelling"]) == (len(ended), len(marked))

    with_jobs(scenario)


@pytest.mark.parametrize("request_body", [{}, {"search": " "}, {"name": "export", "all": True}])
def test_cancel_many_without_a_clear_selection__is_refused(request_body):
    async def scenario(jobs):
        sent = await jobs.send_task()
        assert (await jobs.setting.post("jobs/tasks/cancel-many", request_body))[0] == 422
        assert await jobs.state(sent) == "waiting"

    with_jobs(scenario)


@partitions
def test_cancel_many__is_not_outrun_by_a_consumer_and_waits_for_the_leased_tasks(
    monkeypatch, partitions
):
    monkeypatch.setattr(bulk_cancellations, "BATCH_ITEMS_MAX", 5)

    async def scenario(jobs):
        for number in range(30):
            await jobs.send_indexed_celery(f"order-{number}", key=str(number))
        held = [await jobs.receive(wait_ms=5_000) for _ in range(2)]
        cancelling = asyncio.create_task(jobs.post("tasks/cancel-many", name="shop.export"))
        await until(lambda: jobs.cache_writes)
        while not jobs.waiters:
            assert not (await jobs.post("receive", max=10))["messages"]
        for message, outcome in zip(held, ("cancelled", "succeeded"), strict=True):
            await jobs.post("ack", receipt=message["receipt"], outcome=outcome)
        counts = await cancelling
        assert (counts["cancelled"], counts["cancelling"], counts["finished"]) == (29, 0, 1)
        assert len(set(jobs.cache_writes)) == 28
        later = await jobs.send()
        assert (await jobs.receive(wait_ms=5_000))["id"] == later

    with_jobs(scenario, {"partitions": partitions})


def test_lagging_replica_without_a_leader__reports_no_end_that_a_rerun_may_have_outdated():
    async def scenario(jobs):
        sent, world = await jobs.send_task(), jobs.setting.world
        await jobs.cancel(sent)
        lagging = await jobs.leader() % 3 + 1
        for number in world.queue_groups():
            del world.groups[number].machines[f"queue-{lagging}"]  # It gets no further entries.
        await jobs.post("tasks/rerun", await jobs.leader(), id=sent)
        world.link(f"queue-{lagging}", up=False)
        responses = [
            await jobs.setting.get(f"jobs/tasks/status?id={sent}", lagging),
            await jobs.setting.get(f"jobs/tasks/result?id={sent}", lagging),
            await jobs.setting.post("jobs/tasks/cancel", {"id": sent}, lagging),
        ]
        assert [status for status, _ in responses] == [503, 503, 503]

    with_jobs(scenario, HISTORY)


@pytest.mark.parametrize("end", ["tombstone", "release"])
def test_cancellation_that_ends_a_task_later__leaves_the_cache_to_a_worker(end):
    manager = token_spec("manager", "jobs", actions=["queue.*"])

    async def scenario(jobs):
        jobs.setting.http.headers.update(bearer_of("manager"))
        await jobs.send_indexed_celery("42")
        receipt = (await jobs.receive())["receipt"]
        await jobs.cancel("42", wait_ms=0)
        if end == "tombstone":
            await jobs.send_indexed_celery("42", 1)
        else:
            await jobs.post("release", receipt=receipt)
        assert (await notices(jobs), jobs.cache_writes) == (["42"], [])

    with_jobs(scenario, guard=Guard([token_spec("all"), manager]))


def test_result_prefix_of_another_namespace__directs_no_write_or_deletion():
    async def scenario(jobs):
        await jobs.send_indexed_celery("42", headers={PREFIX_HEADER: "jobs/billing/"})
        assert "result_key" not in await jobs.status("42", notifications="true")
        await jobs.cancel("42")
        assert (jobs.cache_writes, await notices(jobs)) == ([], ["42"])

    with_jobs(scenario)


async def key_of_each_partition(jobs):
    service = jobs.setting.services[0]
    entry = await service.get("jobs")
    keys = {service.partitions.partition_for(entry, key): key for key in map(str, range(50))}
    assert len(keys) == len(entry.layout)
    return list(keys.values())


async def retry_in_all_partitions(jobs):
    """Send retries of `order-42` once the leaders have had time to act, and return their states."""
    await asyncio.sleep(0.05)
    keys = await key_of_each_partition(jobs)
    retries = [await jobs.send_indexed_celery("order-42", 1, key=key) for key in keys]
    return {await jobs.state(retry) for retry in retries}


@pytest.mark.parametrize("has_run", [False, True])
def test_id_of_a_cancelled_task__can_be_reused_in_another_partition(has_run):
    async def scenario(jobs):
        old_key, new_key, *_ = await key_of_each_partition(jobs)
        await jobs.send_indexed_celery("order-42", key=old_key)
        receipt = has_run and (await jobs.receive(wait_ms=5_000))["receipt"]
        await jobs.cancel("order-42", wait_ms=0)
        if has_run:
            await jobs.post("ack", receipt=receipt, outcome="cancelled")
        await jobs.send_indexed_celery("order-42", key=new_key)
        assert await retry_in_all_partitions(jobs) == {"waiting"}

    with_jobs(scenario, {"partitions": 4})


def test_redrive_of_a_task_that_failed_despite_its_cancellation__may_retry_in_any_partition():
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42")
        receipt = (await jobs.receive(wait_ms=5_000))["receipt"]
        await jobs.cancel("order-42", wait_ms=0)
        await jobs.post("reject", receipt=receipt)
        await jobs.post("dead/redrive", all=True)
        assert await retry_in_all_partitions(jobs) == {"waiting"}

    with_jobs(scenario, {"partitions": 4})


def test_retry_of_a_stalled_worker__is_cancelled_in_every_partition():
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42")
        receipt = (await jobs.receive(wait_ms=5_000))["receipt"]
        await jobs.post("nack", receipt=receipt)
        await jobs.cancel("order-42")
        assert await retry_in_all_partitions(jobs) == {"cancelled"}

    with_jobs(scenario, {"partitions": 4})


@pytest.mark.parametrize("request_kind", ["earlier", "later", "many"])
def test_cancel_of_a_task_whose_retry_is_in_another_queue__reports_no_success(request_kind):
    async def scenario(jobs):
        await jobs.send_indexed_celery("order-42")
        receipt = (await jobs.receive())["receipt"]
        path, body = "jobs/tasks/cancel", {"id": "order-42"}
        if request_kind == "many":
            path, body = "jobs/tasks/cancel-many", {"all": True}
        if request_kind != "later":
            cancelling = asyncio.create_task(jobs.setting.post(path, body))
            await until(lambda: jobs.waiters)
        await jobs.post("ack", receipt=receipt, outcome="retried")
        if request_kind == "later":
            cancelling = jobs.setting.post(path, body)
        status, response = await cancelling
        if request_kind == "many":
            assert [response.get(name) for name in ("cancelled", "escaped")] == [0, 1]
        else:
            assert (status, response.get("code")) == (409, "retry_escaped")

    with_jobs(scenario)


def test_hold_of_a_row__spares_other_tasks_but_obeys_the_queues_limit():
    async def scenario(jobs):
        def send(header, row_id):
            message = {"body": 1, "dedup_id": "v", "headers": {header: row_id}}
            return jobs.setting.post("jobs/messages", message)

        relayed = (await send("dss-outbox-id", "a"))[1]["id"]
        held = (await send("dss-outbox-hold", "b"))[1]["id"]
        assert held != relayed
        assert (await send("dss-outbox-hold", "c"))[1]["code"] == "queue_full"
        await jobs.configure(max_length=10)
        assert (await send("dss-outbox-hold", "a"))[1]["id"] == relayed
        assert (await send("dss-outbox-id", "b"))[1]["id"] == held

    with_jobs(scenario, {"max_length": 2})
