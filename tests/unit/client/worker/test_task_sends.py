"""Sending tasks: from threads, with options, and with converted arguments."""

import asyncio
import inspect
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import date, timedelta
from decimal import Decimal
from itertools import starmap
from typing import Any

import pydantic
import pytest

from dss.base.task_ids import new_task_id
from dss.client import Client, Closed, Conflict, Indeterminate, Invalid, Queue, Worker, connect
from dss.client.transport.queue_router import QueueRouter
from dss.server.api.common.auth import Guard
from helpers.clients.queue_stats import counts
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.in_process.worker_scenarios import dead_letter_reasons, running, with_worker
from helpers.inputs.token_specs import secret_of, token_spec


@pytest.mark.parametrize("variant", ["called", "returned", "from a pool", "send_blocking"])
def test_send_in_a_def_task__sends_once(variant: str) -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        sent, received = [], []

        @worker.task("mail")
        def mail(user: int) -> None:
            received.append(worker.task_id)

        send = mail.send

        @worker.task("newsletter", retries=0)
        def newsletter() -> Any:
            if variant == "from a pool":
                with ThreadPoolExecutor() as pool:
                    sent.extend(pool.map(send, [7]))
            elif variant == "send_blocking":
                sent.append(mail.send_blocking(7))
            else:
                sent.append(send(7))
            return sent[0] if variant == "returned" else None

        with pytest.raises(Invalid, match="send_blocking blocks"):
            newsletter.send_blocking()
        await newsletter.send()
        async with running(worker):
            await counts(queue, acked=2, ready=0, leased=0, dead=0)
        assert received == sent
        assert type(sent[0]) is str

    with_worker(scenario)


def test_send_in_a_def_task_is_refused__the_task_fails() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        other = Worker(worker.client, queue="other").task("mail")(lambda text: None)

        @worker.task("newsletter", retries=0)
        def newsletter() -> None:
            other.send(other.send("its id is an argument"))
            other.send()

        await newsletter.send()
        async with running(worker):
            await counts(queue, dead=1)
        await counts(worker.connected().queue("other"), ready=2)
        assert "missing a required argument" in (await dead_letter_reasons(queue))["newsletter"]

    with_worker(scenario)


def test_send__is_a_coroutine_function_for_frameworks() -> None:
    assert inspect.iscoroutinefunction(Worker().task("mail")(lambda: None).send)


def test_with_options__takes_a_new_queue_a_timedelta_and_a_delay_in_the_past() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        task = worker.task("mail")(lambda: None).with_options(queue="urgent")
        await task.with_options(delay=timedelta(hours=1)).send()
        await task.with_options(delay=-20).send()
        await counts(worker.connected().queue("urgent"), delayed=1, ready=1)

    with_worker(scenario)


@dataclass
class Line:
    price: Decimal
    due: date


def test_default__arguments_arrive_with_their_annotated_types() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        received = []

        @worker.task("bill")
        def bill(line: Line, plain, *days: date, stock: dict[int, int], **rates: Decimal) -> None:
            received.append((line, plain, days, stock, rates))

        line = Line(Decimal("19.90"), date(2030, 1, 2))
        await bill.send(line, (1,), line.due, stock={1: 2}, vat=Decimal("0.2"))
        with pytest.raises(
            Invalid, match=r"argument 'stock': this dict.*Expected `int`, got `str`"
        ):
            await bill.send(line, 1, stock={1: "many"})
        await queue.send({"task": "bill", "args": [7, 7], "kwargs": {"stock": {}}})
        async with running(worker):
            await counts(queue, acked=1, dead=1)
        assert received == [(line, [1], (line.due,), {1: 2}, {"vat": Decimal("0.2")})]
        reason = (await dead_letter_reasons(queue))["bill"]
        assert "argument 'line'" in reason
        assert "invalid or out of date, send the task again" in reason

    with_worker(scenario, unknown_retries=0)


class Customer(pydantic.BaseModel):
    name: str = pydantic.Field(alias="fullName", min_length=1)
    since: date


def test_pydantic_arguments__are_validated_unless_convert_is_false() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        received = {}

        @worker.task("greet")
        def greet(one: Customer, *more: Customer, others: list[Customer] | None) -> None:
            received["greet"] = (one, more, others)

        @worker.task("plain", convert=False)
        def plain(one: Customer) -> None:
            received["plain"] = one

        ann = Customer(fullName="Ann", since=date(2030, 1, 2))
        await greet.send(ann, ann, others=[ann])
        await plain.send(ann)
        with pytest.raises(Invalid, match="argument 'one'"):
            await greet.send({"fullName": "", "since": "2030-01-02"}, others=None)
        async with running(worker):
            await counts(queue, acked=2)
        assert received["greet"] == (ann, (ann,), [ann])
        assert received["plain"]["since"] == "2030-01-02"

    with_worker(scenario)


def test_task_that_treats_its_argument_as_json__fails_with_the_remedy() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        @worker.task("parse", retries=0)
        def parse(day: date) -> None:
            date.fromisoformat(day)

        @worker.task("index", retries=0)
        def index(line: Line) -> None:
            print(line["price"])

        @worker.task("bug", retries=0)
        def bug(line: Line) -> None:
            len(7)

        line = Line(Decimal(1), date.min)
        await worker.send_many([parse.prepare(date.min), index.prepare(line), bug.prepare(line)])
        async with running(worker):
            await counts(queue, dead=3)
        reasons = await dead_letter_reasons(queue)
        assert {name for name in reasons if "convert=False" in reasons[name]} == {"parse", "index"}

    with_worker(scenario)


def test_unresolvable_annotation__send_says_what_to_do() -> None:
    class Local: ...

    @Worker().task("work")
    def work(value: "Local") -> None: ...  # noqa: UP037 - a string cannot see local names

    with pytest.raises(Invalid, match=r"Local.*top level of the module"):
        work.body((Local(),), {})


def test_send_in_a_def_handler_without_a_running_worker__sends_or_raises() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        mail = worker.task("mail")(lambda user: None)
        assert isinstance(await asyncio.to_thread(lambda: mail.send(1)), str)
        with pytest.raises(Invalid, match="missing a required argument"):
            await asyncio.to_thread(lambda: mail.send())
        await counts(queue, ready=1)

    with_worker(scenario)


def test_call_in_a_thread_without_any_event_loop__raises_however_it_is_written() -> None:
    worker = Worker()
    mail = worker.task("mail", result_ttl=60)(lambda: None)
    calls = [
        mail.send,
        mail.with_options(delay=1).send,
        lambda: list(starmap(mail.send, [()])),
        lambda: worker.send_many([mail.prepare()]),
        lambda: mail.result("1"),
        lambda: mail.cancel("1"),
        mail.cancel_all,
        lambda: worker.cancel("1"),
    ]
    for call in calls:
        with pytest.raises(Invalid, match="has done nothing, because no running event loop"):
            call()


def test_send_while_the_clients_event_loop_is_not_running__raises() -> None:
    async def connected() -> Client:
        return await connect("http://127.0.0.1:1").__aenter__()

    with asyncio.Runner() as runner:
        client = runner.run(connected())
        with pytest.raises(Invalid, match="Await the call inside a coroutine"):
            Worker(client).task("mail")(lambda: None).send()
        runner.run(client.aclose())


def test_response_to_a_send_is_lost__the_task_is_stored_once(monkeypatch) -> None:
    request, losses = QueueRouter.request, [Indeterminate("the connection broke")]

    async def lose(response):
        await response
        raise losses.pop()

    def lossy(router, op, *args, **options):
        response = request(router, op, *args, **options)
        return asyncio.ensure_future(lose(response)) if op == "send" and losses else response

    async def scenario(worker: Worker, queue: Queue) -> None:
        await queue.create()
        await worker.task("mail")(lambda: None).send()
        assert not losses
        await counts(queue, ready=1)

    monkeypatch.setattr(QueueRouter, "request", lossy)
    with_worker(scenario)


def test_nodes_below_level_8__refuse_tasks_with_the_remedy_but_not_messages() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        mail = worker.task("mail", result_ttl=60)(lambda: None)
        await queue.create()
        message_id = await queue.send("plain")
        assert (await queue.status(message_id)).state == "waiting"
        for call in (mail.send, lambda: mail.status(message_id), lambda: mail.result(message_id)):
            with pytest.raises(Conflict, match="level 8"):
                await call()

    with_worker(scenario, level=7)


@pytest.mark.parametrize("has_client", [False, True])
def test_call_on_an_event_loop_without_the_client__raises_even_if_it_is_not_awaited(has_client):
    async def scenario(worker: Worker, queue: Queue) -> None:
        worker = worker if has_client else Worker()
        mail = worker.task("mail")(lambda: None)
        calls = [mail.send, lambda: worker.send_many([mail.prepare()]), lambda: mail.cancel("1")]

        async def call_def_handlers() -> None:
            for call in calls:
                with pytest.raises(Closed if has_client else Invalid, match="event loop"):
                    call()

        await asyncio.to_thread(asyncio.run, call_def_handlers())

    with_worker(scenario)


def test_send_on_another_event_loop_with_its_own_client__is_awaited_there() -> None:
    async def scenario(setting) -> None:
        worker = Worker()
        mail = worker.task("mail")(lambda: None)

        async def send() -> None:
            async with worker.lifespan(setting.urls):
                await mail.send()

        async with worker.lifespan(setting.urls) as client:
            await asyncio.to_thread(asyncio.run, send())
            await mail.send()
            await counts(client.queue("tasks"), ready=2)

    run_with_queue_servers(scenario)


def test_task_sent_to_another_queue_of_its_worker__is_found_without_with_options() -> None:
    async def scenario(worker: Worker, queue: Queue) -> None:
        mail = worker.task("mail", result_ttl=60)(lambda: 7)
        other = worker.task("other")(lambda: None)
        cancelled, kept = [await mail.with_options(queue="urgent").send() for _ in range(2)]
        assert [(await task.status(kept)).state for task in (mail, other)] == ["waiting", "unknown"]
        assert (await other.cancel(cancelled)).state == "unknown"
        assert (await mail.cancel(cancelled)).state == "cancelled"
        async with running(worker):
            assert await mail.result(kept) == 7

    with_worker(scenario, queues=["tasks", "urgent"])


def test_token_that_does_not_allow_another_queue_of_the_worker__gets_unknown() -> None:
    async def scenario(setting) -> None:
        async with connect(setting.urls, token=secret_of("site")) as client:
            mail = Worker(client, queues=["tasks", "urgent"]).task("mail")(lambda: None)
            assert (await mail.status(new_task_id())).state == "unknown"

    run_with_queue_servers(scenario, Guard([token_spec("site", "tasks")]))
