"""The warnings about a queue that no task declares."""

import asyncio

import pytest

from dss.client.worker.undeclared_queues import LISTED_MAX, WARNINGS_MAX, UndeclaredQueues
from helpers.in_process.worker_scenarios import running, with_worker
from helpers.waiting import until


def warnings_in(caplog):
    return [message for message in caplog.messages if "no task declares" in message]


def add_task(worker):
    return worker.task("buy_label", queue="carrier")(lambda: None)


def test_misspelt_queue__is_reported_at_each_start_until_it_has_had_a_message(caplog):
    async def scenario(worker, _):
        add_task(worker)
        worker.configure(queues=["carier"])
        queue = worker.connected().queue("carier")
        for count in (1, 2):
            async with running(worker):
                await until(lambda count=count: len(warnings_in(caplog)) == count)
            await queue.create()
        await queue.send("a message")
        await worker._check_queue_names(worker.connected())
        first, second = warnings_in(caplog)
        assert first == second
        assert "'carier'" in first
        assert first.endswith("The declared queues are 'carrier', 'tasks'")

    with_worker(scenario)


@pytest.mark.parametrize(
    ("options", "selected", "is_reported"),
    [
        ({}, None, False),
        ({}, ["carrier"], False),
        ({}, ["nightly"], False),
        ({"queues": ["carrier", "urgent"]}, ["urgent"], False),
        ({"queues": ["urgent"], "queue_settings": {"urgent": {}}}, ["urgent"], False),
        ({"queues": ["tasks", "carier"]}, ["tasks", "carier"], True),
        ({"queues": ["carrier", "urgent"]}, ["urgnet"], True),
    ],
)
def test_starting_worker__reports_only_undeclared_queues(caplog, options, selected, is_reported):
    async def scenario(worker, _):
        worker.schedule(add_task(worker).with_options(queue="nightly"), "@yearly")
        worker.configure(queues=selected)
        await worker._check_queue_names(worker.connected())
        assert len(warnings_in(caplog)) == is_reported

    with_worker(scenario, **options)


def test_sends__report_each_undeclared_queue_that_they_create_once(caplog):
    async def scenario(worker, _):
        task = add_task(worker)
        await worker.connected().queue("existing").create()
        for name in ("carrier", "tasks", "urgent", "limited", "existing"):
            await task.with_options(queue=name).send()
        assert not warnings_in(caplog)
        await asyncio.gather(*[task.with_options(queue="carier").send() for _ in range(3)])
        (warning,) = warnings_in(caplog)
        assert "'carier'" in warning
        assert warning.endswith("'carrier', 'limited', 'tasks', 'urgent'")

    with_worker(scenario, queues=["urgent"], queue_settings={"limited": {}})


def test_queue_for_each_tenant__the_warnings_and_their_memory_are_bounded(caplog):
    undeclared, declared = UndeclaredQueues(), {f"queue-{n}" for n in range(LISTED_MAX + 7)}
    for tenant in range(1_000):
        undeclared.check_created(f"tenant-{tenant}", declared)
    assert len(warnings_in(caplog)) == len(undeclared._reported) == WARNINGS_MAX
    assert warnings_in(caplog)[-1].endswith("and 7 more. Further such queues are not reported")
