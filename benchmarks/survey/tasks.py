"""Tasks, schedules and workflows in both SDKs, beside the plain operations that they build on."""

import time
from typing import Any

from benchmarks.survey import app, queues
from benchmarks.survey.rows import TTL_S, VALUE, WAIT_S, Trial, done, job, listed, rows_of

CRON = "0 7 1 1 *"


def _unread(t: Trial) -> Any:
    """Return a task whose queue has no worker."""
    return t.tasks.echo.with_options(queue=t.name)


async def waiting_tasks(t: Trial) -> list[str]:
    await done(t.queue.create(history=TTL_S))
    return await done(t.tasks.worker.send_many([_unread(t).prepare(VALUE)] * t.size))


async def history(t: Trial) -> None:
    await waiting_tasks(t)
    await done(t.queue.ack(*await queues.receive_all(t)))


async def finished_tasks(t: Trial) -> list[str]:
    ids = await t.each(t.tasks.echo.send, [VALUE] * t.size)
    await t.each(t.tasks.echo.result, ids)
    return ids


@job("Worker send", prepare=queues.new_queue)
async def send(t: Trial) -> int:
    return len(set(await t.each(_unread(t).send, [VALUE] * t.size)))


@job(prepare=queues.new_queue)
async def send_many(t: Trial) -> int:
    task = _unread(t)
    return len(await done(t.tasks.worker.send_many([task.prepare(VALUE) for _ in t.keys])))


@job("Worker send, result")
async def call(t: Trial) -> int:
    ids = await t.each(t.tasks.echo.send, [VALUE] * t.size)
    return (await t.each(t.tasks.echo.result, ids)).count(VALUE)


@job("SDK send, receive, ack", prepare=queues.new_queue)
async def message_cycle(t: Trial) -> int:
    await queues.send.run(t)
    return await queues.receive.run(t)


async def _backlog_of(t: Trial, task: Any, argument: Any) -> int:
    ids = await done(t.tasks.worker.send_many([task.prepare(argument)] * t.size))
    return (await t.each(task.result, ids)).count(argument)


@job()
async def busy_tasks(t: Trial) -> int:
    return await _backlog_of(t, t.tasks.busy, VALUE)


@job()
async def backlog_of_runs(t: Trial) -> int:
    return await _backlog_of(t, t.tasks.steps, 1)


@job("SDK send_many, receive, ack", prepare=queues.new_queue)
async def batch_cycle(t: Trial) -> int:
    await queues.send_many.run(t)
    return await queues.receive.run(t)


@job("the same, and the CPU time", prepare=queues.new_queue)
async def busy_cycle(t: Trial) -> int:
    for _ in range(t.size):
        app.spin()
    return await batch_cycle.run(t)


@job()
async def large_call(t: Trial) -> int:
    return len(await done(t.tasks.echo.result(await done(t.tasks.echo.send("x" * t.size)))))


@job("Worker result", fixture=finished_tasks)
async def result(t: Trial) -> int:
    return (await t.each(t.tasks.echo.result, t.prepared)).count(VALUE)


async def redis_results(t: Trial) -> None:
    await t.redis.mset(dict.fromkeys(t.keys, VALUE))


@job("Redis GET", fixture=redis_results)
async def redis_result(t: Trial) -> int:
    return (await t.each(t.redis.get, t.keys)).count(VALUE.encode())


@job("Worker status", fixture=waiting_tasks)
async def status(t: Trial) -> int:
    statuses = await t.each(_unread(t).status, t.prepared)
    return sum(found.state == "waiting" for found in statuses)


@job()
async def watch(t: Trial) -> int:
    ids = await t.each(t.tasks.echo.send, [VALUE] * t.size)
    watched = await t.each(lambda task_id: listed(t.tasks.echo.watch(task_id)), ids)
    return sum(statuses[-1].state == "succeeded" for statuses in watched)


@job("Worker cancel", prepare=waiting_tasks)
async def cancel(t: Trial) -> int:
    statuses = await t.each(_unread(t).cancel, t.prepared)
    return sum(found.state == "cancelled" for found in statuses)


@job("SDK withdraw, singly", prepare=queues.sent_ids)
async def withdraw_each(t: Trial) -> int:
    return len(await t.each(t.queue.withdraw, t.prepared))


@job(prepare=waiting_tasks)
async def cancel_all(t: Trial) -> int:
    return (await done(_unread(t).cancel_all())).cancelled


@job(prepare=waiting_tasks)
async def withdraw(t: Trial) -> int:
    return len(await done(t.queue.withdraw(*t.prepared)))


@job("SDK history", fixture=history)
async def list_history(t: Trial) -> int:
    return len(await listed(t.queue.history()))


@job()
async def progress(t: Trial) -> int:
    return await _finish(t.tasks.progress, t.size)


@job("one Worker send, result")
async def one_call(t: Trial) -> int:
    return t.size * (await _finish(t.tasks.echo, VALUE) == VALUE)


async def _finish(task: Any, argument: Any) -> Any:
    return await done(task.result(await done(task.send(argument)), wait=WAIT_S))


async def schedules(t: Trial) -> int:
    await done(t.queue.create())
    prepared = _unread(t).prepare(VALUE)
    return len(
        await t.each(lambda name: t.tasks.worker.schedules.set(name, prepared, CRON), t.keys)
    )


@job(prepare=queues.new_queue)
async def set_schedules(t: Trial) -> int:
    prepared = _unread(t).prepare(str(time.monotonic()))  # An unchanged schedule needs no write.
    return len(
        await t.each(lambda name: t.tasks.worker.schedules.set(name, prepared, CRON), t.keys)
    )


@job("SDK schedules.list", fixture=schedules)
async def list_schedules(t: Trial) -> int:
    return len(await listed(t.tasks.worker.schedules.list(queue=t.name)))


@job(prepare=queues.new_queue)
async def start_runs(t: Trial) -> int:
    return len(set(await t.each(t.tasks.steps.with_options(queue=t.name).send, [1] * t.size)))


@job()
async def runs(t: Trial) -> int:
    return sum(await t.each(t.tasks.steps.result, await t.each(t.tasks.steps.send, [1] * t.size)))


@job()
async def steps(t: Trial) -> int:
    return await _finish(t.tasks.steps, t.size)


@job("one task, and SDK sends in turn", prepare=queues.new_queue)
async def writes_in_turn(t: Trial) -> int:
    await one_call.run(t)
    return len({await done(t.queue.send(1)) for _ in t.keys})


@job()
async def children(t: Trial) -> int:
    return await _finish(t.tasks.children, t.size)


@job()
async def signals(t: Trial) -> int:
    run_id = await done(t.tasks.signals.send(t.size))
    for _ in range(t.size):
        await done(t.tasks.signals.signal(run_id, "add", 1))
    return await done(t.tasks.signals.result(run_id))


async def long_run(t: Trial) -> str:
    run_id = await t.tasks.steps.send(t.size)
    await t.tasks.steps.result(run_id)
    return run_id


@job("Workflow status", fixture=long_run)
async def timeline(t: Trial) -> int:
    return len((await done(t.tasks.steps.status(t.prepared))).steps)


ROWS = rows_of(
    "asyncio blocking",
    ("task send", 1, send, queues.send),
    ("task send_many", 10, send_many, queues.send_many),
    ("task send, result", 1, call, message_cycle),
    ("task send, result, bytes", 5_000, large_call, queues.large_message),
    ("task result, stored", 1, result, redis_result),
    ("task status", 1, status, redis_result),
    ("task watch", 1, watch, call),
    ("task progress", 10, progress, one_call),
    ("task cancel", 1, cancel, withdraw_each),
    ("task cancel_all", 10, cancel_all, queues.purge),
    ("task withdraw", 10, withdraw, queues.withdraw),
    ("task history", 10, list_history, queues.xrange),
    ("schedule set", 1, set_schedules, queues.send),
    ("schedule list", 5, list_schedules, queues.xrange),
    ("workflow start", 1, start_runs, queues.send),
    ("workflow runs of one step", 1, runs, call),
    ("workflow steps", 1, steps, writes_in_turn),
    ("workflow children", 1, children, call),
    ("workflow signals", 1, signals, writes_in_turn),
    ("workflow timeline", 1, timeline, queues.peek),
) + rows_of(
    "asyncio",
    ("task backlog, 1 ms each", 5, busy_tasks, busy_cycle),
    ("workflow backlog", 5, backlog_of_runs, batch_cycle),
)
